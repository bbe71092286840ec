"""`release`: return an active job to the queue without counting the attempt."""

import pytest

from echomq.protocol import Gone, Stale
from echomq.protocol.ack.calls import release
from echomq.protocol.ack.records import Released
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, RED


def test_requeues_job_without_counting_attempt(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, unspent=1, last_error=b"kept")
    case.given(seed)
    case.assert_step(
        release(case.keys, J1, Token(2)), Released(J1), seed.copy().pending(J1, unspent=2).queued_wakeups(1)
    )


@pytest.mark.parametrize(("before", "after"), [(b"0", 1), (b"2", 3), (b"many", 1), (b"9" * 15, 10**15)])
def test_counts_claims_that_never_started(case: Case, before: bytes, after: int) -> None:
    seed = case.seed().active(J1, 3, expires=1, unstarted_claims=before)
    case.given(seed)
    ready = seed.copy().pending(J1, unspent=1, unstarted_claims=after).queued_wakeups(1)
    case.assert_step(release(case.keys, J1, Token(3), unstarted=True), Released(J1), ready)


def test_token_is_not_decremented(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    case.assert_step(
        release(case.keys, J1, Token(1)), Released(J1), seed.copy().pending(J1, 1, unspent=1).queued_wakeups(1)
    )


def test_inactive_job_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1).scheduled(J2, 1, due=1))
    case.body.run(reap(case.keys))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(release(case.keys, J2, Token(1)), Stale(J2))


def test_repeated_release_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run(release(case.keys, J1, Token(1)))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))


def test_wrong_token_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))


def test_missing_or_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(release(case.keys, J1, Token(1)), Gone(J1))
    case.assert_no_change(release(case.keys, J2, Token(1)), Gone(J2))


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.assert_reply(release(case.keys, J1, Token(1)), [b"released"])
    case.assert_reply(release(case.keys, J1, Token(1)), [b"stale"])
    case.assert_reply(release(case.keys, J2, Token(1)), [b"gone"])


def test_job_returns_to_its_lane(case: Case) -> None:
    red = RED.encode()
    seed = (
        case.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1).limit(RED, 1).pending(J2, group=BLUE.encode())
    )
    case.given(seed)
    after = seed.copy().pending(J1, unspent=1).in_flight(RED, None).queued_wakeups(1)
    case.assert_step(release(case.keys, J1, Token(1)), Released(J1), after)


def test_paused_lane_stays_off_ring(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, group=RED.encode()).in_flight(RED, 2).paused_lanes(RED)
    case.given(seed)
    case.assert_step(
        release(case.keys, J1, Token(1)), Released(J1), seed.copy().pending(J1, unspent=1).in_flight(RED, 1)
    )


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(release(case.keys, J1, Token(1)), match=str(J1))
