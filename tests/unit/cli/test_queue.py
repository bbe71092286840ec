"""The `echomq queue` commands."""

from unittest import mock

import pytest

from echomq.cli.exit_codes import ExitCode
from echomq.features.limits.options import DeclaredLimits
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.queue_clients.lanes_sync import Lanes
from echomq.protocol.call import Call
from echomq.protocol.queues.calls import declared_limits
from tests.support.cli import cli
from tests.unit.cli.helpers import SERVER_NAME, FakeApp, active_job, pending_job, take_all

pytestmark = pytest.mark.usefixtures("app")


def test_counts(jobs: Jobs) -> None:
    active_job(jobs)
    pending_job(jobs)
    assert cli("queue counts mail --json").data == {
        "queue": "mail",
        "pending": 1,
        "cancelled": 0,
        "active": 1,
        "blocked": 0,
        "delayed": 0,
        "sleeping": 0,
        "awaiting_signal": 0,
        "awaiting_children": 0,
        "retrying": 0,
        "dead": 0,
        "completed": 0,
        "dead_lettered": 0,
        "lanes": 0,
        "pending_in_lanes": 0,
        "pending_in_paused_lanes": 0,
        "runnable": 1,
        "oldest_wait": mock.ANY,
        "concurrency": None,
        "paused": False,
    }
    result = cli("queue counts mail")
    assert result.words[:3] == [["queue", "mail"], ["pending", "1"], ["active", "1"]]
    assert result.words[-2:] == [["concurrency", "none"], ["paused", "False"]]
    assert result.stderr == ""


def test_counts_of_empty_paused_queue_does_not_warn(jobs: Jobs) -> None:
    jobs.pause()
    result = cli("queue counts mail --json")
    assert (result.data["paused"], result.stderr) == (True, "")


def test_counts_includes_lanes_and_concurrency_limit(jobs: Jobs) -> None:
    for lane in ("acme", "zoo", "zoo"):
        pending_job(jobs, lane=lane)
    jobs.set_limits(concurrency=25)
    data = cli("queue counts mail --json").data
    assert (data["pending"], data["lanes"], data["pending_in_lanes"], data["concurrency"]) == (3, 2, 3, 25)


def test_counts_works_without_the_registry(app: FakeApp, jobs: Jobs) -> None:
    pending_job(jobs)
    app.denied.add("list_queues")
    assert cli("queue counts mial").notices == [f"queue mial has no data on {SERVER_NAME}"]


@pytest.mark.parametrize(
    ("arguments", "undo"),
    [
        ("counts mial", None),
        ("purge mial", None),
        ("pause mial", "resume mial"),
        ("limit mial --concurrency 5", "limit mial --concurrency none"),
        ("limit mial --concurrency none", None),
    ],
)
def test_unknown_queue_suggests_similar_name(jobs: Jobs, arguments: str, undo: str | None) -> None:
    pending_job(jobs)
    warning, *advice = cli(f"queue {arguments}").notices
    assert warning == f"queue mial has no data on {SERVER_NAME} (did you mean mail?)"
    assert advice == ([f"applied anyway; undo with `echomq queue {undo}`"] if undo else [])


def test_queue_with_jobs_only_in_lanes_is_not_looked_up(app: FakeApp, jobs: Jobs) -> None:
    pending_job(jobs, lane="acme")
    for arguments in (
        "counts mail",
        "pause mail",
        "resume mail",
        "limit mail --concurrency 5",
        "obliterate mail --yes",
    ):
        assert cli(f"queue {arguments}").stderr == ""
    assert "list_queues" not in app.round_trips


def test_set_and_remove_concurrency_limit(jobs: Jobs) -> None:
    jobs.enqueue_many([b"x"] * 3)
    data = cli("queue limit mail --concurrency 1 --json").data
    assert (data["queue"], data["concurrency"], data["active"]) == ("mail", 1, 0)
    assert len(take_all(jobs)) == 1
    words = cli("queue limit mail --concurrency none").words
    assert [*words[:2], words[-1]] == [["queue", "mail"], ["concurrency", "none"], ["active", "1"]]
    assert len(take_all(jobs)) == 2


def test_pause_and_resume(jobs: Jobs) -> None:
    for lane in (None, "acme", "acme"):
        pending_job(jobs, lane=lane)
    backlog = {"queue": "mail", "pending": 3, "active": 0, "lanes": 1, "pending_in_lanes": 2}

    assert cli("queue pause mail --json").data == {"paused": True, **backlog}
    assert not take_all(jobs)
    assert cli("queue resume mail --json").data == {"paused": False, **backlog}
    assert len(take_all(jobs)) == 3


@pytest.mark.parametrize(("flags", "purged", "scheduled"), [("", 2, 1), ("--not-due", 3, 0)])
def test_purge_deletes_scheduled_jobs_only_on_request(jobs: Jobs, flags: str, purged: int, scheduled: int) -> None:
    active_job(jobs)
    jobs.enqueue_many([b"x"] * 2)
    jobs.enqueue_in(b"x", delay_ms=60_000)

    assert cli(f"queue purge mail {flags} --yes --json").data == {"queue": "mail", "purged": purged}
    counts = jobs.counts()
    assert (counts["pending"], counts["active"], counts["schedule"]) == (0, 1, scheduled)


