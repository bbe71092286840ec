"""`take`: how long an idle worker may park, and which one (the timekeeper) wakes up for the next deadline."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Taken
from echomq.protocol.claim.calls import take, wake
from echomq.protocol.enqueue.calls import enqueue, enqueue_in
from tests.contract.claim.helpers import mark_leased, run_take
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, NEVER, Seed

MINUTE = 60_000
red = RED.encode()


def take_one(case: Case, **options: object) -> Taken:
    """Take one job and return the verdict with exact millisecond values."""
    verdict = case.body.run_exact(take(case.keys, lease_ms=HOUR, size=1, **options))  # type: ignore[arg-type]  # forwarded as is
    assert isinstance(verdict, Taken)
    return verdict


def due_in(case: Case, job: object, span_ms: int) -> None:
    """Schedule a job less than 30 minutes ahead, which states round to hour 0."""
    case.body.run(enqueue_in(case.keys, job, b"p", delay_ms=span_ms))  # type: ignore[arg-type]  # a job id
    case.body.delete([case.keys.wake])


def test_parks_for_full_duration_without_deadlines(case: Case) -> None:
    for park_ms in (1, 1000, HOUR):
        verdict = take_one(case, park_ms=park_ms, timekeeper="me")
        assert (verdict.due, verdict.wait_ms) == (False, park_ms)
    case.assert_state(case.seed())
    assert take_one(case).wait_ms == 1000


@pytest.mark.parametrize("kind", ["scheduled", "lapsed"])
def test_past_deadline_reports_due(case: Case, kind: str) -> None:
    seed = case.seed().scheduled(J1, due=-1) if kind == "scheduled" else case.seed().active(J1, 1, expires=-1)
    case.given(seed)
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert (verdict.jobs, verdict.due, verdict.wait_ms) == ((), True, 0)
    case.assert_state(seed)


@pytest.mark.parametrize("kind", ["scheduled", "lease"])
def test_deadline_beyond_park_duration_is_not_watched(case: Case, kind: str) -> None:
    seed = case.seed().scheduled(J1, due=2) if kind == "scheduled" else case.seed().active(J1, 1, expires=2)
    case.given(seed)
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert (verdict.due, verdict.wait_ms) == (False, HOUR)
    case.assert_state(seed)


def test_first_named_caller_becomes_timekeeper(case: Case) -> None:
    due_in(case, J1, 10 * MINUTE)
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert not verdict.due
    assert 9 * MINUTE < verdict.wait_ms <= 10 * MINUTE
    case.assert_state(case.seed().scheduled(J1, due=0).watched("me", until=0))


def test_watch_expires_after_deadline(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert HOUR - MINUTE < verdict.wait_ms <= HOUR
    case.assert_state(seed.copy().watched("me", until=1))
    case.body.advance(2)
    assert case.keys.watch not in case.body.dump()


def test_waits_for_earlier_of_due_time_and_lease_expiry(case: Case) -> None:
    case.given(case.seed().active(J2, 1, expires=1))
    due_in(case, J1, 5 * MINUTE)
    assert 4 * MINUTE < take_one(case, park_ms=HOUR, timekeeper="me").wait_ms <= 5 * MINUTE


def test_other_workers_park_for_full_duration(case: Case) -> None:
    due_in(case, J1, 10 * MINUTE)
    take_one(case, park_ms=HOUR, timekeeper="me")
    before = case.body.dump()
    verdict = take_one(case, park_ms=HOUR, timekeeper="you")
    assert (verdict.due, verdict.wait_ms) == (False, HOUR)
    assert case.body.dump() == before


def test_timekeeper_keeps_its_watch(case: Case) -> None:
    due_in(case, J1, 10 * MINUTE)
    take_one(case, park_ms=HOUR, timekeeper="me")
    assert take_one(case, park_ms=HOUR, timekeeper="me").wait_ms <= 10 * MINUTE
    case.assert_state(case.seed().scheduled(J1, due=0).watched("me", until=0))


def test_released_watch_is_taken_over(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    take_one(case, park_ms=HOUR, timekeeper="me")
    case.body.run(wake(case.keys, wakeups=1, timekeeper="me"))
    case.assert_state(seed.copy().queued_wakeups(1))
    assert take_one(case, park_ms=HOUR, timekeeper="you").wait_ms <= HOUR
    case.assert_state(seed.copy().watched("you", until=1))


def test_expired_watch_is_taken_over(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=3)
    case.given(seed.copy().watched("me", until=1))
    case.body.advance(2)
    take_one(case, park_ms=HOUR, timekeeper="you")
    case.assert_state(seed.copy().watched("you", until=3, ttl=1))


def test_watch_with_past_deadline_is_taken_over(case: Case) -> None:
    """The key outlives its deadline by a second, but its owner is no longer waiting."""
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed.copy().watched("me", until=-1, ttl=1))
    take_one(case, park_ms=HOUR, timekeeper="you")
    case.assert_state(seed.copy().watched("you", until=1))


def test_earlier_deadline_replaces_watch(case: Case) -> None:
    due_in(case, J1, 20 * MINUTE)
    assert take_one(case, park_ms=HOUR, timekeeper="me").wait_ms > 19 * MINUTE
    due_in(case, J2, 5 * MINUTE)
    assert take_one(case, park_ms=HOUR, timekeeper="you").wait_ms <= 5 * MINUTE
    case.assert_state(case.seed().scheduled(J1, due=0).scheduled(J2, due=0).watched("you", until=0))


def test_anonymous_caller_waits_for_deadline_without_watching(case: Case) -> None:
    due_in(case, J1, 10 * MINUTE)
    before = case.body.dump()
    assert 9 * MINUTE < take_one(case, park_ms=HOUR).wait_ms <= 10 * MINUTE
    assert case.body.dump() == before


def test_no_parking_after_full_batch_or_with_more_work(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).scheduled(J3, due=-1)
    case.given(seed)
    verdict = run_take(case, 1, timekeeper="me", park_ms=HOUR)
    assert (verdict.due, verdict.wait_ms) == (False, 0)
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))
    case.given(case.seed().scheduled(J3, due=-1).ring(*[f"s{number}" for number in range(150)]))
    verdict = run_take(case, 1, timekeeper="me", park_ms=HOUR)
    assert (verdict.more, verdict.due, verdict.wait_ms) == (True, False, 0)


def test_parks_after_short_batch(case: Case) -> None:
    seed = case.seed().pending(J1, group=red)
    case.given(seed)
    verdict = case.body.run_exact(take(case.keys, lease_ms=MINUTE, size=2, timekeeper="me", park_ms=HOUR))
    assert isinstance(verdict, Taken)
    assert len(verdict.jobs) == 1
    assert 0 < verdict.wait_ms <= MINUTE, "the new lease is the next deadline"


def test_parks_at_concurrency_limit(case: Case) -> None:
    seed = case.seed().concurrency(1).active(J1, 1, expires=1).pending(J2)
    case.given(seed)
    verdict = take_one(case, timekeeper="me", park_ms=HOUR)
    assert (verdict.full, verdict.due) == (True, False)
    assert HOUR - MINUTE < verdict.wait_ms <= HOUR
    case.assert_state(seed.copy().watched("me", until=1))
    case.body.advance(1)
    assert take_one(case, timekeeper="me", park_ms=HOUR).due


@pytest.mark.parametrize("garbage", [b"", b"me", b"me soon", b"me 1.5", b" 5"])
def test_malformed_watch_is_taken_over(case: Case, garbage: bytes) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed.copy().string(case.keys.watch, garbage))
    assert take_one(case, timekeeper="you", park_ms=HOUR).wait_ms <= HOUR
    case.assert_state(seed.copy().watched("you", until=1))


@pytest.mark.parametrize("timekeeper", ["", "a b", "x" * 65, "a\n", "é" * 40], ids=repr)
def test_rejects_invalid_timekeeper_name(case: Case, timekeeper: str) -> None:
    with pytest.raises(ValidationError):
        take(case.keys, lease_ms=HOUR, size=1, timekeeper=timekeeper)


@pytest.mark.parametrize("park_ms", [0, HOUR + 1])
def test_rejects_park_duration_out_of_range(case: Case, park_ms: int) -> None:
    with pytest.raises(ValidationError):
        take(case.keys, lease_ms=HOUR, size=1, park_ms=park_ms)


def test_reports_due_for_expired_ghost_that_take_overwrites(case: Case) -> None:
    """The id was reused while its ghost was in `active`. This costs one unnecessary reap."""
    case.given(case.seed().active(J1, 1, expires=-1))
    case.body.delete([case.keys.job(J1)])
    case.body.run(enqueue(case.keys, J1, b"again"))
    verdict = case.body.run(take(case.keys, lease_ms=HOUR, size=2))
    assert isinstance(verdict, Taken)
    assert ([item.job_id for item in verdict.jobs], verdict.due) == ([J1], True)


# --- schedules and repeatable jobs ------------------------------------------------------------------------------------


def add_recurring(seed: Seed, kind: str, due: int) -> Seed:
    if kind == "schedule":
        return seed.schedule("s", due=due, paused=b"1") if due is NEVER else seed.schedule("s", due=due)
    return seed.repeat("s", due=due) if due is not NEVER else seed.member(seed.keys.repeat, b"s", due)


@pytest.mark.parametrize("kind", ["schedule", "repeatable"])
def test_next_run_is_watched(case: Case, kind: str) -> None:
    seed = add_recurring(case.seed(), kind, 1)
    case.given(seed)
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert not verdict.due
    assert HOUR - MINUTE < verdict.wait_ms <= HOUR
    case.assert_state(seed.copy().watched("me", until=1))
    due_in(case, J1, 10 * MINUTE)
    assert take_one(case, park_ms=HOUR, timekeeper="me").wait_ms <= 10 * MINUTE


@pytest.mark.parametrize("kind", ["schedule", "repeatable"])
def test_current_run_reports_due(case: Case, kind: str) -> None:
    seed = add_recurring(case.seed(), kind, 0).active(J1, 1, expires=1)
    case.given(seed)
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert (verdict.due, verdict.wait_ms) == (True, 0)
    case.assert_state(seed)


@pytest.mark.parametrize("kind", ["schedule", "repeatable"])
@pytest.mark.parametrize("due", [-1, NEVER])
def test_long_overdue_or_paused_schedule_does_not_prevent_parking(case: Case, kind: str, due: int) -> None:
    case.given(add_recurring(case.seed(), kind, due))
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert (verdict.due, verdict.wait_ms) == (False, HOUR)
    case.given(add_recurring(case.seed(), kind, due).schedule("t", due=1))
    verdict = take_one(case, park_ms=HOUR, timekeeper="me")
    assert (verdict.due, verdict.wait_ms <= HOUR) == (False, True)
    assert case.keys.watch in case.body.dump()


@pytest.mark.parametrize("name", ["schedules", "repeat"])
def test_corrupt_schedule_index_fails_the_call(case: Case, name: str) -> None:
    key = getattr(case.keys, name)
    case.given(case.seed().string(key, b"foreign data").pending(J2))
    case.assert_names_corrupt_key(take(case.keys, lease_ms=HOUR, size=2), key)
