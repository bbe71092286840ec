"""Backlog limits: admission by each enqueue transition, and the count over lanes."""

from collections.abc import Callable

import pytest

from echomq.errors import InvalidOptionError, QueueFullError
from echomq.protocol import Completion, Duplicate, Enqueued, NewJob, Taken
from echomq.protocol.ack.calls import bury, complete_many, release, retry
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue, enqueue_in, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import remove, reprocess
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gdrain, lanes
from echomq.protocol.limits.calls import get_max_backlog, set_max_backlog
from echomq.protocol.limits.records import BacklogLimits
from echomq.protocol.maintenance.calls import promote
from tests.property.invariants import QueueView
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR, Seed, make_job_id

Add = Callable[[QueueKeys, JobId, str | None], Call[object]]

ADDS: dict[str, Add] = {
    "single": lambda keys, job, lane: genqueue(keys, job, b"p", lane=lane) if lane else enqueue(keys, job, b"p"),
    "delayed": lambda keys, job, lane: enqueue_in(keys, job, b"p", delay_ms=HOUR, lane=lane),
    "batch": lambda keys, job, lane: enqueue_many(keys, [NewJob(job, b"p", lane=lane)]),
}
every_add = pytest.mark.parametrize("add", ADDS.values(), ids=list(ADDS))


def limited(case: Case, **fields: bytes | int) -> Seed:
    return case.seed().fields(case.keys.backlog, **fields)


def rejection(case: Case, call: Call[object]) -> tuple[str | None, int, int]:
    """Assert that the call is rejected and changes nothing but the count."""
    before = case.body.dump()
    with pytest.raises(QueueFullError) as raised:
        case.body.run(call)
    assert {**case.body.dump(), case.keys.backlog: None} == {**before, case.keys.backlog: None}
    assert raised.value.queue == case.keys.queue
    return raised.value.lane, raised.value.backlog, raised.value.max_backlog


def has_job(case: Case, job: JobId) -> bool:
    return case.keys.job(job) in case.body.dump()


def ready_count(case: Case) -> int:
    view = QueueView(case.keys, case.body.dump())
    return len(view.members(case.keys.pending)) + sum(map(len, view.lanes.values()))


@every_add
@pytest.mark.parametrize("lane", [None, RED])
def test_queue_limit_counts_flat_set_and_all_lanes(case: Case, add: Add, lane: str | None) -> None:
    case.given(limited(case, max=3).pending(J1).pending(J2, group=RED.encode()).pending(J3, group=BLUE.encode()))
    assert rejection(case, add(case.keys, J4, lane)) == (None, 3, 3)
    case.body.run(remove(case.keys, J3))
    case.body.run(add(case.keys, J4, lane))
    assert has_job(case, J4)


@every_add
def test_full_lane_does_not_affect_other_jobs(case: Case, add: Add) -> None:
    case.given(limited(case, lane_max=1).pending(J1, group=RED.encode()).pending(J2))
    assert rejection(case, add(case.keys, J3, RED)) == (RED, 1, 1)
    case.body.run(add(case.keys, J3, BLUE))
    case.body.run(add(case.keys, J4, None))
    assert has_job(case, J3)
    assert has_job(case, J4)


@every_add
def test_own_limit_replaces_default_for_lanes(case: Case, add: Add) -> None:
    case.given(limited(case, lane_max=9).pending(J1, group=RED.encode()).pending(J2, group=RED.encode()))
    case.body.run(set_max_backlog(case.keys, 1, lane=RED))
    assert rejection(case, add(case.keys, J3, RED)) == (RED, 2, 1)
    case.body.run(set_max_backlog(case.keys, 2, each_lane=True))
    case.body.run(set_max_backlog(case.keys, None, lane=RED))
    assert rejection(case, add(case.keys, J3, RED)) == (RED, 2, 2)
    case.body.run(set_max_backlog(case.keys, "unlimited", lane=RED))
    case.body.run(add(case.keys, J3, RED))
    assert has_job(case, J3)


