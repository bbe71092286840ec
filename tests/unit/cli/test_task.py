"""The `echomq task` commands, which include pausing one task as in the troubleshooting guide."""

from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from echomq import EchoMQ, Limit
from echomq.testing import MemoryApp, memory_app
from tests.support.cli import cli


@pytest.fixture
def test(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryApp]:
    """An application with three jobs of each of two tasks, in two lanes."""
    app = EchoMQ(queue="mail")

    def work(number: int) -> None: ...

    tasks = [app.task(name="invoice")(work), app.task(name="greet", limit=Limit(concurrency=5))(work)]
    for module in ("task", "queue", "lane", "job.details", "job.listing"):
        monkeypatch.setattr(f"echomq.cli.commands.{module}.open_app", lambda *_, **__: nullcontext(app))
    with memory_app(app) as test:
        for task in tasks:
            task.enqueue_many([task.options(lane="acme" if n else "globex").message(n) for n in range(3)])
        yield test


def test_empty_list_says_where_all_tasks_are(test: MemoryApp) -> None:
    assert "workers list" in cli("task list").stderr


def test_one_command_stops_a_task_while_the_rest_of_its_queue_runs(test: MemoryApp) -> None:
    assert cli("queue pause mail --task invoice --json").data["paused"]
    assert {attempt.task for attempt in test.drain()} == {"greet"}
    rows = cli("task list --json").data["tasks"]
    assert [(row["task"], row["set_by"], row["blocked"]) for row in rows] == [
        ("greet", "code", 0),
        ("invoice", "operator", 3),
    ]
    assert cli("queue counts mail --json").data["blocked"] == len(cli("job list mail blocked --json").data["jobs"]) == 3
    assert "echomq queue resume mail --task invoice" in cli(f"job why {test.enqueued()[0].job_id}").stdout

    assert "did you mean invoice?" in cli("queue resume mail --task invoices").stderr
    cli("queue resume mail --task invoice")
    assert [(attempt.task, attempt.attempt) for attempt in test.drain()] == [("invoice", 1)] * 3
    assert [entry.action for entry in test.app.audit_log().read().entries][::2] == ["resume_task", "pause_task"]


def test_quotas_are_listed_and_explained(test: MemoryApp) -> None:
    @test.app.task(name="ask", limit=Limit(quota=["5/m", "1/d"], cost="tokens", cost_quota="9/m"))
    def ask(tokens: int) -> None: ...

    _, second = ask.enqueue_many([(9,), (9,)])
    test.drain()
    row = cli("task list --json").data["tasks"][0]
    assert (row["quota"], row["cost_quota"]) == (["5/m", "1/d"], ["9/m"])
    assert "5/m, 1/d" in cli("task list").stdout
    assert "1/d" in cli(f"job why {second.job_id}").stdout


def test_limit_changes_only_the_given_values(test: MemoryApp) -> None:
    cli("queue limit mail --task invoice --concurrency 2 --rate 1/h")
    assert cli("queue limit mail --task invoice --concurrency none --json").data.items() >= {
        ("concurrency", None),
        ("rate", "1/h"),
    }
    assert len(test.drain()) == 4


@pytest.mark.parametrize(
    "arguments", ["invoice --concurrency 1 --rate fast", "invoice --concurrency 0", "a:b --rate 1/s"]
)
def test_invalid_limit_changes_nothing(test: MemoryApp, arguments: str) -> None:
    cli(f"queue limit mail --task {arguments}", code=2)
    assert test.app.jobs("mail").get_task_limits() == []


def test_purgeing_deletes_blocked_jobs(test: MemoryApp) -> None:
    cli("queue pause mail --task invoice")
    test.drain()
    assert cli("queue purge mail --lane acme --yes --json").data["purged"] == 2
    assert cli("queue purge mail --yes --json").data["purged"] == 1
    assert (test.enqueued(), cli("task list mail --json").data["tasks"][1]["blocked"]) == ([], 0)
