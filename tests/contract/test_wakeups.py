"""Every transition pushes exactly one wake-up for each job that it makes servable."""

from collections.abc import Callable

import pytest

from echomq.protocol import Completion, NewJob, Scheduled
from echomq.protocol.ack.calls import complete, complete_many, delay, release, retry
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gclaim, take
from echomq.protocol.enqueue.calls import enqueue, enqueue_at, enqueue_in, enqueue_many, genqueue
from echomq.protocol.jobs.calls import promote_now, remove, reprocess
from echomq.protocol.lanes.calls import glimit, gresume
from echomq.protocol.maintenance.calls import promote, reap, repair
from echomq.protocol.records import Token
from tests.support.base_protocol import without_extensions
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, PARENT, RED
from tests.support.state import HOUR, Seed, make_job_id

ONE = Token(1)
red = RED.encode()
Build = Callable[[Case], tuple[Seed, Call[object]]]


def scheduled(case: Case, count: int) -> Seed:
    seed = case.seed()
    for number in range(1, count + 1):
        seed.scheduled(make_job_id(number), due=-1)
    return seed


# Operations, and the number of jobs that each makes servable.
FLAT: dict[str, tuple[Build, int]] = {
    "enqueue": (lambda c: (c.seed(), enqueue(c.keys, J1, b"p")), 1),
    "enqueue non-empty": (lambda c: (c.seed().pending(J2), enqueue(c.keys, J1, b"p")), 1),
    "enqueue_many": (lambda c: (c.seed(), enqueue_many(c.keys, [NewJob(J1, b""), NewJob(J2, b"")])), 2),
    "enqueue_many with a duplicate": (
        lambda c: (c.seed().active(J1, 1, expires=1), enqueue_many(c.keys, [NewJob(J1, b""), NewJob(J2, b"")])),
        1,
    ),
    "release": (lambda c: (c.seed().active(J1, 1, expires=1), release(c.keys, J1, ONE)), 1),
    "promote": (lambda c: (scheduled(c, 7), promote(c.keys, limit=5)), 5),
    "promote_now": (lambda c: (c.seed().scheduled(J1, due=1), promote_now(c.keys, J1)), 1),
    "reap": (lambda c: (c.seed().active(J1, 1, expires=-1).active(J2, 3, expires=-1), reap(c.keys, max_attempts=3)), 1),
    "reprocess": (lambda c: (c.seed().dead(J1), reprocess(c.keys, J1)), 1),
    "repair": (lambda c: (c.seed().row(J1, state=b"active"), repair(c.keys)), 1),
    "a parent released": (
        lambda c: (
            c.seed().awaiting_children(PARENT, 1).active(J1, 1, expires=1, parent=PARENT),
            complete(c.keys, J1, ONE),
        ),
        1,
    ),
}

NO_WAKEUP: dict[str, Build] = {
    "enqueue a duplicate": lambda c: (c.seed().pending(J1), enqueue(c.keys, J1, b"p")),
    "complete": lambda c: (c.seed().active(J1, 1, expires=1).pending(J2), complete(c.keys, J1, ONE)),
    "retry": lambda c: (
        c.seed().active(J1, 1, expires=1).pending(J2),
        retry(c.keys, J1, ONE, delay_ms=HOUR, max_attempts=3, error="e"),
    ),
    "final retry": lambda c: (
        c.seed().active(J1, 1, expires=1).pending(J2),
        retry(c.keys, J1, ONE, delay_ms=HOUR, max_attempts=1, error="e"),
    ),
    "delay": lambda c: (c.seed().active(J1, 1, expires=1), delay(c.keys, J1, ONE, delay_ms=HOUR)),
    "remove": lambda c: (c.seed().pending(J1).pending(J2), remove(c.keys, J1)),
    "claim": lambda c: (c.seed().pending(J1).pending(J2), claim(c.keys, lease_ms=HOUR)),
    "take": lambda c: (c.seed().pending(J1).pending(J2), take(c.keys, lease_ms=HOUR, size=1)),
    "gclaim": lambda c: (c.seed().pending(J1, group=red).pending(J2, group=red), gclaim(c.keys, lease_ms=HOUR)),
    "promote ghosts": lambda c: (c.seed().member(c.keys.schedule, J1, -1), promote(c.keys)),
    "a parent not yet released": lambda c: (
        c.seed().awaiting_children(PARENT, 2).active(J1, 1, expires=1, parent=PARENT),
        complete(c.keys, J1, ONE),
    ),
    "complete in a lane below its limit": lambda c: (
        c.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1).pending(J2, group=red),
        complete(c.keys, J1, ONE),
    ),
}


@pytest.mark.parametrize("name", FLAT)
def test_flat_jobs_push_one_wakeup_with_their_count(case: Case, name: str) -> None:
    build, wakeups = FLAT[name]
    seed, call = build(case)
    case.given(seed)
    case.body.run(call)
    assert case.queued_wakeups() == (wakeups,)


