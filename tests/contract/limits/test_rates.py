"""Rate limits of queues and lanes in the claim transitions."""

from collections.abc import Callable

import pytest

from echomq.protocol import Claimed, NewJob, Taken
from echomq.protocol.ack.calls import complete, release
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gbclaim, gclaim, gwclaim, take, wake
from echomq.protocol.enqueue.calls import enqueue_many, genqueue
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gdrain, gpause, gresume
from echomq.protocol.limits.calls import pause_for, reserve_start, set_lane_limits, set_limits
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.maintenance.calls import sweep_expired
from echomq.protocol.queues.calls import pause, resume
from echomq.protocol.records import Token
from tests.contract.claim.helpers import mark_leased, run_take, take_jobs
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J5, J6, RED
from tests.support.state import HOUR, Entry, Seed, make_job_id

HOURLY = RateLimit(1, HOUR)
PAIR = RateLimit(1, HOUR, burst=2)

FLAT_CLAIMS: dict[str, Callable[[QueueKeys], Call[object]]] = {
    "claim": lambda keys: claim(keys, lease_ms=9 * HOUR),
    "take": lambda keys: take(keys, lease_ms=9 * HOUR, size=5),
}
LANE_CLAIMS: dict[str, Callable[[QueueKeys], Call[object]]] = {
    "gclaim": lambda keys: gclaim(keys, lease_ms=9 * HOUR),
    "gwclaim": lambda keys: gwclaim(keys, lease_ms=9 * HOUR),
    "gbclaim": lambda keys: gbclaim(keys, lease_ms=9 * HOUR),
    "take": FLAT_CLAIMS["take"],
}
ALL_CLAIMS = [
    *(pytest.param(build, None, None, id=f"{name}-flat") for name, build in FLAT_CLAIMS.items()),
    *(pytest.param(build, RED, None, id=f"{name}-queue") for name, build in LANE_CLAIMS.items()),
    *(pytest.param(build, RED, RED, id=f"{name}-lane") for name, build in LANE_CLAIMS.items()),
]


def backlog(case: Case, lane: str | None = RED, count: int = 4) -> Seed:
    seed = case.seed()
    for number in range(1, count + 1):
        seed.pending(make_job_id(number), None, **({} if lane is None else {"group": lane.encode()}))
    return seed


def limited(case: Case, rate: RateLimit = HOURLY, count: int = 4) -> Seed:
    """RED has a backlog, and every lane has a rate limit."""
    return backlog(case, RED, count).fields(case.keys.group_defaults, rate=rate.encode())


def active_after_claims(case: Case, build: Callable[[QueueKeys], Call[object]]) -> int:
    for _ in range(4):
        case.body.run(build(case.keys))
    entry = case.body.dump().get(case.keys.active)
    return 0 if entry is None else len(entry.value)


@pytest.mark.parametrize(("build", "lane", "limited_lane"), ALL_CLAIMS)
def test_every_claim_honors_rate_and_burst(
    case: Case, build: Callable[[QueueKeys], Call[object]], lane: str | None, limited_lane: str | None
) -> None:
    case.given(backlog(case, lane, 9).weight(RED, 9))
    case.body.run(set_limits(case.keys, lane_rate=PAIR) if limited_lane else set_limits(case.keys, rate=PAIR))
    assert active_after_claims(case, build) == 2
    case.body.advance(1)
    assert active_after_claims(case, build) == 3
    case.body.advance(5)  # Idle time earns no more than the burst.
    assert active_after_claims(case, build) == 5


@pytest.mark.parametrize(("build", "lane", "limited_lane"), ALL_CLAIMS)
def test_every_claim_honors_timed_pause(
    case: Case, build: Callable[[QueueKeys], Call[object]], lane: str | None, limited_lane: str | None
) -> None:
    case.given(backlog(case, lane))
    case.body.run(pause_for(case.keys, duration_ms=2 * HOUR, lane=limited_lane))
    case.body.advance(1)
    assert active_after_claims(case, build) == 0
    case.body.advance(1)
    assert active_after_claims(case, build) == 4


