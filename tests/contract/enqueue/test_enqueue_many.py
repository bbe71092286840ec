"""`enqueue_many`: add a batch of jobs atomically."""

import pytest
from msgspec.structs import replace

from echomq.errors import ServerError, ValidationError
from echomq.protocol import Duplicate, Enqueued, NewJob
from echomq.protocol.enqueue.calls import enqueue_many
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, RED
from tests.support.state import make_job_id

red, blue = RED.encode(), BLUE.encode()


def test_adds_all_jobs(case: Case) -> None:
    jobs = [NewJob(J2, b"two"), NewJob(J1, b"one", max_attempts=5)]
    after = case.seed().pending(J1, payload=b"one", max_attempts=5).pending(J2, payload=b"two").queued_wakeups(2)
    case.assert_step(enqueue_many(case.keys, jobs), (Enqueued(J2), Enqueued(J1)), after)


def test_reports_duplicates_in_input_order(case: Case) -> None:
    seed = case.seed().active(J2, 1, expires=1)
    case.given(seed)
    jobs = [NewJob(J3, b"3"), NewJob(J2, b"other"), NewJob(J1, b"1")]
    after = seed.pending(J3, payload=b"3").pending(J1, payload=b"1").queued_wakeups(2)
    case.assert_step(enqueue_many(case.keys, jobs), (Enqueued(J3), Duplicate(J2), Enqueued(J1)), after)


def test_repeated_id_is_duplicate(case: Case) -> None:
    jobs = [NewJob(J1, b"first"), NewJob(J1, b"second")]
    after = case.seed().pending(J1, payload=b"first").queued_wakeups(1)
    case.assert_step(enqueue_many(case.keys, jobs), (Enqueued(J1), Duplicate(J1)), after)


def test_non_job_id_rejects_batch(case: Case) -> None:
    call = enqueue_many(case.keys, [NewJob(J1, b"1"), NewJob(J2, b"2")])
    non_job_id = b"ORD" + J2.encode()[3:]
    mixed = replace(call, args=[non_job_id if arg == J2.encode() else arg for arg in call.args])
    case.assert_raises(mixed, ServerError, match=f"EMQKIND {non_job_id.decode()} is not a job id")


def test_replaces_partial_row(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), lock=b"1"))
    case.assert_step(
        enqueue_many(case.keys, [NewJob(J1, b"x")]),
        (Enqueued(J1),),
        case.seed().pending(J1, payload=b"x").queued_wakeups(1),
    )


def test_corrupt_row_rejects_batch(case: Case) -> None:
    case.given(case.seed().corrupt_row(J2))
    case.assert_wrong_type(enqueue_many(case.keys, [NewJob(J1, b"1"), NewJob(J2, b"2")]), match=str(J2))


def test_batch_is_limited_to_1000(case: Case) -> None:
    jobs = [NewJob(make_job_id(n), b"x") for n in range(1, 1001)]
    after = case.seed().queued_wakeups(1000)
    for job in jobs:
        after.pending(job.job_id, payload=b"x")
    case.assert_step(enqueue_many(case.keys, jobs), tuple(Enqueued(job.job_id) for job in jobs), after)
    with pytest.raises(ValidationError):
        enqueue_many(case.keys, [*jobs, NewJob(make_job_id(1001), b"x")])


# --- lanes ------------------------------------------------------------------------------------------------------------


def test_routes_each_job_to_its_lane(case: Case) -> None:
    seed = case.seed().pending(J4, group=blue)
    case.given(seed)
    jobs = [NewJob(J3, b"3", lane=RED), NewJob(J2, b"2"), NewJob(J1, b"1", 5, RED), NewJob(J5, b"5", lane=BLUE)]
    after = seed.copy().pending(J3, payload=b"3", group=red).pending(J2, payload=b"2")
    after.pending(J1, payload=b"1", group=red, max_attempts=5).pending(J5, payload=b"5", group=blue).queued_wakeups(
        3, 1
    )
    case.assert_step(enqueue_many(case.keys, jobs), tuple(Enqueued(job.job_id) for job in jobs), after)


def test_duplicate_stays_in_original_lane(case: Case) -> None:
    case.given(case.seed().pending(J1, group=blue))
    case.assert_no_change(enqueue_many(case.keys, [NewJob(J1, b"x", lane=RED)]), (Duplicate(J1),))


def test_full_or_paused_lane_accepts_jobs_without_wakeup(case: Case) -> None:
    seed = case.seed().paused_lanes(RED).limit(BLUE, 1).in_flight(BLUE, 1)
    case.given(seed)
    jobs = [NewJob(J1, b"1", lane=RED), NewJob(J2, b"2", lane=BLUE)]
    after = seed.copy().pending(J1, payload=b"1", group=red).pending(J2, payload=b"2", group=blue)
    case.assert_step(enqueue_many(case.keys, jobs), (Enqueued(J1), Enqueued(J2)), after)


def test_corrupt_lane_rejects_batch(case: Case) -> None:
    seed = case.seed().string(case.keys.lane(RED), b"foreign data")
    case.given(seed)
    jobs = [NewJob(J1, b"1", lane=BLUE), NewJob(J2, b"2", lane=RED)]
    case.assert_wrong_type(enqueue_many(case.keys, jobs), match=RED)
    corrupted = case.seed().fields(case.keys.group_active, **{RED: b"many"})
    case.given(corrupted)
    case.assert_raises(enqueue_many(case.keys, jobs), ServerError, match="is not a valid integer")


def test_batch_can_span_1000_lanes(case: Case) -> None:
    jobs = [NewJob(make_job_id(n), b"x", lane=f"lane{n}") for n in range(1, 1001)]
    case.body.run(enqueue_many(case.keys, jobs))
    state = case.body.dump()
    assert state[case.keys.ring].value == tuple(b"lane%d" % n for n in range(1, 1001))
    assert set(state[case.keys.lanes].value) == {b"lane%d" % n for n in range(1, 1001)}
    tokens = state[case.keys.wake].value
    assert isinstance(tokens, tuple)
    assert tokens == (b"937", *[b"1"] * 63)
