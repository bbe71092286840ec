"""`claim` and `is_paused`: lease one job from the flat set."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Claimed, Empty
from echomq.protocol.claim.calls import claim
from echomq.protocol.queues.calls import is_paused
from echomq.protocol.records import Token
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, make_job_id

red = RED.encode()


def test_leases_oldest_job_with_next_token(case: Case) -> None:
    seed = case.seed().pending(J2, 4, payload=b"\x00\xff", max_attempts=9, extra=b"kept").pending(J3)
    case.given(seed)
    case.assert_step(
        claim(case.keys, lease_ms=2 * HOUR), Claimed(J2, b"\x00\xff", Token(5)), seed.active(J2, 5, expires=2)
    )


def test_empty_when_no_job_is_ready(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=-1).active(J2, 1, expires=-1).dead(J3))
    case.assert_no_change(claim(case.keys, lease_ms=HOUR), Empty())


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().pending(J1, payload=b"x"))
    call = with_args(claim(case.keys, lease_ms=HOUR), HOUR)
    case.assert_reply(call, [J1, b"x", 1])
    case.assert_reply(call, [])
    case.assert_state(case.seed().active(J1, 1, payload=b"x", expires=1))


def test_missing_payload_is_none(case: Case) -> None:
    seed = case.seed().pending(J1).without(case.keys.job(J1), b"payload")
    case.given(seed)
    case.assert_step(
        claim(case.keys, lease_ms=HOUR),
        Claimed(J1, None, Token(1)),
        seed.active(J1, 1, expires=1).without(case.keys.job(J1), b"payload"),
    )


def test_skips_ghosts(case: Case) -> None:
    seed = case.seed().pending(J3)
    case.given(seed.copy().member(case.keys.pending, J1, 0).member(case.keys.pending, J2, 0))
    case.assert_step(claim(case.keys, lease_ms=HOUR), Claimed(J3, b"p", Token(1)), seed.active(J3, 1, expires=1))


def test_drops_ghost_without_creating_row(case: Case) -> None:
    case.given(case.seed().member(case.keys.pending, J1, 0))
    case.assert_step(claim(case.keys, lease_ms=HOUR), Empty(), case.seed())


def test_skips_partial_row_without_writing(case: Case) -> None:
    skeleton = case.seed().fields(case.keys.job(J1), state=b"pending", stalled=1)
    case.given(skeleton.copy().member(case.keys.pending, J1, 0).pending(J2))
    case.assert_step(claim(case.keys, lease_ms=HOUR), Claimed(J2, b"p", Token(1)), skeleton.active(J2, 1, expires=1))


def test_corrupt_row_consumes_nothing(case: Case) -> None:
    case.given(case.seed().pending(J1).corrupt_row(J1).pending(J2))
    case.assert_wrong_type(claim(case.keys, lease_ms=HOUR), match=f"WRONGTYPE the row of {J1} is not a hash")


def test_wrong_type_of_active_consumes_nothing(case: Case) -> None:
    case.given(case.seed().pending(J1).string(case.keys.active, b"x"))
    case.assert_wrong_type(claim(case.keys, lease_ms=HOUR))


def test_skips_at_most_1000_ghosts_per_call(case: Case) -> None:
    seed = case.seed().pending(make_job_id(2000))
    ghosts = seed.copy()
    for number in range(1, 1002):
        ghosts.member(case.keys.pending, make_job_id(number), 0)
    case.given(ghosts)
    one_left = seed.copy().member(case.keys.pending, make_job_id(1001), 0)
    case.assert_step(claim(case.keys, lease_ms=HOUR), Empty(), one_left)
    served = Claimed(make_job_id(2000), b"p", Token(1))
    case.assert_step(claim(case.keys, lease_ms=HOUR), served, seed.active(make_job_id(2000), 1, expires=1))


def test_pause_must_be_checked_separately(case: Case) -> None:
    case.given(case.seed().paused().pending(J1))
    case.assert_no_change(is_paused(case.keys), True)
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", Token(1))
    case.given(case.seed().fields(case.keys.meta, concurrency=3))
    case.assert_no_change(is_paused(case.keys), False)
    case.given(case.seed())
    case.assert_no_change(is_paused(case.keys), False)


def test_any_paused_value_pauses_queue(case: Case) -> None:
    case.given(case.seed().fields(case.keys.meta, paused=b""))
    case.assert_no_change(is_paused(case.keys), True)


@pytest.mark.parametrize("lease_ms", [0, -1, 8 * 24 * HOUR, True, 1.5])
def test_rejects_invalid_lease(case: Case, lease_ms: int) -> None:
    with pytest.raises(ValidationError):
        claim(case.keys, lease_ms=lease_ms)


# --- lane jobs that another client put in the flat set ----------------------------------------------------------------


def test_moves_misplaced_job_to_lane_and_claims_next(case: Case) -> None:
    seed = case.seed().row(J1, state=b"pending", group=red).pending(J2)
    case.given(seed.copy().member(case.keys.pending, J1, 0))
    after = seed.copy().pending(J1).active(J2, 1, expires=1).queued_wakeups(1)
    case.assert_step(claim(case.keys, lease_ms=HOUR), Claimed(J2, b"p", Token(1)), after)


def test_empty_when_all_jobs_are_misplaced(case: Case) -> None:
    seed = case.seed().row(J1, state=b"pending", group=red).row(J2, state=b"pending", group=red).limit(RED, 1)
    case.given(seed.copy().member(case.keys.pending, J1, 0).member(case.keys.pending, J2, 0))
    case.assert_step(claim(case.keys, lease_ms=HOUR), Empty(), seed.copy().pending(J1).pending(J2).queued_wakeups(1))


def test_misplaced_job_does_not_put_full_lane_on_ring(case: Case) -> None:
    seed = case.seed().row(J1, state=b"pending", group=red).limit(RED, 1).in_flight(RED, 1)
    case.given(seed.copy().member(case.keys.pending, J1, 0))
    case.assert_step(claim(case.keys, lease_ms=HOUR), Empty(), seed.copy().pending(J1))


def test_misplaced_job_with_corrupt_lane_raises(case: Case) -> None:
    seed = case.seed().row(J1, state=b"pending", group=red).pending(J2).string(case.keys.lane(RED), b"x")
    case.given(seed.member(case.keys.pending, J1, 0))
    case.assert_wrong_type(claim(case.keys, lease_ms=HOUR), match=RED)
