"""Marking a final attempt as started, and its effect on `reap`.

When a lease expiry leaves a job one attempt, `reap` sets the `lapsed` marker. Until the worker clears it, further
expiries are not counted, so a job is not dead-lettered because a different job crashed the worker.
"""

import pytest

from echomq.protocol import Gone, Reaped, Stale, Token, Updated
from echomq.protocol.attempt.calls import mark_started
from echomq.protocol.maintenance.calls import greap_group, reap
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, PARENT, RED
from tests.support.state import Seed


def expiry_error(attempt: int) -> bytes:
    return b"lease lapsed on attempt %d, and no attempt is left" % attempt


def test_clears_only_the_marker(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1, unspent=0)
    case.given(case.seed().active(J1, 3, expires=1, unspent=0, lapsed=2))
    case.assert_step(mark_started(case.keys, J1, Token(3)), Updated(J1), seed)
    case.assert_no_change(mark_started(case.keys, J1, Token(3)), Updated(J1))


def test_requires_current_lease(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1, lapsed=2).pending(J2, 3, lapsed=2).fields(case.keys.job(J3), lock=b"1")
    case.given(seed)
    case.assert_no_change(mark_started(case.keys, J1, Token(2)), Stale(J1))
    case.assert_no_change(mark_started(case.keys, J2, Token(3)), Stale(J2))
    case.assert_no_change(mark_started(case.keys, J3, Token(3)), Gone(J3))
    case.assert_no_change(mark_started(case.keys, PARENT, Token(3)), Gone(PARENT))


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(mark_started(case.keys, J1, Token(1)), match=str(J1))


def run_reap(case: Case, *, track_starts: bool = True) -> object:
    return case.body.run(reap(case.keys, max_attempts=3, track_starts=track_starts))


def test_reap_marks_job_with_one_attempt_left(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 1, expires=-4)
        .active(J2, 2, expires=-3)
        .active(J3, 4, expires=-2, unspent=2, group=RED.encode())
    )
    case.given(seed.in_flight(RED, 1))
    assert run_reap(case) == Reaped((J1, J2, J3), (), (), more=False)
    after = seed.copy().pending(J1).pending(J2, lapsed=2).pending(J3, lapsed=4).in_flight(RED, None)
    case.assert_state(after.wake_tokens(2, 1))


def test_reap_sets_no_marker_unless_requested(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=-1)
    case.given(seed)
    assert run_reap(case, track_starts=False) == Reaped((J1,), (), (), more=False)
    case.assert_state(seed.copy().pending(J1).wake_tokens(1))


def test_single_attempt_job_dies_on_first_expiry(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-1, max_attempts=1)
    case.given(seed)
    assert run_reap(case) == Reaped((), (J1,), (), more=False)
    case.assert_state(seed.copy().dead(J1, last_error=expiry_error(1), died_at=0).failed(1))


@pytest.mark.parametrize("by", ["reap", "greap_group"])
@pytest.mark.parametrize("track_starts", [False, True])
def test_expiry_before_start_is_not_counted(case: Case, by: str, track_starts: bool) -> None:
    seed = case.seed().active(J1, 3, expires=-1, lapsed=2, group=RED.encode()).in_flight(RED, 1)
    case.given(seed)
    if by == "reap":
        assert run_reap(case, track_starts=track_starts) == Reaped((J1,), (), (), more=False)
    else:
        assert case.body.run(greap_group(case.keys, RED, max_attempts=3)) == 1
    case.assert_state(seed.copy().pending(J1, unspent=1).in_flight(RED, None).wake_tokens(1))


@pytest.mark.parametrize(
    ("attempts", "mark", "is_uncounted"),
    [(14, 2, True), (15, 2, False), (2, 2, False), (3, 0, False), (3, -1, False), (3, b"", False), (3, b"x", False)],
)
def test_at_most_twelve_expiries_are_uncounted(
    case: Case, attempts: int, mark: int | bytes, is_uncounted: bool
) -> None:
    seed = case.seed().active(J1, attempts, expires=-1, lapsed=mark, max_attempts=2)
    case.given(seed)
    run_reap(case)
    after: Seed = seed.copy()
    if is_uncounted:
        case.assert_state(after.pending(J1, unspent=1).wake_tokens(1))
    else:
        case.assert_state(after.dead(J1, last_error=expiry_error(attempts), died_at=0).failed(1))


def test_expiry_after_start_is_counted(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1)
    case.given(case.seed().active(J1, 3, expires=1, lapsed=2))
    case.body.run(mark_started(case.keys, J1, Token(3)))
    case.body.advance(2)
    assert run_reap(case) == Reaped((), (J1,), (), more=False)
    case.assert_state(seed.dead(J1, last_error=expiry_error(3), died_at=2).failed(1))