@every_add
def test_resent_job_is_a_duplicate_even_if_full(case: Case, add: Add) -> None:
    case.given(limited(case, max=1).pending(J1))
    assert case.body.run(add(case.keys, J1, None)) in (Duplicate(J1), (Duplicate(J1),))


def test_only_ready_jobs_count(case: Case) -> None:
    case.given(limited(case, max=1).active(J1, 1, expires=1).scheduled(J2, due=1).dead(J3).completed(7).failed(2))
    assert case.body.run(enqueue(case.keys, J4, b"p")) == Enqueued(J4)
    assert rejection(case, enqueue(case.keys, J5, b"p")) == (None, 1, 1)


def test_batch_admits_the_jobs_that_fit(case: Case) -> None:
    case.given(limited(case, max=4, lane_max=2).pending(J1, group=RED.encode()))
    jobs = [(J1, RED), (J2, RED), (J3, RED), (J4, BLUE), (J5, None), (J6, BLUE)]
    call = enqueue_many(case.keys, [NewJob(job, b"p", lane=lane) for job, lane in jobs])
    reply = case.body.reply(call)
    assert reply == [0, 1, [b"full", RED.encode(), 2, 2], 1, 1, [b"full", b"", 4, 4]]
    assert [has_job(case, job) for job, _ in jobs] == [True, True, False, True, True, False]
    with pytest.raises(QueueFullError) as raised:
        call.decode(reply)
    assert raised.value.verdicts == [Duplicate(J1), Enqueued(J2), None, Enqueued(J4), Enqueued(J5), None]


def test_second_copy_of_a_rejected_job_is_not_called_a_duplicate(case: Case) -> None:
    case.given(limited(case, max=1).pending(J1))
    assert case.body.reply(enqueue_many(case.keys, [NewJob(J2, b"p")] * 2)) == [[b"full", b"", 1, 1]] * 2


def test_existing_jobs_are_never_rejected(case: Case) -> None:
    seed = limited(case, max=1, lane_max=1).pending(J1, group=RED.encode())
    case.given(seed.scheduled(J2, due=-1, group=RED.encode()).dead(J3, 1).active(J4, 1, expires=1, group=RED.encode()))
    for call in (promote(case.keys), reprocess(case.keys, J3), release(case.keys, J4, 1)):  # type: ignore[arg-type]
        case.body.run(call)
    assert rejection(case, enqueue(case.keys, J5, b"p")) == (None, 4, 1)


@every_add
def test_corrupt_limits_fail_the_enqueue(case: Case, add: Add) -> None:
    case.given(case.seed().string(case.keys.backlog, b"x"))
    case.assert_names_corrupt_key(add(case.keys, J2, RED), case.keys.backlog)


@every_add
@pytest.mark.parametrize("text", [b"0", b"-1", b"unlimited", b"9" * 20])
def test_limits_out_of_range_reject_nothing(case: Case, add: Add, text: bytes) -> None:
    seed = limited(case, max=text, lane_max=text)
    case.given(seed.pending(J1, group=RED.encode()))
    case.body.run(add(case.keys, J2, RED))
    assert has_job(case, J2)


@every_add
def test_corrupt_destination_does_not_change_the_count(case: Case, add: Add) -> None:
    case.given(limited(case, max=5).string(case.keys.pending, b"x").string(case.keys.schedule, b"x"))
    case.assert_wrong_type(add(case.keys, J1, None))


def test_removing_all_limits_removes_the_key(case: Case) -> None:
    for call in (
        set_max_backlog(case.keys, 5),
        set_max_backlog(case.keys, 2, each_lane=True),
        set_max_backlog(case.keys, "unlimited", lane=RED),
        enqueue(case.keys, J1, b"p"),
    ):
        case.body.run(call)
    limits = case.body.run(get_max_backlog(case.keys, [RED, BLUE]))
    assert limits == BacklogLimits(5, 2, {RED: "unlimited"})
    assert (limits.of_lane(RED), limits.of_lane(BLUE)) == (None, 2)
    case.body.run(set_max_backlog(case.keys, None))
    case.body.run(set_max_backlog(case.keys, None, each_lane=True))
    case.body.run(set_max_backlog(case.keys, None, lane=RED))
    assert case.keys.backlog not in case.body.dump()


