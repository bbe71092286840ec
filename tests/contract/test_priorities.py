"""Priorities order the jobs of a ready set, and every transition that makes a job ready keeps them."""

import random
from collections.abc import Callable

import pytest

from echomq.protocol import Claimed, Completion, NewJob, NewSchedule
from echomq.protocol.ack.calls import complete, complete_many, delay, release, retry
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gbclaim, gclaim, take
from echomq.protocol.enqueue.calls import enqueue, enqueue_in, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import promote_now, reprocess
from echomq.protocol.lanes.calls import get_lane, greassign, waiting
from echomq.protocol.maintenance.calls import promote, reap, repair
from echomq.protocol.queries.calls import browse, get_job, get_position, overview
from echomq.protocol.queries.records import Position, StoredJob
from echomq.protocol.records import Token
from echomq.protocol.schedules.calls import register_schedule, run_schedule
from echomq.protocol.states import SetName
from echomq.protocol.timing.triggers import Every
from tests.contract.claim.helpers import run_take, take_jobs
from tests.property.invariants import QueueView
from tests.property.take_oracle import check_take
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR, Seed, make_job_id

T1 = Token(1)
lane_and_flat_set = pytest.mark.parametrize("lane", [RED, None], ids=["lane", "flat"])


def in_lane(lane: str | None) -> dict[str, bytes]:
    return {} if lane is None else {"group": lane.encode()}


def scores(case: Case, lane: str | None) -> dict[bytes, int]:
    return QueueView(case.keys, case.body.dump()).members(case.keys.pending if lane is None else case.keys.lane(lane))


def seed_priorities(case: Case, lane: str | None, *priorities: int) -> Seed:
    """Seed jobs 1, 2, … as pending with these priorities."""
    seed = case.seed()
    for number, priority in enumerate(priorities, start=1):
        seed.pending(make_job_id(number), 0, priority=priority, **in_lane(lane))
    return seed


# Enqueueing


@lane_and_flat_set
def test_enqueues_store_the_priority_unless_it_is_zero(case: Case, lane: str | None) -> None:
    keys, group = case.keys, in_lane(lane)
    case.given(case.seed())
    if lane is None:
        case.body.run(enqueue(keys, J1, b"p", priority=100))
    else:
        case.body.run(genqueue(keys, J1, b"p", lane=lane, priority=100))
    case.body.run(enqueue_many(keys, [NewJob(J2, b"p", 3, lane, -100), NewJob(J3, b"p", None, lane)]))
    case.body.run(enqueue_many(keys, [NewJob(J4, b"p", None, lane), NewJob(J4, b"p", None, lane, 9)]))
    case.body.run(enqueue_many(keys, [NewJob(job_id, b"p", None, lane, 7) for job_id in (J5, J1)]))
    case.body.run(enqueue_in(keys, J6, b"p", delay_ms=HOUR, lane=lane, priority=-1))
    after = case.seed().pending(J1, 0, priority=100, **group).pending(J2, 0, priority=-100, max_attempts=3, **group)
    after.pending(J3, 0, **group).pending(J4, 0, **group).pending(J5, 0, priority=7, **group)
    case.assert_state_except_wakeups(after.scheduled(J6, 0, due=1, priority=-1, **group))


@pytest.mark.parametrize("priority", [b"101", b"-101", b"1.5", b"high"])
def test_server_rejects_an_invalid_priority(case: Case, priority: bytes) -> None:
    keys = case.keys
    case.given(case.seed())
    for call in (
        enqueue(keys, J1, b"p", priority=1),
        genqueue(keys, J1, b"p", lane=RED, priority=1),
        enqueue_in(keys, J1, b"p", delay_ms=1, priority=1),
        enqueue_many(keys, [NewJob(J1, b"p"), NewJob(J2, b"p")]),
    ):
        case.assert_error_code(with_args(call, *call.args[:-1], priority), "ERR")


@lane_and_flat_set
def test_schedule_passes_its_priority_on(case: Case, lane: str | None) -> None:
    case.given(case.seed())
    for job, priority in ((J1, -3), (J2, 0)):
        new = NewSchedule(name="s", trigger=Every.from_ms(HOUR), payload=b"p", lane=lane, priority=priority)
        case.body.run(register_schedule(case.keys, new))
        case.body.run(run_schedule(case.keys, "s", job))
    assert scores(case, lane) == {J1.encode(): 3, J2.encode(): 0}
    rows = QueueView(case.keys, case.body.dump()).jobs
    assert [rows[job.encode()].get(b"priority") for job in (J1, J2)] == [b"-3", None]


# Claiming