@pytest.mark.parametrize(("lane", "is_lane_rate"), [(None, False), (RED, False), (RED, True)])
class TestPermitsOfUnstartedJobs:
    @pytest.fixture
    def held(self, case: Case, lane: str | None, is_lane_rate: bool) -> Claimed:
        """A job that has taken the only permit."""
        case.given(backlog(case, lane))
        case.body.run(set_limits(case.keys, lane_rate=HOURLY) if is_lane_rate else set_limits(case.keys, rate=HOURLY))
        taken = case.body.run(take(case.keys, lease_ms=9 * HOUR, size=5))
        assert isinstance(taken, Taken)
        return taken.jobs[0]

    def test_release_returns_the_permit_once(self, case: Case, held: Claimed) -> None:
        call = release(case.keys, held.job_id, held.token, unstarted=True, held_ms=0)
        case.body.run(call)
        assert take_jobs(case, 5) == [J1]
        case.body.run(call)
        assert take_jobs(case, 5) == []

    def test_started_job_keeps_its_permit(self, case: Case, held: Claimed) -> None:
        case.body.run(release(case.keys, held.job_id, held.token, held_ms=0))
        assert take_jobs(case, 5) == []

    def test_permit_that_has_been_replaced_is_not_returned(self, case: Case, held: Claimed) -> None:
        case.body.advance(1)
        assert take_jobs(case, 5) == [J2]
        case.body.run(release(case.keys, held.job_id, held.token, unstarted=True, held_ms=HOUR))
        assert take_jobs(case, 5) == []

    def test_late_start_postpones_the_next_claim(self, case: Case, held: Claimed) -> None:
        case.body.advance(1)
        assert case.body.run(reserve_start(case.keys, held.job_id, held.token, held_ms=HOUR)) == 0
        assert take_jobs(case, 5) == []
        case.body.advance(1)
        assert take_jobs(case, 5) == [J2]

    def test_late_start_waits_if_another_job_has_the_permit(self, case: Case, held: Claimed) -> None:
        case.body.advance(1)
        assert take_jobs(case, 5) == [J2]
        assert case.body.run(reserve_start(case.keys, held.job_id, Token(9), held_ms=HOUR)) == 0
        assert HOUR / 2 < (case.body.run(reserve_start(case.keys, held.job_id, held.token, held_ms=HOUR)) or 0) <= HOUR
        case.body.advance(1)
        assert take_jobs(case, 5) == []
        case.body.advance(1)
        assert take_jobs(case, 5) == [J3]


