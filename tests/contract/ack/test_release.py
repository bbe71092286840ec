"""release: docs/wire.md, settling."""

import pytest

from echomq.protocol.records import Gone, Released, Stale, Token
from echomq.protocol.transitions.ack import release
from echomq.protocol.transitions.maintenance import reap
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, RED


def test_the_job_is_ready_again_and_its_attempt_is_not_spent(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, unspent=1, last_error=b"kept")
    case.given(seed)
    case.assert_step(release(case.keys, J1, Token(2)), Released(J1), seed.copy().pending(J1, unspent=2).wake_tokens(1))


@pytest.mark.parametrize(("before", "after"), [(b"0", 1), (b"2", 3), (b"many", 1), (b"9" * 15, 10**15)])
def test_a_claim_that_began_nothing_is_counted(case: Case, before: bytes, after: int) -> None:
    seed = case.seed().active(J1, 3, expires=1, unbegun=before)
    case.given(seed)
    ready = seed.copy().pending(J1, unspent=1, unbegun=after).wake_tokens(1)
    case.assert_step(release(case.keys, J1, Token(3), not_started=True), Released(J1), ready)


def test_the_attempts_never_go_down(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    case.assert_step(
        release(case.keys, J1, Token(1)), Released(J1), seed.copy().pending(J1, 1, unspent=1).wake_tokens(1)
    )


def test_only_a_leased_job_can_be_given_back(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1).scheduled(J2, 1, due=1))
    case.body.run(reap(case.keys))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(release(case.keys, J2, Token(1)), Stale(J2))


def test_a_repeated_release_is_stale_and_counts_once(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run(release(case.keys, J1, Token(1)))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))


def test_another_token_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))


def test_no_row_and_a_skeleton_are_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(release(case.keys, J1, Token(1)), Gone(J1))
    case.assert_no_change(release(case.keys, J2, Token(1)), Gone(J2))


def test_the_raw_replies(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.assert_reply(release(case.keys, J1, Token(1)), [b"released"])
    case.assert_reply(release(case.keys, J1, Token(1)), [b"stale"])
    case.assert_reply(release(case.keys, J2, Token(1)), [b"gone"])


def test_w08_a_grouped_job_goes_back_to_its_own_lane(case: Case) -> None:
    red = RED.encode()
    seed = (
        case.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1).limit(RED, 1).pending(J2, group=BLUE.encode())
    )
    case.given(seed)
    after = seed.copy().pending(J1, unspent=1).in_flight(RED, None).wake_tokens(1)
    case.assert_step(release(case.keys, J1, Token(1)), Released(J1), after)


def test_w08_a_parked_group_keeps_the_job_in_its_lane_off_the_ring(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, group=RED.encode()).in_flight(RED, 2).paused_lanes(RED)
    case.given(seed)
    case.assert_step(
        release(case.keys, J1, Token(1)), Released(J1), seed.copy().pending(J1, unspent=1).in_flight(RED, 1)
    )


def test_a_broken_row_names_the_job_and_stays(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(release(case.keys, J1, Token(1)), match=str(J1))
