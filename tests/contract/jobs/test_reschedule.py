"""`reschedule`: change a scheduled job's due time."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Gone, NotScheduled
from echomq.protocol.jobs.calls import reschedule
from echomq.protocol.jobs.records import Rescheduled
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4
from tests.support.state import HOUR


def test_changes_due_time(case: Case) -> None:
    seed = case.seed().scheduled(J1, 2, due=9).scheduled(J2, due=9)
    case.given(seed)
    after = seed.copy().scheduled(J1, due=2).queued_wakeups(1)
    case.assert_step(reschedule(case.keys, J1, delay_ms=2 * HOUR), Rescheduled(J1, 2), after)
    call = reschedule(case.keys, J1, at_ms=case.body.at_ms(30))
    case.assert_step(call, Rescheduled(J1, 30), after.copy().scheduled(J1, due=30))


def test_no_wakeup_if_not_earliest_or_token_is_queued(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=9).scheduled(J2, due=5)
    case.given(seed)
    case.assert_step(reschedule(case.keys, J1, delay_ms=6 * HOUR), Rescheduled(J1, 6), seed.copy().scheduled(J1, due=6))
    case.given(seed.copy().queued_wakeups(3))
    case.assert_step(
        reschedule(case.keys, J1, delay_ms=HOUR), Rescheduled(J1, 1), seed.copy().scheduled(J1, due=1).queued_wakeups(3)
    )


def test_other_states_are_not_scheduled(case: Case) -> None:
    case.given(case.seed().pending(J1).active(J2, 1, expires=1).dead(J3))
    for job in (J1, J2, J3):
        case.assert_no_change(reschedule(case.keys, job, delay_ms=HOUR), NotScheduled(job))


def test_missing_job_is_gone(case: Case) -> None:
    case.assert_no_change(reschedule(case.keys, J1, delay_ms=HOUR), Gone(J1))


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=9).pending(J2))
    reply = case.body.reply(reschedule(case.keys, J1, at_ms=1_800_000_000_123))
    assert reply == [b"scheduled", b"1800000000123"]
    case.assert_reply(reschedule(case.keys, J2, delay_ms=HOUR), [b"not_scheduled"])
    case.assert_reply(reschedule(case.keys, J4, delay_ms=HOUR), [b"gone"])


def test_requires_exactly_one_of_delay_and_timestamp(case: Case) -> None:
    with pytest.raises(ValidationError):
        reschedule(case.keys, J1)
    with pytest.raises(ValidationError):
        reschedule(case.keys, J1, delay_ms=1, at_ms=1)


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=9).corrupt_row(J1))
    case.assert_wrong_type(reschedule(case.keys, J1, delay_ms=HOUR), match=str(J1))
