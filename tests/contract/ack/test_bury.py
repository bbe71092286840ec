"""bury: retry with a cap of 0, protocol 4.7; docs/wire.md, settling."""

import pytest

from echomq.protocol.records import Dead, Gone, Stale, Token
from echomq.protocol.transitions.ack import bury
from echomq.protocol.transitions.maintenance import reap
from tests.support.case import Case
from tests.support.jobs import J1, J2, PARENT, RED


@pytest.mark.parametrize("cap", [1, 50])
def test_the_job_is_dead_whatever_attempts_it_has_left(case: Case, cap: int) -> None:
    seed = case.seed().active(J1, 1, expires=1, max_attempts=cap, unspent=1, checkpoint=b"half")
    case.given(seed)
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), after)


def test_a_late_burial_counts_while_nobody_has_claimed_again(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1))
    case.body.run(reap(case.keys))
    after = case.seed().dead(J1, 1, last_error=b"boom", died_at=0).failed(1).wake_tokens(1)
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), after)


def test_who_does_not_hold_the_job_buries_nothing(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1).scheduled(J2, 1, due=1))
    case.assert_no_change(bury(case.keys, J1, Token(1), error="boom"), Stale(J1))
    case.assert_no_change(bury(case.keys, J2, Token(1), error="boom"), Stale(J2))


def test_no_row_and_a_skeleton_are_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(bury(case.keys, J1, Token(1), error="boom"), Gone(J1))
    case.assert_no_change(bury(case.keys, J2, Token(1), error="boom"), Gone(J2))


def test_w10_a_repeated_burial_is_stale_and_counts_once(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    dead = case.seed().dead(J1, 1, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), dead)
    case.assert_no_change(bury(case.keys, J1, Token(1), error="boom"), Stale(J1))


def test_the_group_gets_its_place_back_and_the_parent_is_told(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 2)
    seed.active(J1, 1, expires=1, group=RED.encode(), parent=PARENT).in_flight(RED, 1)
    case.given(seed)
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1).in_flight(RED, None)
    after.dead(PARENT, died_at=0).fields(row + b":failed", **{J1.decode(): b"boom"})
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), after)


def test_a_broken_row_names_the_job_and_stays(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(bury(case.keys, J1, Token(1), error="boom"), match=str(J1))
