"""`bury`: dead-letter a job immediately, sent as `retry` with `max_attempts` 0."""

import pytest

from echomq.protocol import Dead, Gone, Stale
from echomq.protocol.ack.calls import bury
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.jobs import J1, J2, PARENT, RED


@pytest.mark.parametrize("max_attempts", [1, 50])
def test_dead_letters_regardless_of_remaining_attempts(case: Case, max_attempts: int) -> None:
    seed = case.seed().active(J1, 1, expires=1, max_attempts=max_attempts, unspent=1, checkpoint=b"half")
    case.given(seed)
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), after)


def test_succeeds_after_reap_if_not_reclaimed(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1))
    case.body.run(reap(case.keys))
    after = case.seed().dead(J1, 1, last_error=b"boom", died_at=0).failed(1).queued_wakeups(1)
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), after)


def test_non_owner_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1).scheduled(J2, 1, due=1))
    case.assert_no_change(bury(case.keys, J1, Token(1), error="boom"), Stale(J1))
    case.assert_no_change(bury(case.keys, J2, Token(1), error="boom"), Stale(J2))


def test_missing_or_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(bury(case.keys, J1, Token(1), error="boom"), Gone(J1))
    case.assert_no_change(bury(case.keys, J2, Token(1), error="boom"), Gone(J2))


def test_repeated_bury_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    dead = case.seed().dead(J1, 1, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), dead)
    case.assert_no_change(bury(case.keys, J1, Token(1), error="boom"), Stale(J1))


def test_frees_lane_slot_and_fails_parent(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 2)
    seed.active(J1, 1, expires=1, group=RED.encode(), parent=PARENT).in_flight(RED, 1)
    case.given(seed)
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1).in_flight(RED, None)
    after.dead(PARENT, died_at=0).fields(row + b":failed", **{J1: b"boom"})
    case.assert_step(bury(case.keys, J1, Token(1), error="boom"), Dead(J1), after)


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(bury(case.keys, J1, Token(1), error="boom"), match=str(J1))
