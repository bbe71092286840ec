"""The job commands on jobs that a worker has run."""

from collections.abc import Iterator
from typing import Any

import pytest

from echomq import EchoMQ, Task
from echomq.cli.exit_codes import ExitCode
from echomq.testing import MemoryApp, memory_app
from tests.support.cli import cli
from tests.unit.cli.helpers import UNKNOWN_ID, column


class Shop:
    def __init__(self, test: MemoryApp) -> None:
        self.test = test
        self.is_down = True

        def call_gateway(order: int) -> None:
            if self.is_down:
                raise (ConnectionError if order % 2 else KeyError)("\x1b[31mdown")

        self.charge: Task[..., None] = test.app.task(name="charge")(call_gateway)
        self.refund: Task[..., None] = test.app.task(name="refund")(call_gateway)

    def run(self, task: Task[..., None], order: int = 1, *, max_attempts: int = 1, **options: Any) -> str:
        job = task.options(max_attempts=max_attempts, **options).enqueue(order)
        self.test.run_for(600 * (max_attempts - 1), raise_errors=False)
        return str(job.job_id)


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    app = EchoMQ(queue="billing")
    monkeypatch.setattr("echomq.cli.lookup.EchoMQ", lambda _url, **_options: app)
    with memory_app(app) as test:
        yield Shop(test)


def test_retried_job_without_result_is_shown_as_completed(shop: Shop) -> None:
    job_id = shop.run(shop.charge, max_attempts=2)
    assert ["state", "dead"] in cli(f"job show {job_id}").words
    cli(f"job retry {job_id}")
    shop.is_down = False
    shop.test.enable_expiry()
    shop.test.run_for(86_400)

    data = cli(f"job show {job_id} --json").data
    assert (data["queue"], data["task"], data["state"], data["attempts"]) == ("billing", "charge", "completed", 3)
    assert [bool(error) for error in column(data["attempt_log"], "error")] == [True, True, False]
    text = cli(f"job show billing {job_id}")
    assert [words[:3] for words in text.words if words[:1] == ["attempt"]] == [
        ["attempt", "1", "failed"],
        ["attempt", "2", "failed"],
        ["attempt", "3", "completed"],
    ]
    assert (text.stdout.count("in call_gateway"), text.stdout.count("ConnectionError: \\x1b")) == (1, 2)
    for name in ("retry", "cancel", "remove"):
        assert "completed" in cli(f"job {name} {job_id}", code=ExitCode.PRECONDITION_FAILED).stderr


@pytest.mark.parametrize("command", ["show", "show --logs", "cancel", "remove --yes"])
def test_queue_is_found_from_the_id(shop: Shop, command: str) -> None:
    job_id = shop.test.app.jobs("other").enqueue(b"x").job_id
    assert cli(f"job {command} {job_id} --json").data["queue"] == "other"
    cli(f"job {command} {UNKNOWN_ID}", code=ExitCode.PRECONDITION_FAILED)


@pytest.mark.parametrize("state", ["dead", "completed"])
def test_list_filters_finished_jobs(shop: Shop, state: str) -> None:
    shop.is_down = state == "dead"
    old = shop.run(shop.charge, lane="acme")
    shop.test.enable_expiry()
    shop.test.clock.advance(7200)
    new = shop.run(shop.refund)

    def listed(options: str) -> list[str]:
        return column(cli(f"job list billing {state} {options} --json").data["jobs"], "job_id")

    assert listed("") == [new, old]
    assert listed("task:charge") == listed("lane:acme") == listed("min_age:1h") == [old]
    assert listed("max_age:1h") == listed("--limit 1") == [new]
    assert listed("error:TimeoutError") == []


def test_retry_by_filter_confirms_the_count_and_respects_the_limit(shop: Shop) -> None:
    job_ids = [shop.run(shop.charge, order) for order in range(6)]
    command = "job retry billing dead error:ConnectionError:"
    assert cli(f"{command} --dry-run --json").data == {"selected": 3, "changed": None, "skipped": {}}
    cli(command, reply="n", code=ExitCode.NOT_CONFIRMED)
    assert cli(f"{command} --limit 2", reply="y").prompts[0].startswith("Retry 2 jobs matching `queue:billing")
    assert [str(job.job_id) for job in shop.test.enqueued()] == [job_ids[1], job_ids[3]]


@pytest.mark.parametrize(
    "command",
    [f"retry {UNKNOWN_ID} task:a", f"cancel task:a {UNKNOWN_ID}", "list q completed --oldest-first", "show a b c"],
)
def test_conflicting_arguments_are_rejected(shop: Shop, command: str) -> None:
    cli(f"job {command}", code=ExitCode.USAGE)


@pytest.mark.parametrize("ages", ["max_age:90m", "min_age:30m max_age:90m"])
def test_window_of_a_dry_run_selects_the_same_jobs_later(shop: Shop, ages: str) -> None:
    shop.is_down = True
    shop.test.enable_expiry()
    earlier = shop.run(shop.charge)
    shop.test.clock.advance(3600)
    shop.run(shop.charge)
    shop.test.clock.advance(3600)
    counted = cli(f"job remove billing dead {ages} --dry-run --json").data
    shop.test.clock.advance(60)
    later = shop.run(shop.charge)
    shop.test.clock.advance(3600)
    assert cli(f"job remove billing dead {counted['window']} --yes --json").data["changed"] == counted["selected"] == 1
    assert column(cli("job list billing dead --json").data["jobs"], "job_id") == [later, earlier]


def test_dry_run_has_no_window_if_ages_and_times_do_not_overlap(shop: Shop) -> None:
    shop.is_down = True
    shop.run(shop.charge)
    counted = cli("job remove billing dead max_age:1h until:2001-01-01T00:00Z --dry-run --json").data
    assert (counted["selected"], counted.get("window")) == (0, None)
