"""The copy of a job that is run again from a step, and what becomes of the original."""

import pytest
from msgspec.structs import replace

from echomq.errors import QueueFullError, ServerError
from echomq.protocol import Duplicate, Enqueued, Locked, NewJob, UniqueKey
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import remove, reprocess
from echomq.protocol.jobs.records import StateChanged
from echomq.protocol.limits.calls import set_max_backlog
from echomq.protocol.maintenance.calls import purge
from echomq.protocol.queries.calls import get_state
from echomq.protocol.retention.calls import list_failures
from echomq.protocol.states import StoredState
from echomq.protocol.steps.calls import load_journal, rerun_job, send_signal
from echomq.protocol.steps.records import MAX_RECORDS, Journal, Record, RecordKind, Replaced
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3
from tests.support.state import HOUR

CHARGE = Record("charge", 3, RecordKind.RESULT, 5, 0, b'"payment"', place="branch")
PAID = Record("paid 1f", 2, RecordKind.SIGNAL, 4, 0, b"null", sender="ada")


def rerun(case: Case, copy_id: JobId = J2) -> Call[object]:
    return rerun_job(case.keys, NewJob(copy_id, b"x"), [CHARGE, PAID], J1, (2, Journal()))


def test_copy_has_the_records_and_takes_the_place_of_the_original(case: Case) -> None:
    case.given(case.seed().dead(J1, 2))
    assert case.body.run(rerun(case)) == Enqueued(J2)

    journal = case.body.run(load_journal(case.keys, J2))
    stored = [replace(record, saved_at_ms=0) for record in (*journal.steps, *journal.signals)]
    assert stored == [replace(record, number=1, saved_at_ms=0) for record in (CHARGE, PAID)]
    case.assert_no_change(rerun(case), Enqueued(J2))
    case.assert_no_change(rerun(case, J3), StateChanged(J1))
    case.assert_no_change(reprocess(case.keys, J1, force=True), Duplicate(J1))
    case.assert_no_change(send_signal(case.keys, J1, "go", b"1"), Replaced(J2))


@pytest.mark.parametrize("field", ["undo", "stage", "signals"])
def test_original_with_undos_or_a_new_signal_is_not_copied(case: Case, field: str) -> None:
    case.given(case.seed().dead(J1, 2, **{field: b"1 0"}))
    case.assert_no_change(rerun(case), StateChanged(J1))


def test_original_that_was_retried_or_deleted_is_not_copied(case: Case) -> None:
    for seed in (case.seed().pending(J1, 2), case.seed().dead(J1, 3), case.seed()):
        case.given(seed)
        case.assert_no_change(rerun(case), StateChanged(J1))


def test_original_is_kept_for_as_long_as_its_copy_exists(case: Case) -> None:
    case.given(case.seed().dead(J1, 2, died_at=-HOUR))
    case.body.run(rerun(case))
    case.assert_no_change(remove(case.keys, J1), Locked(J1))
    case.body.run(purge(case.keys, age_ms=0))
    assert not case.body.run(list_failures(case.keys, "dead")).failures
    assert case.body.run(get_state(case.keys, J1)) is StoredState.DEAD

    case.body.run(remove(case.keys, J2))
    case.body.run(purge(case.keys, age_ms=0))
    assert case.body.run(get_state(case.keys, J1)) is StoredState.ABSENT


def test_completed_original_gets_one_copy_by_its_key(case: Case) -> None:
    copy = NewJob(J2, b"x", unique=UniqueKey("k"))
    assert case.body.run(rerun_job(case.keys, copy, [CHARGE], J1)) == Enqueued(J2)
    case.assert_no_change(rerun_job(case.keys, replace(copy, job_id=J3), [CHARGE], J1), Duplicate(J3))


def test_full_backlog_leaves_the_original_as_it_is(case: Case) -> None:
    case.given(case.seed().dead(J1, 2))
    case.body.run(set_max_backlog(case.keys, 1))
    case.body.run(enqueue(case.keys, J3, b"x"))
    with pytest.raises(QueueFullError):
        case.body.run(rerun(case))
    assert not case.body.run(load_journal(case.keys, J1)).rerun_as


def test_too_many_records_are_rejected_before_a_write(case: Case) -> None:
    records = [replace(CHARGE, name=str(number)) for number in range(MAX_RECORDS + 1)]
    case.assert_raises(rerun_job(case.keys, NewJob(J2, b"x"), records, J1), ServerError)
