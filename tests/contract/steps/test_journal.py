"""`save_step`, `suspend` and `send_signal`."""

from collections.abc import Callable, Mapping

import pytest

from echomq.protocol import Claimed, Duplicate, Gone, JournalFull, Locked, Stale
from echomq.protocol.ack.calls import complete, delay, release
from echomq.protocol.ack.records import Delayed
from echomq.protocol.attempt.calls import get_attempt_info
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import gclaim
from echomq.protocol.enqueue.calls import genqueue
from echomq.protocol.jobs.calls import cancel, promote_now, remove
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.calls import get_job, get_state
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token, Updated
from echomq.protocol.states import StoredState
from echomq.protocol.steps.calls import load_journal, save_step, send_signal, suspend
from echomq.protocol.steps.records import (
    MAX_RECORDS,
    Journal,
    NewRecord,
    Record,
    RecordKind,
    SignalSent,
    StepFinished,
    StepMissing,
    Suspension,
    UndoChange,
)
from tests.support.case import Case
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR

ONE, TWO = Token(1), Token(2)


def start(case: Case) -> None:
    case.body.run(genqueue(case.keys, J1, b"x", lane=RED))
    case.body.run(gclaim(case.keys, lease_ms=HOUR))


def result(keys: QueueKeys, name: str, value: bytes, token: Token = ONE) -> Call[object]:
    return save_step(keys, J1, token, NewRecord(name, RecordKind.RESULT, value))


def cursor(keys: QueueKeys, name: str, value: bytes) -> Call[object]:
    """Return the write of a record that may be replaced."""
    return save_step(keys, J1, ONE, NewRecord(name, RecordKind.CURSOR, value))


def wait(case: Case, *signals: str, seen: int = 0, hours: int = 1) -> Call[object]:
    due_ms = case.body.run_exact(load_journal(case.keys, J1)).now_ms + hours * HOUR
    return suspend(case.keys, J1, ONE, Suspension("review", due_ms, signals, seen))


def state(case: Case) -> StoredState:
    return case.body.run(get_state(case.keys, J1))


@pytest.mark.parametrize(("due_ms", "has_passed"), [(7, True), (10**13, False)])
def test_signal_is_dated_back_to_a_timeout_that_has_passed(case: Case, due_ms: int, has_passed: bool) -> None:
    start(case)
    case.body.run(send_signal(case.keys, J1, "go", b"1", key="k", due_ms=due_ms))
    (signal,) = case.body.run_exact(load_journal(case.keys, J1)).signals
    assert (signal.saved_at_ms == due_ms) == has_passed


def test_replaced_step_keeps_its_number(case: Case) -> None:
    start(case)
    for name, value in (("b", b"1"), ("a", b"2"), ("b", b"3 \n")):
        case.body.run(cursor(case.keys, name, value))
    steps = case.body.run(load_journal(case.keys, J1)).steps
    assert [(step.number, step.name, step.value) for step in steps] == [(1, "b", b"3 \n"), (2, "a", b"2")]
    case.assert_no_change(result(case.keys, "a", b"late", TWO), Stale(J1))


@pytest.mark.parametrize(
    ("final", "late"),
    [
        (RecordKind.RESULT, RecordKind.RESULT),
        (RecordKind.RESULT, RecordKind.RETRYING),
        (RecordKind.SLEPT, RecordKind.SLEEP),
        (RecordKind.RECEIVED, RecordKind.WAIT),
    ],
)
def test_finished_step_never_changes(case: Case, final: RecordKind, late: RecordKind) -> None:
    start(case)
    case.body.run(save_step(case.keys, J1, ONE, NewRecord("a", final, b"1")))
    case.assert_no_change(save_step(case.keys, J1, ONE, NewRecord("a", late, b"2")), StepFinished(J1))