def test_late_start_reports_whether_any_rate_limit_exists(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    call = reserve_start(case.keys, J1, Token(1), held_ms=HOUR)
    case.body.run(set_limits(case.keys, lane_concurrency=5))
    assert case.body.run(call) is None
    case.body.run(set_lane_limits(case.keys, RED, rate=HOURLY))
    assert case.body.run(call) == 0


def test_limited_lane_leaves_ring_and_its_jobs_are_untouched(case: Case) -> None:
    seed = limited(case)
    case.given(seed)
    taken = run_take(case, 5)
    assert (len(taken.jobs), taken.more, taken.full) == (1, False, False)
    case.assert_state(mark_leased(seed, taken.jobs).throttled(RED, until=1).bucket(HOURLY, full_at=1, group=RED))


def test_limited_lane_does_not_delay_other_lanes_or_the_flat_set(case: Case) -> None:
    other, flat = make_job_id(900), make_job_id(901)
    case.given(limited(case, count=200))
    assert take_jobs(case, 5) == [J1]
    case.body.run(enqueue_many(case.keys, [NewJob(other, b"", lane=BLUE), NewJob(flat, b"")]))
    assert sorted(take_jobs(case, 5)) == [other, flat]


def test_returning_lane_joins_the_tail_of_the_ring(case: Case) -> None:
    case.given(backlog(case).pending(J5, group=BLUE.encode()).pending(J6, group=BLUE.encode()).throttled(RED, until=-1))
    assert take_jobs(case, 3) == [J5, J1, J6]


def test_lanes_return_in_bounded_batches(case: Case) -> None:
    seed = case.seed()
    for number in range(150):
        seed.pending(make_job_id(number), group=b"t%03d" % number).throttled(f"t{number:03d}", until=-1)
    case.given(seed)
    first = run_take(case, 1000)
    assert (len(first.jobs), first.due) == (100, True)
    assert len(take_jobs(case, 1000)) == 50


def test_job_needs_a_permit_from_both_its_lane_and_the_queue(case: Case) -> None:
    seed = limited(case).pending(J5, group=BLUE.encode()).pending(J6)
    case.given(seed.fields(case.keys.meta, rate=PAIR.encode()))
    assert take_jobs(case, 5) == [J1, J5]
    assert run_take(case, 5).full


@pytest.mark.parametrize("lane", [None, RED])
def test_jobs_keep_priority_and_place_under_a_rate_limit(case: Case, lane: str | None) -> None:
    jobs = [NewJob(make_job_id(number), b"", lane=lane, priority=number % 4) for number in range(12)]
    case.given(case.seed())
    case.body.run(enqueue_many(case.keys, jobs))
    case.body.run(set_limits(case.keys, lane_rate=HOURLY) if lane else set_limits(case.keys, rate=HOURLY))
    (returned,) = run_take(case, 5).jobs
    case.body.run(pause_for(case.keys, duration_ms=HOUR, lane=lane))
    case.body.run(release(case.keys, returned.job_id, returned.token))
    order = []
    for _ in jobs:
        assert take_jobs(case, 5) == []
        case.body.advance(1)
        (claimed,) = run_take(case, 5).jobs
        order.append(claimed.job_id)
        case.body.run(complete(case.keys, claimed.job_id, claimed.token))
    assert order == [job.job_id for job in sorted(jobs, key=lambda job: -job.priority)]


@pytest.mark.parametrize("lane", [None, RED])
@pytest.mark.parametrize(("due", "expected"), [(30, 2), (1, 1)])
def test_worker_waits_for_the_earliest_reason_to_wake(case: Case, lane: str | None, due: int, expected: int) -> None:
    """The wait is at most an hour, so the deadlines are first brought within reach."""
    rate = RateLimit(1, 2 * HOUR)
    case.given(backlog(case, lane).scheduled(J6, due=due))
    case.body.run(set_limits(case.keys, lane_rate=rate) if lane else set_limits(case.keys, rate=rate))
    case.body.run(take(case.keys, lease_ms=9 * HOUR, size=1))
    case.body.advance(expected - 1)
    assert not run_take(case, 1, timekeeper="w", park_ms=HOUR).jobs
    assert case.body.dump()[case.keys.watch].value == b"w %d" % expected


@pytest.mark.parametrize("lane", [None, RED])
def test_worker_that_will_not_park_wakes_another_to_watch(case: Case, lane: str | None) -> None:
    for park_ms, wakeups in ((HOUR, (1,)), (1000, ())):
        case.given(backlog(case, lane))
        case.body.run(set_limits(case.keys, lane_rate=HOURLY) if lane else set_limits(case.keys, rate=HOURLY))
        assert take_jobs(case, 1, park_ms=park_ms) == [J1]
        assert case.queued_wakeups() == wakeups


@pytest.mark.parametrize("wakeups", [b"", b"1"])
def test_take_that_reopens_a_lane_wakes_a_worker_for_the_job_that_it_leaves(case: Case, wakeups: bytes) -> None:
    case.given(backlog(case, count=1).throttled(RED, until=-1).pending(J6))
    assert run_take(case, 1, wakeups=wakeups).more
    assert case.queued_wakeups() == (1,)


def test_empty_queue_does_not_wake_for_its_next_permit(case: Case) -> None:
    case.given(backlog(case, None, 1).fields(case.keys.meta, rate=HOURLY.encode()))
    case.body.run(take(case.keys, lease_ms=9 * HOUR, size=5, timekeeper="w", park_ms=HOUR))
    assert case.keys.watch not in case.body.dump()


def test_due_lane_does_not_make_workers_spin_while_the_queue_is_full(case: Case) -> None:
    case.given(backlog(case).throttled(RED, until=-1).active(J6, 1, expires=9).concurrency(1))
    taken = run_take(case, 1, park_ms=HOUR)
    assert (taken.full, taken.due, taken.wait_ms) == (True, False, 1)
    case.body.run(complete(case.keys, J6, Token(1)))
    assert case.queued_wakeups() == (1,)


def test_only_the_first_job_in_a_limited_lane_wakes_a_worker(case: Case) -> None:
    case.given(limited(case, count=0).bucket(HOURLY, full_at=1, group=RED))
    case.body.run(genqueue(case.keys, J1, b"", lane=RED))
    assert case.queued_wakeups() == (1,)
    assert not take_jobs(case, 1)
    case.body.run(genqueue(case.keys, J2, b"", lane=RED))
    assert case.queued_wakeups() == ()


def test_watcher_role_is_passed_on_for_a_throttled_lane(case: Case) -> None:
    case.given(backlog(case).throttled(RED, until=1).watched("w", until=1))
    assert case.body.run(wake(case.keys, wakeups=1, timekeeper="w"))


def test_busy_worker_passes_on_the_wakeup_for_a_throttled_lane(case: Case) -> None:
    case.given(backlog(case).throttled(RED, until=1))
    assert case.body.run(wake(case.keys, wakeups=5))
    assert case.queued_wakeups() == (1,)


def test_resuming_the_queue_wakes_a_worker_for_a_throttled_lane(case: Case) -> None:
    case.given(backlog(case).throttled(RED, until=1))
    case.body.run(pause(case.keys))
    case.body.run(resume(case.keys))
    assert case.queued_wakeups() == (1,)


def test_idle_lanes_leave_no_state(case: Case) -> None:
    case.given(limited(case))
    case.body.run(pause_for(case.keys, duration_ms=HOUR, lane=BLUE))
    (claimed,) = run_take(case, 5).jobs
    case.body.run(complete(case.keys, claimed.job_id, claimed.token))
    case.body.run(gdrain(case.keys, RED))
    assert case.body.run(sweep_expired(case.keys)) == 0
    case.body.advance(2)
    assert case.body.run(sweep_expired(case.keys)) == 3
    assert case.body.dump().keys() == {case.keys.group_defaults, case.keys.group_limit, case.keys.metrics_completed}


def test_pausing_and_resuming_a_lane_keeps_its_limit(case: Case) -> None:
    case.given(limited(case))
    take_jobs(case, 5)
    case.body.run(gpause(case.keys, RED))
    assert case.keys.throttled not in case.body.dump()
    case.body.run(gresume(case.keys, RED))
    assert take_jobs(case, 5) == []
    case.body.advance(1)
    assert take_jobs(case, 5) == [J2]


def test_lane_that_a_base_client_put_on_the_ring_is_not_served(case: Case) -> None:
    seed = limited(case).throttled(RED, until=1).bucket(HOURLY, full_at=1, group=RED)
    case.given(seed.copy().ring(RED))
    assert take_jobs(case, 5) == []
    case.assert_state(seed)


def test_only_a_changed_rate_adds_a_permit(case: Case) -> None:
    case.given(limited(case))
    assert take_jobs(case, 5) == [J1]
    case.body.run(set_lane_limits(case.keys, RED, rate=HOURLY))
    assert take_jobs(case, 5) == []
    case.body.run(set_lane_limits(case.keys, RED, rate=PAIR))
    assert take_jobs(case, 5) == [J2]


@pytest.mark.parametrize("lane", [None, RED])
def test_alternating_rates_do_not_refill_the_bucket(case: Case, lane: str | None) -> None:
    """Old and new workers store their declarations in turn during a rolling deployment."""
    case.given(backlog(case, lane, 30))
    old, new, started = RateLimit(7, HOUR, burst=6), RateLimit(1, 2 * HOUR, burst=5), []
    for rate, size in ((old, 2), (new, 30), (old, 30), (new, 30), (old, 30)):
        case.body.run(set_limits(case.keys, rate=rate) if lane is None else set_lane_limits(case.keys, lane, rate=rate))
        started.append(len(take_jobs(case, size)))
    assert started == [2, 3, 1, 1, 1]


def test_fractional_intervals_do_not_drift(case: Case) -> None:
    """An hour is not a multiple of 7 ms."""
    case.given(backlog(case, None, 30).fields(case.keys.meta, rate=RateLimit(7, HOUR, burst=7).encode()))
    for _ in range(3):
        assert len(take_jobs(case, 30)) == 7
        case.body.advance(1)


@pytest.mark.parametrize("rate", [b"", b"1", b"0 1 1", b"1 1 1 1", b"01 1 1", b"1  1", b"1 -1 1", b"9" * 40 + b" 1 1"])
def test_invalid_stored_rate_fails_the_claim(case: Case, rate: bytes) -> None:
    case.given(backlog(case, None).fields(case.keys.meta, rate=rate))
    for build in FLAT_CLAIMS.values():
        case.assert_names_corrupt_key(build(case.keys), case.keys.meta)


@pytest.mark.parametrize("bucket", [b"", b"1 3600000 1 x 5", b"1 3600000 1 0 " + b"9" * 20])
def test_malformed_bucket_is_replaced(case: Case, bucket: bytes) -> None:
    key, seed = case.keys.lane_bucket(RED), limited(case)
    case.given(seed.string(key, bucket))
    assert take_jobs(case, 5) == [J1]
    assert take_jobs(case, 5) == []


@pytest.mark.parametrize("suffix", ["throttled", "gdefaults", "grate", "gpauses", f"bucket:{RED}"])
def test_limit_key_of_the_wrong_type_does_not_switch_the_limits_off(case: Case, suffix: str) -> None:
    key, seed = case.keys.base + suffix.encode(), limited(case)
    case.given(seed)
    case.body.delete([key])
    case.body.load({key: Entry("list", (b"foreign",))})
    case.assert_names_corrupt_key(take(case.keys, lease_ms=HOUR, size=5), key)