@lane_and_flat_set
def test_claims_serve_higher_priorities_first_and_equal_ones_by_id(case: Case, lane: str | None) -> None:
    keys, seed, expected = case.keys, seed_priorities(case, lane, -1, 0, 5, 0, 100, 5), [J5, J3, J6, J2, J4, J1]
    case.given(seed)
    assert take_jobs(case, 2) + take_jobs(case, 4) == expected
    case.given(seed)
    single = claim(keys, lease_ms=HOUR) if lane is None else gclaim(keys, lease_ms=HOUR)
    first = case.body.run(single)
    assert isinstance(first, Claimed)
    assert first.job_id == J5
    case.body.run(take(keys, lease_ms=HOUR, size=3) if lane is None else gbclaim(keys, lease_ms=HOUR, size=3))
    assert scores(case, lane) == {J4.encode(): 0, J1.encode(): 1}


def test_priority_does_not_overtake_another_lane(case: Case) -> None:
    seed = seed_priorities(case, RED, 100, 100, 100).pending(J4, 0, priority=-100, group=BLUE.encode())
    case.given(seed.pending(J5, 0, priority=-100).pending(J6, 0, priority=50))
    assert take_jobs(case, 6) == [J1, J4, J6, J2, J5, J3]


@lane_and_flat_set
@pytest.mark.parametrize(
    ("levels", "served"),
    [
        ("rrr ff", [1, 2, 3, 4, 5]),
        ("rrrf ff", [1, 4, 2, 3, 5, 6]),
        ("rrf rrff", [1, 3, 2, 6, 4, 7, 5]),
        ("rrfr rrf rr", [1, 3, 2, 4, 7, 5, 6, 8, 9]),
        ("r" * 70 + "f f rr", [1, 71, *range(2, 71), 72, 73, 74]),
    ],
    ids=["no-fresh", "run-ends", "second-search", "ended-by-retry", "binary-search"],
)
def test_retries_yield_only_to_their_own_priority(case: Case, lane: str | None, levels: str, served: list[int]) -> None:
    """`r` is a retry and `f` a fresh job. Each space lowers the priority."""
    seed = case.seed()
    jobs = [(1 - level, mark) for level, marks in enumerate(levels.split()) for mark in marks]
    for number, (priority, mark) in enumerate(jobs, start=1):
        seed.pending(make_job_id(number), int(mark == "r"), priority=priority, **in_lane(lane))
    for sizes in ([len(jobs)], [1, 1, 1, 2, len(jobs)]):
        case.given(seed)
        assert [job for size in sizes for job in take_jobs(case, size)] == [make_job_id(number) for number in served]


def test_mixed_retries_and_priorities_match_the_oracle(case: Case) -> None:
    rng = random.Random(15)
    for _ in range(15):
        seed = case.seed()
        for number in range(1, 41):
            lane, priority = rng.choice([RED, None]), rng.randint(-2, 2)
            seed.pending(make_job_id(number), int(rng.random() < 0.7), priority=priority, **in_lane(lane))
        case.given(seed)
        for size in (rng.randint(1, 30), 40):
            before = QueueView(case.keys, case.body.dump())
            taken = run_take(case, size)
            check_take(before, QueueView(case.keys, case.body.dump()), size, taken)


# Returning to a ready set

_Path = Callable[[Case, Seed], tuple[Seed, list[Call[object]]]]


def _active(seed: Seed, expires: int = 1) -> Seed:
    return seed.active(J1, 1, expires=expires)


def _waiting_for_child(seed: Seed) -> Seed:
    return seed.awaiting_children(J1, 1).active(J2, 1, expires=1, parent=J1)


PATHS: dict[str, _Path] = {
    "retry": lambda c, s: (
        _active(s),
        [retry(c.keys, J1, T1, delay_ms=0, max_attempts=5, error="e"), promote(c.keys)],
    ),
    "delay": lambda c, s: (_active(s), [delay(c.keys, J1, T1, delay_ms=0), promote(c.keys)]),
    "release": lambda c, s: (_active(s), [release(c.keys, J1, T1)]),
    "reap": lambda c, s: (_active(s, -1), [reap(c.keys)]),
    "reap-with-a-dying-child": lambda c, s: (
        _active(s, -1).awaiting_children(J3, 1).active(J2, 1, expires=-1, parent=J3, max_attempts=1),
        [reap(c.keys)],
    ),
    "promote_now": lambda c, s: (s.scheduled(J1, due=1), [promote_now(c.keys, J1)]),
    "reprocess": lambda c, s: (s.dead(J1, 1), [reprocess(c.keys, J1)]),
    "repair": lambda c, s: (s.row(J1, state=b"pending"), [repair(c.keys)]),
    "last-child": lambda c, s: (_waiting_for_child(s), [complete(c.keys, J2, T1)]),
    "last-child-in-a-batch": lambda c, s: (_waiting_for_child(s), [complete_many(c.keys, [Completion(J2, T1)])]),
    "misplaced": lambda c, s: (
        s.row(J1, state=b"pending").member(c.keys.lane(BLUE), J1, 0),
        [take(c.keys, lease_ms=HOUR, size=1)],
    ),
}


