"""begin, and what reap makes of it: docs/wire.md, settling and moving."""

import pytest

from echomq.protocol.records import Gone, Reaped, Stale, Token, Updated
from echomq.protocol.transitions.attempt import mark_started
from echomq.protocol.transitions.maintenance import greap_group, reap
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, PARENT, RED
from tests.support.state import Seed


def lapsed(attempt: int) -> bytes:
    return b"lease lapsed on attempt %d, and no attempt is left" % attempt


def test_the_mark_goes_and_nothing_else_changes(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1, unspent=0)
    case.given(case.seed().active(J1, 3, expires=1, unspent=0, lapsed=2))
    case.assert_step(mark_started(case.keys, J1, Token(3)), Updated(J1), seed)
    case.assert_no_change(mark_started(case.keys, J1, Token(3)), Updated(J1))


def test_who_does_not_hold_the_job_cannot_begin_it(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1, lapsed=2).pending(J2, 3, lapsed=2).fields(case.keys.job(J3), lock=b"1")
    case.given(seed)
    case.assert_no_change(mark_started(case.keys, J1, Token(2)), Stale(J1))
    case.assert_no_change(mark_started(case.keys, J2, Token(3)), Stale(J2))
    case.assert_no_change(mark_started(case.keys, J3, Token(3)), Gone(J3))
    case.assert_no_change(mark_started(case.keys, PARENT, Token(3)), Gone(PARENT))


def test_a_broken_row_names_the_job_and_stays(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(mark_started(case.keys, J1, Token(1)), match=str(J1))


def reaped(case: Case, *, begins: bool = True) -> object:
    return case.body.run(reap(case.keys, max_attempts=3, track_starts=begins))


def test_a_lapse_that_leaves_one_attempt_marks_the_job(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 1, expires=-4)
        .active(J2, 2, expires=-3)
        .active(J3, 4, expires=-2, unspent=2, group=RED.encode())
    )
    case.given(seed.in_flight(RED, 1))
    assert reaped(case) == Reaped((J1, J2, J3), (), (), more=False)
    after = seed.copy().pending(J1).pending(J2, lapsed=2).pending(J3, lapsed=4).in_flight(RED, None)
    case.assert_state(after.wake_tokens(2, 1))


def test_it_marks_none_where_nobody_calls_begin(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=-1)
    case.given(seed)
    assert reaped(case, begins=False) == Reaped((J1,), (), (), more=False)
    case.assert_state(seed.copy().pending(J1).wake_tokens(1))


def test_the_only_attempt_of_a_job_is_its_last_and_no_lapse_came_before_it(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-1, max_attempts=1)
    case.given(seed)
    assert reaped(case) == Reaped((), (J1,), (), more=False)
    case.assert_state(seed.copy().dead(J1, last_error=lapsed(1), died_at=0).failed(1))


@pytest.mark.parametrize("by", ["reap", "greap_group"])
@pytest.mark.parametrize("begins", [False, True])
def test_a_lapse_before_the_last_attempt_has_begun_spends_nothing(case: Case, by: str, begins: bool) -> None:
    seed = case.seed().active(J1, 3, expires=-1, lapsed=2, group=RED.encode()).in_flight(RED, 1)
    case.given(seed)
    if by == "reap":
        assert reaped(case, begins=begins) == Reaped((J1,), (), (), more=False)
    else:
        assert case.body.run(greap_group(case.keys, RED, max_attempts=3)) == 1
    case.assert_state(seed.copy().pending(J1, unspent=1).in_flight(RED, None).wake_tokens(1))


@pytest.mark.parametrize(
    ("attempts", "mark", "is_spared"),
    [(14, 2, True), (15, 2, False), (2, 2, False), (3, 0, False), (3, -1, False), (3, b"", False), (3, b"x", False)],
)
def test_it_is_spared_for_twelve_attempts(case: Case, attempts: int, mark: int | bytes, is_spared: bool) -> None:
    seed = case.seed().active(J1, attempts, expires=-1, lapsed=mark, max_attempts=2)
    case.given(seed)
    reaped(case)
    after: Seed = seed.copy()
    if is_spared:
        case.assert_state(after.pending(J1, unspent=1).wake_tokens(1))
    else:
        case.assert_state(after.dead(J1, last_error=lapsed(attempts), died_at=0).failed(1))


def test_a_last_attempt_that_has_begun_is_spent_by_its_lapse(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1)
    case.given(case.seed().active(J1, 3, expires=1, lapsed=2))
    case.body.run(mark_started(case.keys, J1, Token(3)))
    case.body.advance(2)
    assert reaped(case) == Reaped((), (J1,), (), more=False)
    case.assert_state(seed.dead(J1, last_error=lapsed(3), died_at=2).failed(1))