@pytest.mark.parametrize("name", FLAT)
def test_no_wakeup_if_one_is_queued(case: Case, name: str) -> None:
    seed, call = FLAT[name][0](case)
    case.given(seed.queued_wakeups(1))
    case.body.run(call)
    assert case.queued_wakeups() == (1,)


@pytest.mark.parametrize("name", NO_WAKEUP)
def test_no_wakeup_without_newly_servable_jobs(case: Case, name: str) -> None:
    seed, call = NO_WAKEUP[name](case)
    case.given(seed)
    case.body.run(call)
    assert case.queued_wakeups() == ()


def test_base_protocol_enqueue_writes_only_row_and_pending(case: Case) -> None:
    case.assert_reply(without_extensions(enqueue(case.keys, J1, b"x"), case.keys), 1)
    fields = {b"state": b"pending", b"attempts": b"0", b"payload": b"x"}
    state = case.body.dump()
    assert set(state) == {case.keys.job(J1), case.keys.pending}
    assert state[case.keys.job(J1)].value == fields
    assert state[case.keys.pending].value == {J1.encode(): 0}
    case.assert_reply(without_extensions(enqueue(case.keys, J1, b"y"), case.keys), 0)
    assert case.body.dump() == state


def test_base_protocol_schedule_pushes_no_wakeup(case: Case) -> None:
    case.assert_reply(without_extensions(enqueue_in(case.keys, J1, b"x", delay_ms=HOUR), case.keys), 1)
    case.assert_state(case.seed().scheduled(J1, due=1, payload=b"x"))


def test_one_wakeup_per_entering_lane_plus_remainder(case: Case) -> None:
    """Six jobs (three and one in two new lanes, two in the flat set) produce three wake-ups."""
    jobs = [NewJob(make_job_id(number), b"", lane="a") for number in (1, 2, 3)]
    jobs += [NewJob(make_job_id(4), b"", lane="b"), NewJob(make_job_id(5), b""), NewJob(make_job_id(6), b"")]
    case.body.run(enqueue_many(case.keys, jobs))
    assert case.queued_wakeups() == (4, 1, 1)
    case.body.flush()
    case.given(case.seed().queued_wakeups(2))
    case.body.run(enqueue_many(case.keys, jobs))
    assert case.queued_wakeups() == (1, 1, 2)


def test_remainder_wakeup_absorbs_list_overflow(case: Case) -> None:
    jobs = [NewJob(make_job_id(number), b"", lane=f"l{number}") for number in range(1, 101)]
    case.body.run(enqueue_many(case.keys, jobs))
    assert len(case.queued_wakeups()) == 64
    assert sum(case.queued_wakeups()) == 100


@pytest.mark.slow
def test_remainder_wakeup_is_capped_at_1000(case: Case) -> None:
    lane = case.seed()
    for number in range(1, 1502):
        lane.pending(make_job_id(number), group=red)
    case.given(lane.copy().paused_lanes(RED))
    case.body.run(gresume(case.keys, RED))
    assert case.queued_wakeups() == (1000, 1)
    seed = case.seed().pending(make_job_id(1))
    jobs = [NewJob(make_job_id(number), b"") for number in range(2, 1002)]
    case.given(seed)
    case.body.run(enqueue_many(case.keys, jobs))
    assert case.queued_wakeups() == (1000,)


def test_lane_limit_bounds_wakeups(case: Case) -> None:
    seed = case.seed().limit(RED, 3).in_flight(RED, 1)
    case.given(seed)
    case.body.run(enqueue_many(case.keys, [NewJob(make_job_id(number), b"", lane=RED) for number in range(1, 10)]))
    assert sum(case.queued_wakeups()) == 2


def test_earliest_scheduled_job_wakes_one_worker(case: Case) -> None:
    case.assert_step(
        enqueue_in(case.keys, J1, b"p", delay_ms=5 * HOUR),
        Scheduled(J1),
        case.seed().scheduled(J1, due=5).queued_wakeups(1),
    )
    case.body.delete([case.keys.wake])
    case.body.run(enqueue_in(case.keys, J2, b"p", delay_ms=6 * HOUR))
    assert case.queued_wakeups() == (), "another job is due earlier"
    case.body.run(enqueue_at(case.keys, J3, b"p", at_ms=case.body.at_ms(4)))
    assert case.queued_wakeups() == (1,)
    case.body.run(enqueue_at(case.keys, J4, b"p", at_ms=case.body.at_ms(3)))
    assert case.queued_wakeups() == (1,), "a wake-up is already queued"


# --- queue concurrency limit ------------------------------------------------------------------------------------------


def test_freed_slot_and_ready_job_count_once(case: Case) -> None:
    """A release frees a slot and makes a job ready, but that is work for only one worker."""
    case.given(at_limit(case, waiting=0))
    case.body.run(release(case.keys, J1, ONE))
    assert case.queued_wakeups() == (1,)
    expired = at_limit(case, expires=-1).active(J1, 3, expires=-1).active(J2, 3, expires=-1)
    case.given(expired)
    case.body.run(reap(case.keys, max_attempts=3))
    assert sum(case.queued_wakeups()) == 3, "two dead jobs and one requeued job free three slots"