@pytest.mark.parametrize("kind", [RecordKind.RESULT, RecordKind.CHECKPOINT])
def test_step_is_not_stored_after_one_that_was_lost(case: Case, kind: RecordKind) -> None:
    start(case)
    draft = Record("a draft", 1, RecordKind.RESULT, 0, 0, b"1")
    review = save_step(case.keys, J1, ONE, NewRecord("review", kind, b"2", after=draft))
    case.assert_no_change(review, StepMissing(J1))
    case.body.run(save_step(case.keys, J1, ONE, NewRecord(draft.name, RecordKind.RETRYING)))
    case.assert_no_change(review, StepMissing(J1))
    case.body.run(result(case.keys, draft.name, draft.value))
    assert isinstance(case.body.run(review), Journal | Updated)


@pytest.mark.parametrize("change", [UndoChange.UNDOABLE, UndoChange.IRREVERSIBLE, UndoChange.FAILED])
def test_outcome_is_not_stored_if_the_beginning_of_its_step_was_lost(case: Case, change: UndoChange) -> None:
    start(case)
    outcome = NewRecord("charge", RecordKind.RESULT, b"1", undo=change)
    case.assert_no_change(save_step(case.keys, J1, ONE, outcome), StepMissing(J1))


def test_duration_of_a_step_runs_from_its_first_write_to_its_last(case: Case) -> None:
    start(case)
    for value in (b"1", b"2", b"3"):
        case.body.run(cursor(case.keys, "a", value))
        case.body.advance(1)
    [step] = case.body.run(load_journal(case.keys, J1)).steps
    assert step.duration_ms == 2  # `run` reports times in hours.
    fields = case.body.dump()[case.keys.job(J1)].value
    assert isinstance(fields, Mapping)
    assert fields[b"step:a"] == b"1 cursor 2 0+%d 3" % (2 * HOUR)


@pytest.mark.parametrize("kind", [RecordKind.RESULT, RecordKind.CURSOR, RecordKind.CHECKPOINT])
@pytest.mark.parametrize(("is_progress", "crashes"), [(True, 0), (False, 1)])
def test_progress_resets_the_crash_count(case: Case, kind: RecordKind, is_progress: bool, crashes: int) -> None:
    start(case)
    case.body.run(release(case.keys, J1, ONE, crashed=True))
    case.body.run(gclaim(case.keys, lease_ms=HOUR))
    case.body.run(save_step(case.keys, J1, TWO, NewRecord("a", kind, b"1", is_progress=is_progress)))
    [info] = case.body.run(get_attempt_info(case.keys, [J1]))
    assert getattr(info, "crashes", None) == crashes


def test_size_limit_counts_replaced_values_once_and_admits_small_ones(case: Case) -> None:
    start(case)
    for _ in range(2):
        assert isinstance(case.body.run(cursor(case.keys, "a", b"x" * 2**20)), Journal)
    case.assert_no_change(result(case.keys, "b", b"x" * 257), JournalFull(J1))
    assert isinstance(case.body.run(result(case.keys, "b", b"x" * 256)), Journal)


def test_number_of_records_is_limited(case: Case) -> None:
    almost_full = b"%d 0" % (MAX_RECORDS - 1)
    case.given(case.seed().active(J1, 1, expires=1, steps=almost_full, signals=almost_full))
    for _ in range(2):
        assert isinstance(case.body.run(cursor(case.keys, "last", b"")), Journal)
    case.assert_no_change(result(case.keys, "more", b""), JournalFull(J1))
    assert case.body.run(send_signal(case.keys, J1, "go", b"1")) == SignalSent(J1)
    case.assert_no_change(send_signal(case.keys, J1, "go", b"2"), JournalFull(J1))