@every_add
def test_own_limit_applies_without_any_other(case: Case, add: Add) -> None:
    case.given(case.seed().pending(J1, group=RED.encode()))
    case.body.run(set_max_backlog(case.keys, 1, lane=RED))
    case.body.run(set_max_backlog(case.keys, None))
    assert rejection(case, add(case.keys, J2, RED)) == (RED, 1, 1)


def test_idle_lane_with_own_limit_is_listed(case: Case) -> None:
    case.body.run(set_max_backlog(case.keys, 1, lane=RED))
    assert [info.lane for info in case.body.run(lanes(case.keys)).lanes] == [RED]


def test_rejects_invalid_settings(case: Case) -> None:
    case.assert_error_code(with_args(set_max_backlog(case.keys, 1), b"total", 1), "ERR")
    with pytest.raises(InvalidOptionError):
        set_max_backlog(case.keys, 0)
    with pytest.raises(InvalidOptionError):
        set_max_backlog(case.keys, "unlimited")


# More lanes than a single enqueue reads

LANES = 450


def fill_lanes(case: Case, *, per_lane: int = 1) -> None:
    jobs = [NewJob(make_job_id(1000 + n), b"p", lane=f"t{n % LANES:03}") for n in range(LANES * per_lane)]
    case.body.run(enqueue_many(case.keys, jobs))


def try_enqueue(case: Case, first: int, count: int) -> list[bool]:
    calls = [genqueue(case.keys, make_job_id(first + n), b"p", lane=f"t{n * 7 % LANES:03}") for n in range(count)]
    return [case.body.reply(call) == 1 for call in calls]


def test_capacity_follows_the_workers_exactly_with_many_lanes(case: Case) -> None:
    case.body.run(set_max_backlog(case.keys, 2 * LANES))
    fill_lanes(case, per_lane=2)
    for turn in range(3):
        taken = case.body.run(take(case.keys, lease_ms=HOUR, size=9))
        assert isinstance(taken, Taken)
        dead, retried, released, _active, *done = taken.jobs
        case.body.run(bury(case.keys, dead.job_id, dead.token, error="x"))
        case.body.run(retry(case.keys, retried.job_id, retried.token, delay_ms=HOUR, max_attempts=5, error="x"))
        case.body.run(release(case.keys, released.job_id, released.token))
        case.body.run(complete_many(case.keys, [Completion(job.job_id, job.token) for job in done]))
        assert try_enqueue(case, 5000 + 100 * turn, 12) == [True] * 8 + [False] * 4
    assert ready_count(case) == 2 * LANES


def test_removed_jobs_free_their_capacity_within_two_passes(case: Case) -> None:
    case.body.run(set_max_backlog(case.keys, LANES + 20))
    fill_lanes(case)
    case.body.run(enqueue_many(case.keys, [NewJob(make_job_id(100 + n), b"p", lane="a") for n in range(20)]))
    assert try_enqueue(case, 5000, 1) == [False]  # This pass has counted lane "a".
    case.body.run(gdrain(case.keys, "a"))
    admitted = try_enqueue(case, 5000, 50)
    assert admitted.index(True) <= 20
    assert sum(admitted) == 20


def test_jobs_that_were_never_admitted_are_found(case: Case) -> None:
    fill_lanes(case)
    case.body.run(set_max_backlog(case.keys, 300))
    admitted = try_enqueue(case, 5000, 60)
    assert admitted.index(False) <= 30
    assert not any(admitted[30:])


def test_corrupt_count_is_replaced(case: Case) -> None:
    case.given(limited(case, max=2, total=10**14, cursor=b"zz", counted=b"x", pass_left=-5).pending(J1))
    assert try_enqueue(case, 5000, 2) == [True, False]
