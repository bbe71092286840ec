"""The list of a job's outstanding undos, and how it keeps the job from dying."""

import pytest

from echomq.protocol import Compensated, Dead, Scheduled, Stale
from echomq.protocol.ack.calls import bury, retry
from echomq.protocol.claim.calls import gclaim
from echomq.protocol.enqueue.calls import genqueue
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.queries.calls import get_job, get_state
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from echomq.protocol.steps.calls import load_journal, save_step
from echomq.protocol.steps.records import NewRecord, RecordKind, UndoChange, undo_name
from tests.support.case import Case
from tests.support.jobs import J1, RED
from tests.support.state import HOUR

ONE, TWO = Token(1), Token(2)


def claim(case: Case) -> None:
    case.body.run(gclaim(case.keys, lease_ms=HOUR))


def save(case: Case, step: str, change: UndoChange, token: Token = ONE) -> None:
    name = undo_name(step) if change in (UndoChange.BEGIN, UndoChange.UNDONE) else step
    kind = RecordKind.DECLARED if change is UndoChange.BEGIN else RecordKind.RESULT
    case.body.run(save_step(case.keys, J1, token, NewRecord(name, kind, undo=change)))


def charge(case: Case) -> None:
    case.body.run(genqueue(case.keys, J1, b"x", lane=RED))
    claim(case)
    save(case, "charge", UndoChange.BEGIN)
    save(case, "charge", UndoChange.UNDOABLE)


def last_error(case: Case) -> str:
    job = case.body.run(get_job(case.keys, J1))
    assert isinstance(job, StoredJob)
    return job.last_error or ""


def test_repeated_irreversible_step_keeps_the_undos_that_came_after_it(case: Case) -> None:
    charge(case)
    for step in ("ship", "label", "mail"):
        save(case, step, UndoChange.BEGIN)
    save(case, "ship", UndoChange.IRREVERSIBLE)
    save(case, "label", UndoChange.UNDOABLE)
    save(case, "ship", UndoChange.IRREVERSIBLE)
    journal = case.body.run(load_journal(case.keys, J1))
    assert (journal.outstanding, journal.unsettled) == (("label",), ("mail",))


def test_job_dies_with_its_original_error_once_it_is_undone(case: Case) -> None:
    charge(case)
    assert case.body.run(bury(case.keys, J1, ONE, error="no stock")) == Scheduled(J1, is_undoing=True)
    case.assert_no_change(bury(case.keys, J1, ONE, error="no stock"), Stale(J1))
    claim(case)
    save(case, "charge", UndoChange.UNDONE, TWO)
    assert case.body.run(retry(case.keys, J1, TWO, delay_ms=0, max_attempts=1, error="other")) == Dead(J1)
    assert last_error(case) == "compensated: no stock"
    case.assert_no_change(reprocess(case.keys, J1), Compensated(J1))


def test_late_write_of_a_branch_takes_no_attempt_from_the_undos(case: Case) -> None:
    charge(case)
    case.body.advance(2)
    case.body.run(reap(case.keys, max_attempts=9, max_crashes=9))
    claim(case)
    assert case.body.run(bury(case.keys, J1, TWO, error="no stock")) == Scheduled(J1, is_undoing=True)
    save(case, "late", UndoChange.NONE, TWO)
    claim(case)
    assert isinstance(case.body.run(retry(case.keys, J1, Token(3), delay_ms=0, max_attempts=2, error="x")), Scheduled)


@pytest.mark.parametrize(("max_attempts", "crashes_before"), [(1, 1), (9, 2)])
def test_reaper_gives_the_undos_a_crash_limit_of_their_own(case: Case, max_attempts: int, crashes_before: int) -> None:
    charge(case)
    for _ in range(crashes_before + 2):
        assert case.body.run(get_state(case.keys, J1)) is StoredState.ACTIVE
        case.body.advance(2)
        case.body.run(reap(case.keys, max_attempts=max_attempts, max_crashes=2))
        claim(case)
    assert case.body.run(get_state(case.keys, J1)) is StoredState.DEAD
    assert last_error(case).startswith("undo incomplete: ")
