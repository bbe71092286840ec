"""`enqueue_at` and `enqueue_in`: add a job that becomes ready later."""

import pytest

from echomq.errors import InvalidNameError, ValidationError
from echomq.protocol import Duplicate, Scheduled
from echomq.protocol.enqueue.calls import enqueue_at, enqueue_in
from echomq.protocol.maintenance.calls import promote
from echomq.protocol.maintenance.records import PromotedMany
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR

red = RED.encode()


def test_delay_is_relative_to_server_clock(case: Case) -> None:
    case.body.advance(3)
    after = case.seed().scheduled(J1, due=5, payload=b"x").queued_wakeups(1)
    case.assert_step(enqueue_in(case.keys, J1, b"x", delay_ms=2 * HOUR), Scheduled(J1), after)


def test_absolute_time_is_used_as_given(case: Case) -> None:
    call = enqueue_at(case.keys, J1, b"x", at_ms=case.body.at_ms(4), max_attempts=9)
    case.assert_step(
        call, Scheduled(J1), case.seed().scheduled(J1, due=4, payload=b"x", max_attempts=9).queued_wakeups(1)
    )


def test_past_timestamp_is_due_immediately(case: Case) -> None:
    call = enqueue_at(case.keys, J1, b"x", at_ms=case.body.at_ms(-2))
    case.assert_step(call, Scheduled(J1), case.seed().scheduled(J1, due=-2, payload=b"x").queued_wakeups(1))
    assert case.body.run(promote(case.keys)).count == 1
    case.assert_state(case.seed().ready(J1, payload=b"x").queued_wakeups(1))


def test_duplicate_keeps_payload_and_due_time(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=1))
    case.assert_no_change(enqueue_in(case.keys, J1, b"other", delay_ms=5 * HOUR), Duplicate(J1))
    case.given(case.seed().pending(J1))
    case.assert_no_change(enqueue_in(case.keys, J1, b"other", delay_ms=5 * HOUR), Duplicate(J1))


def test_base_protocol_form(case: Case) -> None:
    call = enqueue_in(case.keys, J1, b"x", delay_ms=HOUR)
    case.assert_reply(with_args(call, J1, b"x", b"in", HOUR), 1)
    case.assert_reply(with_args(call, J1, b"x", b"in", HOUR), 0)
    case.assert_error_code(with_args(call, b"ORD" + J1.encode()[3:], b"x", b"in", HOUR), "EMQKIND")
    case.assert_state(case.seed().scheduled(J1, due=1, payload=b"x").queued_wakeups(1))
    at = with_args(enqueue_in(case.keys, J2, b"x", delay_ms=HOUR), J2, b"y", b"at", case.body.at_ms(7))
    case.assert_reply(at, 1)
    case.assert_state(
        case.seed().scheduled(J1, due=1, payload=b"x").scheduled(J2, due=7, payload=b"y").queued_wakeups(1)
    )


def test_replaces_partial_row(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), lock=b"1"))
    call = enqueue_in(case.keys, J1, b"x", delay_ms=HOUR)
    case.assert_step(call, Scheduled(J1), case.seed().scheduled(J1, due=1, payload=b"x").queued_wakeups(1))


def test_corrupt_row_raises(case: Case) -> None:
    case.given(case.seed().corrupt_row(J1))
    case.assert_wrong_type(enqueue_in(case.keys, J1, b"x", delay_ms=HOUR))


def test_rejects_negative_times(case: Case) -> None:
    with pytest.raises(ValidationError):
        enqueue_in(case.keys, J1, b"x", delay_ms=-1)
    with pytest.raises(ValidationError):
        enqueue_at(case.keys, J1, b"x", at_ms=-1)


# --- lanes ------------------------------------------------------------------------------------------------------------


def test_job_enters_lane_only_when_due(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=2, payload=b"x", group=red).queued_wakeups(1)
    case.assert_step(enqueue_in(case.keys, J1, b"x", delay_ms=2 * HOUR, lane=RED), Scheduled(J1), seed)
    case.body.advance(2)
    case.body.delete([case.keys.wake])
    case.assert_step(
        promote(case.keys), PromotedMany(1, more=False), seed.copy().pending(J1, ready_at=2).queued_wakeups(1)
    )


def test_enqueue_at_stores_lane_and_max_attempts(case: Case) -> None:
    call = enqueue_at(case.keys, J1, b"x", at_ms=case.body.at_ms(4), max_attempts=9, lane="acme@eu")
    after = case.seed().scheduled(J1, due=4, payload=b"x", max_attempts=9, group=b"acme@eu").queued_wakeups(1)
    case.assert_step(call, Scheduled(J1), after)


def test_validates_lane_name(case: Case) -> None:
    with pytest.raises(InvalidNameError):
        enqueue_in(case.keys, J1, b"x", delay_ms=1, lane="a b")