def test_purge_deletes_jobs_in_lanes_and_keeps_their_settings(jobs: Jobs, lanes: Lanes) -> None:
    pending_job(jobs)
    pending_job(jobs, lane="acme")
    jobs.enqueue_many([b"x"] * 1001, lane="paused")
    lanes.pause("paused")
    result = cli("queue purge mail --json", reply="y")
    (prompt,) = result.prompts  # It follows the end of a progress bar.
    assert prompt.endswith("Delete 1,003 pending jobs (1,002 in lanes) from queue mail?")
    assert (result.data["purged"], jobs.counts()["pending"], sum(lane.depth for lane in lanes.list_all())) == (
        1003,
        0,
        0,
    )
    assert lanes.get("paused").paused


def test_purge_spans_batches(jobs: Jobs) -> None:
    jobs.enqueue_many([b"x"] * 2500)
    assert cli("queue purge mail --yes --json").data["purged"] == 2500


def test_purge_ends_although_a_producer_keeps_up(app: FakeApp, jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    refills = [[b"x"] * 1000] * 3

    def refill_and_run(call: Call[object]) -> object:
        if refills and call.transition.name == "drain":
            jobs.enqueue_many(refills.pop())
        return FakeApp.run(app, call)

    jobs.enqueue(b"x")
    monkeypatch.setattr(app, "run", refill_and_run)
    assert cli("queue purge mail --yes --json").data["purged"] == 1000


def test_purge_requires_confirmation(jobs: Jobs) -> None:
    pending_job(jobs)

    declined = cli("queue purge mail", reply="n", code=ExitCode.NOT_CONFIRMED)
    scripted = cli("queue purge mail", code=ExitCode.NOT_CONFIRMED)

    assert declined.prompts == ["Delete 1 pending job from queue mail?"]
    assert scripted.notices == ["confirmation required; pass --yes to delete 1 pending job from queue mail"]
    assert declined.stdout == scripted.stdout == ""
    assert jobs.counts()["pending"] == 1


@pytest.mark.parametrize(
    ("job_lanes", "count"), [([None] * 3, "3 jobs"), ([None, "a", "a", "b"], "4 jobs (3 in lanes)")]
)
def test_obliterate_prompts_with_count(app: FakeApp, jobs: Jobs, job_lanes: list[str | None], count: str) -> None:
    for lane in job_lanes:
        pending_job(jobs, lane=lane)
    result = cli("queue obliterate mail", reply="y")
    assert result.prompts == [f"Delete queue mail with {count} and all results and counters?"]
    assert list(app.body.dump()) == [b"{emq}:audit"]


def test_obliterate_with_active_jobs_requires_force(app: FakeApp, jobs: Jobs) -> None:
    active_job(jobs)
    before = app.body.dump()
    assert "1 active job" in cli("queue obliterate mail --yes", code=ExitCode.PRECONDITION_FAILED).stderr
    assert app.body.dump() == before

    cli("queue obliterate mail --yes --force")
    assert list(app.body.dump()) == [b"{emq}:audit"]


def test_list_includes_queues_without_jobs(app: FakeApp, jobs: Jobs) -> None:
    pending_job(jobs)
    pending_job(jobs, lane="acme")
    app.jobs("news").pause()

    data = cli("queue list --json").data

    assert [(row["queue"], row["pending"], row["lanes"], row["pending_in_lanes"]) for row in data["queues"]] == [
        ("mail", 2, 1, 1),
        ("news", 0, 0, 0),
    ]


def test_list_shows_which_queues_are_paused(app: FakeApp, jobs: Jobs) -> None:
    pending_job(jobs)
    assert "PAUSED" not in cli("queue list").stdout
    assert [row["paused"] for row in cli("queue list --json").data["queues"]] == [False]
    app.jobs("news").pause()
    assert [line[-1] for line in cli("queue list").words] == ["PAUSED", "False", "True"]
    assert [row["paused"] for row in cli("queue list --json").data["queues"]] == [False, True]


def test_list_on_empty_server() -> None:
    result = cli("queue list")
    assert (result.stdout, result.notices) == ("", [f"no queues found on {SERVER_NAME}"])


def test_limit_shows_and_changes_limits_and_points_out_the_declared_ones(app: FakeApp, jobs: Jobs) -> None:
    jobs.enqueue_many([b"x"] * 5)
    jobs.set_limits(rate="1/h burst 2", lane_concurrency=4)
    declared = DeclaredLimits.from_options({"rate": "1/h burst 2", "lane_concurrency": 4})
    app.body.run(declared_limits(jobs.keys, declared.encode()))
    assert cli("queue limit mail").notices == []
    result = cli("queue limit mail --rate '1/h burst 3' --lane-rate 30/m --max-backlog 9 --json")
    names = ("rate", "lane_rate", "lane_concurrency", "max_backlog", "concurrency")
    assert [result.data[name] for name in names] == ["1/h burst 3", "30/m", 4, 9, None]
    assert "`echomq queue limit mail --rate '1/h burst 2'`" in result.stderr
    assert len(take_all(jobs)) == 3
    assert cli("queue counts mail --json").data["limited_until"]
    cli("queue limit mail --rate none --lane-rate 5", code=ExitCode.USAGE)
    assert not take_all(jobs)


def test_resume_ends_a_timed_pause(jobs: Jobs) -> None:
    pending_job(jobs)
    cli("queue pause mail --for 0s", code=ExitCode.USAGE)
    assert cli("queue pause mail --for 1h --json").data["paused_until"]
    assert not take_all(jobs)
    assert not jobs.is_paused()
    cli("queue resume mail")
    assert len(take_all(jobs)) == 1