def at_limit(case: Case, *, waiting: int = 9, concurrency: int = 3, active: int = 3, expires: int = 1) -> Seed:
    seed = case.seed().concurrency(concurrency)
    for number in range(1, active + 1):
        seed.active(make_job_id(number), 1, expires=expires)
    for number in range(101, 101 + waiting):
        seed.pending(make_job_id(number), group=red)
    return seed


LEASE_ENDING_CALLS: dict[str, Callable[[Case], Call[object]]] = {
    "complete": lambda c: complete(c.keys, J1, ONE),
    "complete_many": lambda c: complete_many(c.keys, [Completion(J1, ONE)]),
    "retry": lambda c: retry(c.keys, J1, ONE, delay_ms=HOUR, max_attempts=3, error="e"),
    "final retry": lambda c: retry(c.keys, J1, ONE, delay_ms=HOUR, max_attempts=1, error="e"),
    "delay": lambda c: delay(c.keys, J1, ONE, delay_ms=HOUR),
    "release": lambda c: release(c.keys, J1, ONE),
    "remove": lambda c: remove(c.keys, J1),
}


def before_ending(case: Case, name: str, **options: int) -> Seed:
    """Under a limit, only a job whose lease has expired can be removed."""
    return at_limit(case, expires=-1 if name == "remove" else 1, **options)


@pytest.mark.parametrize("name", LEASE_ENDING_CALLS)
def test_lease_ending_at_limit_wakes_one_worker(case: Case, name: str) -> None:
    case.given(before_ending(case, name))
    case.body.run(LEASE_ENDING_CALLS[name](case))
    assert case.queued_wakeups() == (1,)


@pytest.mark.parametrize("name", [name for name in LEASE_ENDING_CALLS if name != "release"])
def test_lease_ending_below_limit_wakes_one_worker(case: Case, name: str) -> None:
    """Workers woken for earlier slots may not have the capacity to fill this one."""
    case.given(before_ending(case, name, concurrency=40))
    case.body.run(LEASE_ENDING_CALLS[name](case))
    assert case.queued_wakeups() == (1,)


@pytest.mark.parametrize("name", [name for name in LEASE_ENDING_CALLS if name != "release"])
def test_lease_ending_skips_unnecessary_wakeups(case: Case, name: str) -> None:
    for seed in (
        before_ending(case, name, waiting=0),
        before_ending(case, name, concurrency=1),
        before_ending(case, name).delete_key(case.keys.meta),
    ):
        case.given(seed)
        case.body.run(LEASE_ENDING_CALLS[name](case))
        assert case.queued_wakeups() == ()
    case.given(before_ending(case, name).queued_wakeups(2))
    case.body.run(LEASE_ENDING_CALLS[name](case))
    assert case.queued_wakeups() == (2,)


def test_batch_wakes_for_each_freed_slot(case: Case) -> None:
    items = [Completion(make_job_id(number), ONE) for number in (1, 2, 3)]
    case.given(at_limit(case))
    case.body.run(complete_many(case.keys, items))
    assert case.queued_wakeups() == (3,)
    case.given(at_limit(case, active=4))
    case.body.run(complete_many(case.keys, items))
    assert case.queued_wakeups() == (2,), "the queue was one job over its limit"


def test_reap_wakes_for_each_freed_slot(case: Case) -> None:
    case.given(at_limit(case, waiting=0, expires=-1))
    case.body.run(reap(case.keys))
    assert sum(case.queued_wakeups()) == 3
    case.given(at_limit(case, waiting=5, expires=-1))
    case.body.run(reap(case.keys, max_attempts=1))
    assert sum(case.queued_wakeups()) == 3


def test_lane_on_ring_wakes_for_additional_servable_jobs(case: Case) -> None:
    def on_the_ring() -> Seed:
        seed = case.seed().limit(RED, 3)
        for number in range(101, 106):
            seed.pending(make_job_id(number), group=red)
        return seed.active(J1, 1, expires=1, group=red).in_flight(RED, 1)

    case.given(on_the_ring())
    case.body.run(glimit(case.keys, RED, 4))
    assert case.queued_wakeups() == (1,), "free slots went from two to three"
    case.given(on_the_ring())
    case.body.run(glimit(case.keys, RED, None))
    assert case.queued_wakeups() == (3,), "servable jobs went from two to five"
    case.given(on_the_ring())
    case.body.run(complete(case.keys, J1, ONE))
    assert case.queued_wakeups() == (1,)
    case.given(on_the_ring())
    case.body.run(genqueue(case.keys, J2, b"x", lane=RED))
    assert case.queued_wakeups() == (), "the limit prevents serving the new job"