@lane_and_flat_set
@pytest.mark.parametrize("path", PATHS)
def test_returning_job_keeps_its_priority(case: Case, path: str, lane: str | None) -> None:
    seed, calls = PATHS[path](case, case.seed().row(J1, priority=7, **in_lane(lane)))
    case.given(seed)
    for call in calls:
        case.body.run(call)
    assert scores(case, lane) == {J1.encode(): -7}


@lane_and_flat_set
def test_invalid_stored_priority_counts_as_zero(case: Case, lane: str | None) -> None:
    seed, values = case.seed(), [b"101", b"-101", b"1.5", b"+1", b"05", b"-0", b"", b"nan"]
    for number, value in enumerate(values, start=1):
        seed.scheduled(make_job_id(number), 0, due=-1, priority=value, **in_lane(lane))
        seed.active(make_job_id(20 + number), 1, expires=-1, priority=value, **in_lane(lane))
    case.given(seed)
    case.body.run(promote(case.keys))
    case.body.run(reap(case.keys))
    assert list(scores(case, lane).values()) == [0] * 2 * len(values)
    row = case.body.run(get_job(case.keys, J1))
    assert isinstance(row, StoredJob)
    assert row.priority == 0


def test_reassigned_job_keeps_its_priority(case: Case) -> None:
    case.given(seed_priorities(case, RED, -4))
    case.body.run(greassign(case.keys, J1, lane=BLUE))
    assert scores(case, BLUE) == {J1.encode(): 4}


@lane_and_flat_set
def test_requeued_jobs_keep_their_place(case: Case, lane: str | None) -> None:
    """As when a rate limit lets one job start, and the worker returns the others that it had claimed."""
    priorities = [1, 2, 3, 4] * 4
    case.given(seed_priorities(case, lane, *priorities))
    started = []
    for _ in priorities:
        first, *others = run_take(case, 3).jobs
        started.append(first.job_id)
        for job in others:
            case.body.run(release(case.keys, job.job_id, job.token))
    assert started == [make_job_id(first + 4 * turn) for first in (4, 3, 2, 1) for turn in range(4)]


# Inspection


@lane_and_flat_set
def test_browse_and_position_follow_the_run_order(case: Case, lane: str | None) -> None:
    case.given(seed_priorities(case, lane, -1, 0, 5, 0, 5))
    for newest_first, expected in ((False, [J3, J5, J2, J4, J1]), (True, [J1, J4, J2, J5, J3])):
        listed, after = list[JobId](), None
        for _ in range(3):
            call = browse(case.keys, SetName.PENDING, lane=lane, limit=2, newest_first=newest_first, after=after)
            page = case.body.run(call)
            listed, after = listed + [job.job_id for job in page.jobs], page.after
        assert (listed, after) == (expected, None)
    positions = [case.body.run(get_position(case.keys, SetName.PENDING, job, lane=lane)) for job in (J5, J4, J1)]
    assert positions == [Position(1, None, 0), Position(3, None, 2), Position(4, None, 4)]


@pytest.mark.parametrize("priorities", [(-5, 0, 5), (0, -5, 5), (5, 0, -5), (-100, *range(20))], ids=str)
def test_oldest_wait_sees_jobs_behind_higher_priorities(case: Case, priorities: tuple[int, ...]) -> None:
    case.given(seed_priorities(case, None, *priorities))
    assert case.body.run_exact(overview(case.keys)).since_ms == J1.minted_at_ms
    case.given(seed_priorities(case, RED, *priorities))
    summary = case.body.run_exact(waiting(case.keys, top=1))
    assert (summary.since_ms, summary.top[0].info.oldest) == (J1.minted_at_ms, J1)
    assert case.body.run(get_lane(case.keys, RED)).oldest == J1


def test_oldest_wait_looks_past_a_promoted_job_of_a_low_priority(case: Case) -> None:
    case.given(seed_priorities(case, None, -1, -1, 0).ready(J1))
    assert case.body.run_exact(overview(case.keys)).since_ms == J2.minted_at_ms
