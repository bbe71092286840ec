"""Bulk actions, on the in-memory server."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from echomq import EchoMQ, JobId, Limit, Task
from echomq.app import state_of
from echomq.errors import OutcomeUnknownError, ResultNotFoundError, ServerError, ValidationError
from echomq.features.admin.bulk.selection import BulkPhase, BulkProgress
from echomq.features.transactions.rows import Action, Change
from echomq.protocol import StoredState, Taken
from echomq.protocol.call import Call
from echomq.protocol.moves.calls import begin_move
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain
from tests.unit.cli.helpers import take_all


@pytest.fixture
def memory() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(queue="mail", shards={"wide": 3})) as created:
        yield created


@pytest.fixture
def app(memory: MemoryApp) -> EchoMQ:
    return memory.app


@pytest.fixture
def send(app: EchoMQ) -> Task[[int], int]:
    @app.task(name="send")
    def send(order: int) -> int:
        return order

    return send


def fail_pending(app: EchoMQ, error: str = "ValueError", *, max_attempts: int = 1) -> None:
    """Fail every pending job, which then is dead or retries in an hour."""
    consumer = app.jobs("mail").consumer
    while isinstance(taken := consumer.take(lease_ms=60_000, size=1000), Taken) and taken.jobs:
        for job in taken.jobs:
            consumer.retry(job.job_id, job.token, delay_ms=3_600_000, max_attempts=max_attempts, error=error)


def states(app: EchoMQ, job_ids: list[JobId], queue: str = "mail") -> list[str]:
    return [app.jobs(queue).get_state(job_id) for job_id in job_ids]


@pytest.fixture
def each_state(app: EchoMQ, send: Task[[int], int]) -> list[JobId]:
    """A dead, a retrying, a delayed, an active and a pending job."""
    job_ids = []
    for max_attempts in (1, 2):
        job_ids.append(app.jobs("mail").enqueue(b"x").job_id)
        fail_pending(app, max_attempts=max_attempts)
    job_ids += [send.options(delay=60).enqueue(1).job_id, send.enqueue(2).job_id]
    app.jobs("mail").consumer.claim(lease_ms=60_000)
    return [*job_ids, send.options(lane="acme").enqueue(3).job_id]


@pytest.mark.parametrize(
    ("action", "terms", "changed", "expected"),
    [
        ("run_now", "", 2, "dead pending pending active pending"),
        ("run_now", "state:retrying", 1, "dead pending scheduled active pending"),
        ("retry", "", 2, "pending pending scheduled active pending"),
        ("cancel", "", 4, "dead absent absent active absent"),
        ("cancel", "order=3", 1, "dead scheduled scheduled active absent"),
        ("remove", "", 1, "absent scheduled scheduled active pending"),
        ("remove", "state:active,delayed", 2, "dead scheduled absent absent pending"),
    ],
)
def test_action_changes_the_matching_jobs(
    app: EchoMQ, each_state: list[JobId], action: str, terms: str, changed: int, expected: str
) -> None:
    act, before = getattr(app.bulk(), action), states(app, each_state)
    preview = act(f"queue:mail {terms}", dry_run=True)
    assert (preview.selected, preview.changed, states(app, each_state)) == (changed, 0, before)
    assert act(f"queue:mail {terms}").changed == changed
    assert states(app, each_state) == expected.split()
    (entry,) = app.audit_log().read().entries
    assert entry.action == f"bulk_{action.removesuffix('_now')}"
    assert "queue:mail" in entry.target["jobs"]


async def test_takes_ids_and_reports_those_that_it_skips(app: EchoMQ, each_state: list[JobId]) -> None:
    result = await app.abulk().run_now([*each_state, JobId.parse("JOB0NgWefAEJfs")])
    assert (result.changed, result.skipped) == (3, {"dead": 1, "active": 1, "gone": 1})


@pytest.mark.parametrize("action", ["run_now", "cancel", "remove", "move"])
def test_job_that_starts_after_it_matched_is_left_alone(app: EchoMQ, send: Task[[int], int], action: str) -> None:
    job_id, jobs = send.options(delay=60).enqueue(1).job_id, app.jobs("mail")

    def start_job(_: BulkProgress) -> bool:
        jobs.promote_now(job_id)
        jobs.consumer.claim(lease_ms=60_000)
        return True

    options = {"to": "slow"} if action == "move" else {}
    result = getattr(app.bulk(), action)("state:delayed", confirm=start_job, **options)
    assert (result.changed, result.skipped) == (0, {"left_state": 1})
    assert (jobs.get_state(job_id), send.handle(job_id).status().cancel_reason) == (StoredState.ACTIVE, None)


def test_job_that_fails_during_the_confirmation_is_left_alone(app: EchoMQ, send: Task[[int], int]) -> None:
    """The server stores a delayed and a retrying job alike."""
    failing, waiting = (send.options(delay=60).enqueue(order).job_id for order in (1, 2))

    def fail_one(_: BulkProgress) -> bool:
        app.jobs("mail").promote_now(failing)
        fail_pending(app, max_attempts=99)
        send.options(delay=60).enqueue(3)
        return True

    result = app.bulk().cancel("state:delayed", confirm=fail_one)
    assert (result.selected, result.processed, result.changed, result.skipped) == (2, 2, 1, {"left_state": 1})
    assert (app.inspector().count("state:retrying"), app.inspector().count("state:delayed")) == (1, 1)
    assert send.handle(waiting).status().state == "cancelled"
    assert app.audit_log().read().entries[0].message.startswith("Cancelled 1 job. Skipped 1 job: 1 no longer")


def test_running_job_is_reported_as_asked_to_stop(app: EchoMQ, send: Task[[int], int]) -> None:
    send.enqueue_many([(1,), (2,), (3,)])
    app.jobs("mail").consumer.claim(lease_ms=60_000)
    result = app.bulk().cancel("queue:mail")
    assert (result.changed, result.stop_requested, result.skipped) == (3, 1, {})
    assert app.audit_log().read().entries[0].message == "Cancelled 2 jobs and requested a stop of 1 job."


@pytest.mark.slow
def test_ends_although_the_jobs_fail_again(app: EchoMQ, send: Task[[int], int]) -> None:
    send.enqueue_many([(order,) for order in range(300)])
    fail_pending(app, max_attempts=99)
    result = app.bulk().run_now("state:retrying", on_progress=lambda _: fail_pending(app, max_attempts=99))
    assert result.changed == app.inspector().count("state:retrying min_attempts:2 max_attempts:2") == 300


@pytest.mark.slow
def test_stopped_action_can_be_repeated(app: EchoMQ, send: Task[[int], int]) -> None:
    send.enqueue_many([(order,) for order in range(300)])

    def stop(progress: BulkProgress) -> None:
        if progress.phase is BulkPhase.CHANGING:
            assert (progress.processed, progress.selected) == (250, 300)
            raise InterruptedError

    with pytest.raises(InterruptedError):
        app.bulk().cancel("task:send", on_progress=stop)
    (entry,) = app.audit_log().read().entries
    assert (entry.outcome, entry.message.partition(".")[0]) == ("failed", "Cancelled 250 jobs")
    assert app.bulk().cancel("task:send").changed == 50


def test_retry_skips_a_unique_job_that_was_replaced(app: EchoMQ, send: Task[[int], int]) -> None:
    unique = send.options(unique=True)
    job_ids = [unique.enqueue(order).job_id for order in (1, 2)]
    fail_pending(app)
    unique.enqueue(1)
    result = app.bulk().retry("state:dead")
    assert (result.changed, result.skipped) == (1, {"replaced": 1})
    assert states(app, job_ids) == ["dead", "pending"]


def test_limit_counts_the_oldest_jobs_that_can_be_changed(app: EchoMQ, send: Task[[int], int]) -> None:
    job_ids = []
    for error in ("expired: too late", "cancelled: sold out", "ValueError", "ValueError"):
        job_ids.append(send.enqueue(1).job_id)
        (job,) = take_all(app.jobs("mail"))
        if "sold out" in error:  # It fails before its worker learns of the request.
            app.jobs("mail").cancel(job.job_id)
        app.jobs("mail").consumer.bury(job.job_id, job.token, error=error)
    assert app.bulk().retry("task:send", limit=1).skipped == {"expired": 1, "cancelled": 1}
    assert states(app, job_ids) == ["dead", "dead", "pending", "dead"]
    assert app.bulk().retry("task:send state:dead,cancelled").changed == 2


def test_declined_action_changes_nothing(app: EchoMQ, each_state: list[JobId]) -> None:
    assert app.bulk().remove("queue:mail", confirm=lambda _: False).phase is BulkPhase.FOUND
    assert states(app, each_state[:1]) == ["dead"]


@pytest.mark.parametrize(
    ("action", "jobs", "options"),
    [
        ("cancel", "", {}),
        ("run_now", "state:dead", {}),
        ("remove", "state:completed", {}),
        ("retry", ["7"], {}),
        ("retry", "queue:mail", {"limit": 0}),
        ("move", "queue:mail", {"to": "a{b}"}),
    ],
)
def test_invalid_request_is_rejected(app: EchoMQ, action: str, jobs: Any, options: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        getattr(app.bulk(), action)(jobs, **options)


# Moves


def test_move_keeps_each_state_and_reports_what_stays(app: EchoMQ, each_state: list[JobId]) -> None:
    result = app.bulk().move("queue:mail", to="wide")
    assert (result.changed, result.skipped) == (4, {"active": 1})
    assert states(app, each_state) == ["absent", "absent", "absent", "active", "absent"]
    copies = app.inspector().jobs("queue:wide").jobs
    assert sorted(job.record.state for job in copies) == ["dead", "delayed", "pending", "retrying"]
    assert app.inspector().count("queue:wide state:retrying") == app.lanes("wide").get("acme").depth == 1
    assert app.bulk().move("queue:wide", to="wide").skipped == {"same_queue": 4}
    assert app.bulk().move("queue:wide", to="mail").changed == 4


def test_dry_run_knows_which_jobs_are_bound_to_their_queue(app: EchoMQ, send: Task[[int], int]) -> None:
    @app.task(name="refresh", unique=True)
    def refresh() -> None: ...

    refresh.enqueue()
    chain(send.node(1), send.node()).enqueue()
    preview = app.bulk().move("queue:mail state:pending", to="slow", dry_run=True)
    assert (preview.selected, preview.skipped) == (0, {"unique": 1, "workflow": 1})


def test_move_from_a_mistyped_queue_registers_nothing(app: EchoMQ) -> None:
    assert app.bulk().move("queue:maill", to="slow").selected == 0
    assert app.inspector().queues() == []


def test_blocked_jobs_can_be_cancelled_and_moved(memory: MemoryApp, app: EchoMQ, send: Task[[int], int]) -> None:
    app.jobs("mail").pause_task("send")
    send.enqueue_many([(1,), (2,)])
    memory.drain()
    assert app.bulk().cancel("state:blocked order=1").changed == 1
    assert app.bulk().move("state:blocked", to="slow").changed == 1
    (copy,) = app.inspector().jobs("queue:slow").jobs
    memory.drain("slow")
    assert send.handle(copy.record.job_id, queue="slow").result(timeout=5) == 2
    assert app.inspector().queue_info("mail").blocked == 0


def test_deferred_cancellation_reaches_the_copy(app: EchoMQ, send: Task[[int], int]) -> None:
    job = send.enqueue(7)
    app.bulk().move("queue:mail", to="wide")
    app.bulk().move("queue:wide", to="slow")
    assert len(app.inspector().jobs("queue:slow").jobs) == 1
    state_of(app).backend.sync.apply_change(Change(Action.CANCEL, "mail", str(job.job_id), "send", "refunded"))
    assert [job.record.state for job in app.inspector().jobs("queue:slow").jobs] == ["cancelled"]


def test_moved_job_is_found_by_its_tag(app: EchoMQ, send: Task[[int], int]) -> None:
    send.options(tags=["order:7"]).enqueue(7)
    app.bulk().move("tag:order:7", to="slow")
    (found,) = app.inspector().jobs("tag:order:7").jobs
    assert found.record.queue == "slow"


@pytest.mark.parametrize("is_from_id", [False, True])
def test_old_handle_names_the_copy(app: EchoMQ, send: Task[[int], int], is_from_id: bool) -> None:
    job = send.options(queue="slow", delay=500).enqueue(1)
    job = send.handle(job.job_id) if is_from_id else job
    app.bulk().move("queue:slow", to="wide")
    (copy,) = app.inspector().jobs("queue:wide").jobs
    assert copy.record.job_id != job.job_id
    uses: list[Callable[[], object]] = [
        job.result,
        job.status,
        job.cancel,
        lambda: job.signal("go"),
        lambda: list(job.output()),
        lambda: list(job.events()),
    ]
    for use in uses:
        with pytest.raises(ResultNotFoundError, match=f"wide.*{copy.record.job_id}") as raised:
            use()
        assert (raised.value.new_queue, raised.value.new_job_id) == ("wide", str(copy.record.job_id))


def test_interrupted_move_of_a_failed_job_outlasts_cleanup(memory: MemoryApp, app: EchoMQ) -> None:
    @app.task(name="fail", max_attempts=1)
    def fail() -> None:
        raise ValueError

    job, jobs = fail.enqueue(), app.jobs("mail")
    memory.drain(raise_errors=False)
    state_of(app).session.sync.run(
        begin_move(jobs.keys, job.job_id, StoredState.DEAD, (app.jobs("slow").keys, jobs.mint()))
    )
    jobs.free_memory("dead")
    assert app.bulk().retry("queue:mail").skipped == app.bulk().remove("queue:mail").skipped == {"locked": 1}
    app.bulk().move("queue:mail state:pending", to="wide")
    assert [job.record.queue for job in app.inspector().jobs("state:dead error:ValueError").jobs] == ["slow"]


def test_job_whose_copy_is_refused_stays_until_the_target_accepts_it(
    memory: MemoryApp, app: EchoMQ, send: Task[[int], int]
) -> None:
    job_id = send.enqueue(1).job_id
    connections, target = state_of(app).session.sync, app.jobs("slow").keys
    connections.command("SET", target.pending, "not a sorted set")
    with pytest.raises(ServerError):
        app.bulk().move("queue:mail", to="slow")
    assert states(app, [job_id]) == ["dead"]

    connections.command("DEL", target.pending)
    app.bulk().move("queue:mail state:pending", to="slow")
    memory.drain("mail", "slow")
    assert [app.jobs(queue).counts()["completed"] for queue in ("mail", "slow")] == [0, 1]


@pytest.mark.parametrize("lost_reply", ["begin_move", "accept_move", "finish_move"])
def test_repeating_an_interrupted_move_runs_each_job_once(
    memory: MemoryApp, app: EchoMQ, send: Task[[int], int], monkeypatch: pytest.MonkeyPatch, lost_reply: str
) -> None:
    send.enqueue(1)
    runner = state_of(app).backend.sync.runner
    run = runner.run_all

    def lose_reply(calls: list[Call[Any]]) -> Any:
        verdict = run(calls)
        if calls and calls[0].transition.name == lost_reply and calls[0].args[-1] != b"":  # A check has no target.
            raise OutcomeUnknownError(calls[0].description, idempotent=True, reason="the connection was closed")
        return verdict

    with monkeypatch.context() as patch:
        patch.setattr(runner, "run_all", lose_reply)
        with pytest.raises(OutcomeUnknownError):
            app.bulk().move("queue:mail", to="slow")
    memory.drain("mail", "slow")
    app.bulk().move("queue:mail state:pending", to="slow")
    memory.drain("mail", "slow")
    assert [app.jobs(queue).counts()["completed"] for queue in ("mail", "slow")] == [0, 1]


@pytest.mark.parametrize("queue", ["mail", "wide"])
def test_pending_jobs_go_to_the_front_in_their_order(app: EchoMQ, send: Task[[int], int], queue: str) -> None:
    job_ids = [send.options(queue=queue, lane="acme").enqueue(order).job_id for order in (1, 7, 2, 7)]
    assert app.bulk().run_now(f"queue:{queue} state:pending order=7").changed == 2
    listed = app.inspector().jobs(f"queue:{queue} state:pending", newest_first=False).jobs
    assert [job_ids.index(job.record.job_id) for job in listed] == [1, 3, 0, 2]


@pytest.mark.parametrize(("by_id", "order"), [(True, [1, 2, 0]), (False, [0, 1, 2])])
def test_delayed_jobs_overtake_a_backlog_if_given_by_id(
    app: EchoMQ, send: Task[[int], int], by_id: bool, order: list[int]
) -> None:
    job_ids = [send.enqueue(0).job_id, *(send.options(delay=3600).enqueue(number).job_id for number in (1, 2))]
    assert app.bulk().run_now(job_ids[1:] if by_id else "queue:mail").changed == 2
    listed = app.inspector().jobs("queue:mail state:pending", newest_first=False).jobs
    assert [job_ids.index(job.record.job_id) for job in listed] == order


def test_ordered_job_is_not_sent_ahead_of_its_key(app: EchoMQ) -> None:
    @app.task(name="ship", limit=Limit(ordered=True, key="order"))
    def ship(order: int) -> int:
        return order

    ship.enqueue(1)
    assert app.bulk().run_now([ship.enqueue(1).job_id]).skipped == {"behind_ordered": 1}


def test_slow_confirmation_changes_the_jobs_that_were_counted(memory: MemoryApp, send: Task[[int], int]) -> None:
    memory.enable_expiry()
    job_ids = [send.enqueue(1).job_id]

    def hesitate(_: BulkProgress) -> bool:
        memory.clock.advance(3600)
        job_ids.append(send.enqueue(2).job_id)
        return True

    memory.app.bulk().cancel("queue:mail max_age:10m", confirm=hesitate)
    assert states(memory.app, job_ids) == ["absent", "pending"]