@pytest.mark.parametrize("end", [lambda keys: complete(keys, J1, ONE), lambda keys: remove(keys, J1)])
def test_journal_is_freed_with_the_job(case: Case, end: Callable[[QueueKeys], Call[object]]) -> None:
    start(case)
    for call in (result(case.keys, "a", b"1"), send_signal(case.keys, J1, "go", b"1"), end(case.keys)):
        case.body.run(call)
    assert not [key for key in case.body.dump() if key.startswith(case.keys.job(J1))]
    case.assert_no_change(send_signal(case.keys, J1, "go", b"1"), Gone(J1))


def test_only_an_awaited_signal_returns_the_job_to_its_lane(case: Case) -> None:
    start(case)
    assert case.body.run(wait(case, "approved", "rejected")) == Delayed(J1)
    assert case.keys.group_active not in case.body.dump()
    for name in ("approve", "review"):
        assert case.body.run(send_signal(case.keys, J1, name, b"1")) == SignalSent(J1, ("approved", "rejected"))
    assert state(case) is StoredState.SCHEDULED
    assert case.body.run(send_signal(case.keys, J1, "rejected", b"1", key="k")) == SignalSent(J1)
    case.assert_no_change(send_signal(case.keys, J1, "rejected", b"1", key="k"), Duplicate(J1))
    case.assert_no_change(wait(case, "approved"), Stale(J1))  # A repetition of the first call.
    assert case.body.run(gclaim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"x", TWO, RED)


def test_signal_does_not_end_the_delay_of_a_later_attempt(case: Case) -> None:
    start(case)
    for call in (wait(case, "go"), promote_now(case.keys, J1), gclaim(case.keys, lease_ms=HOUR)):
        case.body.run(call)
    case.body.run(delay(case.keys, J1, TWO, delay_ms=HOUR))
    for name in ("go", "other"):
        assert case.body.run(send_signal(case.keys, J1, name, b"1")) == SignalSent(J1)
    assert state(case) is StoredState.SCHEDULED


@pytest.mark.parametrize(
    ("signals", "seen", "hours", "expected"),
    [(["go"], 0, 1, "pending"), (["go"], 1, 1, "scheduled"), ([], 0, 1, "scheduled"), ([], 1, 0, "pending")],
    ids=["unseen signal", "seen signal", "sleep", "due"],
)
def test_job_is_ready_if_its_wait_may_be_over(
    case: Case, signals: list[str], seen: int, hours: int, expected: str
) -> None:
    start(case)
    case.body.run(send_signal(case.keys, J1, "go", b"1"))
    case.body.run(wait(case, *signals, seen=seen, hours=hours))
    assert state(case) == expected


def test_job_that_was_asked_to_cancel_does_not_sleep(case: Case) -> None:
    start(case)
    case.body.run(cancel(case.keys, J1))
    case.body.run(wait(case))
    assert state(case) is StoredState.PENDING


def test_suspension_uses_no_attempt_and_is_not_a_retry(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1, last_error=b"earlier"))
    case.body.run(wait(case))
    row = case.body.run(get_job(case.keys, J1))
    assert isinstance(row, StoredJob)
    assert (row.state, row.uncounted, row.last_error) == (StoredState.SCHEDULED, 1, None)


def test_signal_to_a_job_that_is_being_moved_is_refused(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J2), attempts=0, state=b"dead", moved_to=b"x"))
    assert case.body.run(send_signal(case.keys, J2, "go", b"1")) == Locked(J2)


@pytest.mark.parametrize(("ahead_ms", "is_used"), [(-HOUR, False), (1_900, True), (HOUR, False)])
def test_outcome_takes_a_time_that_is_just_ahead_of_the_clock(case: Case, ahead_ms: int, is_used: bool) -> None:
    start(case)
    earliest = case.body.run_exact(load_journal(case.keys, J1)).now_ms + ahead_ms
    saved = case.body.run_exact(
        save_step(case.keys, J1, ONE, NewRecord("a", RecordKind.RESULT, not_before_ms=earliest))
    )
    assert isinstance(saved, Journal)
    assert (saved.steps[0].saved_at_ms == earliest) is is_used
