"""`delay`: move a claimed job to the scheduled set."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Gone, Stale
from echomq.protocol.ack.calls import delay
from echomq.protocol.ack.records import Delayed
from echomq.protocol.call import ErrorReply
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, J1, J2, J3, RED
from tests.support.state import HOUR


def test_schedules_job_and_keeps_attempts(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, last_error=b"kept")
    case.given(seed)
    after = seed.copy().scheduled(J1, due=3, wait=b"2 delay")  # It does not wait because of its error.
    case.assert_step(delay(case.keys, J1, Token(2), delay_ms=3 * HOUR), Delayed(J1), after)


def test_absolute_time_is_used_as_given(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1)
    case.given(seed)
    call = delay(case.keys, J1, Token(2), at_ms=case.body.at_ms(-5))
    case.assert_step(call, Delayed(J1), seed.copy().scheduled(J1, due=-5))


def test_attempt_can_be_uncounted(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1)
    case.given(seed)
    call = delay(case.keys, J1, Token(2), delay_ms=HOUR, uncounted=True)
    case.assert_step(call, Delayed(J1), seed.copy().scheduled(J1, due=1, unspent=1))


def test_stores_unknown_task_count_with_token(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, wait=b"1 unknown 6")
    case.given(seed)
    call = delay(case.keys, J1, Token(2), delay_ms=HOUR, uncounted=True, unknown_deferrals=7)
    case.assert_step(call, Delayed(J1), seed.copy().scheduled(J1, due=1, unspent=1, wait=b"2 unknown 7"))


def test_stores_cause_with_or_without_a_count(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1).active(J2, 2, expires=1)
    case.given(seed)
    seed = seed.copy().scheduled(J1, due=1, wait=b"2 unknown 1 missing_key key 1a")
    call = delay(case.keys, J1, Token(2), delay_ms=HOUR, unknown_deferrals=1, cause="missing_key key 1a")
    case.assert_step(call, Delayed(J1), seed)
    seed = seed.copy().scheduled(J2, due=1, wait=b"2 delay no_process")
    case.assert_step(delay(case.keys, J2, Token(2), delay_ms=HOUR, cause="no_process"), Delayed(J2), seed)


def test_unknown_task_count_is_written_only_when_given(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1).active(J2, 2, expires=1, wait=b"1 unknown 6")
    case.given(seed)
    seed = seed.copy().scheduled(J1, due=1, wait=b"2 unknown 1")
    case.assert_step(delay(case.keys, J1, Token(2), delay_ms=HOUR, unknown_deferrals=1), Delayed(J1), seed)
    case.assert_step(
        delay(case.keys, J2, Token(2), delay_ms=HOUR),
        Delayed(J2),
        seed.copy().scheduled(J2, due=1).without(case.keys.job(J2), b"wait"),
    )


def test_records_that_the_job_did_not_start_or_must_run_alone(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, unspent=1, unstarted_claims=1).active(J2, 1, expires=1)
    case.given(seed)
    seed = seed.copy().scheduled(J1, due=1, unspent=2, unstarted_claims=2)
    case.assert_step(delay(case.keys, J1, Token(2), delay_ms=HOUR, uncounted=True, unstarted=True), Delayed(J1), seed)
    seed = seed.copy().scheduled(J2, due=1, unbatched=1)
    case.assert_step(delay(case.keys, J2, Token(1), delay_ms=HOUR, unbatched=True), Delayed(J2), seed)


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    call = delay(case.keys, J1, Token(1), delay_ms=HOUR)
    case.assert_error_code(with_args(call, J1, 2, b"in", HOUR), "EMQSTALE")
    case.assert_error_code(with_args(call, b"ORD" + J1.encode()[3:], 1, b"in", HOUR), "EMQKIND")
    case.assert_reply(with_args(call, J1, 1, b"in", HOUR), 1)
    case.assert_state(case.seed().scheduled(J1, 1, due=1))
    gone = delay(case.keys, J2, Token(1), delay_ms=HOUR)
    case.assert_reply(with_args(gone, J2, 1, b"in", HOUR), ErrorReply("EMQSTALE job gone"))


def test_stale_token_and_missing_rows(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1).fields(case.keys.job(J3), lock=b"1"))
    case.assert_no_change(delay(case.keys, J1, Token(1), delay_ms=HOUR), Stale(J1))
    case.assert_no_change(delay(case.keys, J2, Token(1), delay_ms=HOUR), Gone(J2))
    case.assert_no_change(delay(case.keys, J3, Token(1), delay_ms=HOUR), Gone(J3))


def test_frees_lane_slot(case: Case) -> None:
    red = RED.encode()
    seed = (
        case.seed()
        .active(J1, 1, expires=1, group=red)
        .pending(J2, group=red)
        .in_flight(RED, 1)
        .limit(RED, 1)
        .pending(J3, group=BLUE.encode())
    )
    case.given(seed)
    after = seed.copy().scheduled(J1, due=1).in_flight(RED, None).ring(BLUE, RED).queued_wakeups(1)
    case.assert_step(delay(case.keys, J1, Token(1), delay_ms=HOUR), Delayed(J1), after)


def test_removes_reaped_job_from_flat_set(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1))
    case.body.run(reap(case.keys))
    case.assert_step(
        delay(case.keys, J1, Token(1), delay_ms=HOUR),
        Delayed(J1),
        case.seed().scheduled(J1, 1, due=1).queued_wakeups(1),
    )


def test_removes_reaped_job_from_lane(case: Case) -> None:
    seed = case.seed().pending(J1, 1, group=RED.encode())
    case.given(seed)
    call = delay(case.keys, J1, Token(1), delay_ms=HOUR)
    case.assert_step(call, Delayed(J1), seed.copy().scheduled(J1, due=1))


def test_non_owner_is_stale(case: Case) -> None:
    case.given(case.seed().scheduled(J1, 1, due=1).dead(J2, 1).pending(J3, 0))
    case.assert_no_change(delay(case.keys, J1, Token(1), delay_ms=5 * HOUR), Stale(J1))
    case.assert_no_change(delay(case.keys, J2, Token(1), delay_ms=5 * HOUR), Stale(J2))
    call = delay(case.keys, J3, Token(1), delay_ms=5 * HOUR)
    case.assert_error_code(with_args(call, J3, 0, b"in", HOUR), "EMQSTALE")


def test_requires_exactly_one_of_delay_and_timestamp(case: Case) -> None:
    with pytest.raises(ValidationError):
        delay(case.keys, J1, Token(1))
    with pytest.raises(ValidationError):
        delay(case.keys, J1, Token(1), delay_ms=1, at_ms=1)


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(delay(case.keys, J1, Token(1), delay_ms=HOUR), match=str(J1))
