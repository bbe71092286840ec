"""What one attempt knows of its job's journal, and the rules for matching steps against it. No I/O.

The *journal* holds the stored outcomes of a job's steps, such as `ctx.step` and `ctx.sleep`. A task that waits ends its
attempt to free its slot, and later runs again from the top, while the journal answers the calls that it has made
before. That is a *replay*. The step runner in `aio.py` does the I/O, and asks `Replay` for each decision.

A step that has failed for good raises the same error in every replay. If that error kills the job, the step is
*marked*, so that an explicit retry of the dead job (a *revival*) *reopens* the step and calls its function again.

An *undo* is a function that reverses a finished step. After a job has failed for good or was cancelled, one more
attempt replays the task until it has *reached* each step that has an undo, and then runs the undos.

A *branch* is an asyncio task or thread that calls steps. A branch that waits while other branches work is *parked*. A
*rerun* is an operator's copy of a job, which *keeps* the results of the steps before a chosen step.
"""

import asyncio
import inspect
import itertools
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Final, Literal

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.errors import MissingKeyError
from echomq._utils.text import pluralize
from echomq.engine.tasks.context import RunningStep
from echomq.engine.tasks.retry import (
    AwaitKey,
    ControlFlow,
    DeadLetter,
    Fail,
    RetryPolicy,
    Snooze,
    Suspend,
    decide_retry,
    find_control_flow,
    list_leaves,
    retry_delay_ms,
)
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.job import ActiveBatch, ActiveJob
from echomq.errors import (
    COMPENSATED,
    DecodeError,
    InvalidTaskError,
    JobTimeoutError,
    StepFailedError,
)
from echomq.features.output.writer import OutputChange
from echomq.features.steps.branches import Branches
from echomq.features.steps.exceptions import FailedCalls
from echomq.features.steps.identity import InvalidItemsError
from echomq.features.steps.output import OutputOwners
from echomq.features.steps.rerun import OriginalSteps, explain_new_step
from echomq.features.steps.undo import REACH_TIMEOUT_S, StepCall, Undos
from echomq.features.transactions.selection import Transaction, Transactions
from echomq.protocol.steps.records import (
    IN_BRANCH,
    INSIDE,
    MAX_RECORDS,
    SMALL_VALUE_BYTES,
    Journal,
    NewRecord,
    Record,
    RecordKind,
    Suspension,
    describe_step,
    undo_name,
)
from echomq.protocol.validation import check_checkpoint, check_step_name
from echomq.serialization.codecs import InvalidValueError
from echomq.serialization.durable import LostResultError, codec_for, self_describing_codec
from echomq.serialization.encryption import check_decrypted, escape_marker
from echomq.serialization.envelope import RERUN_STEPS_HEADER
from echomq.serialization.hints import UnregisteredTypeError
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import ValueCodec

JournalReply = Journal | Literal["full", "lost", "missing"]
"""The result of reading or writing the journal, in a form that can be sent to a task process.
"full" means that the record does not fit, "lost" that the job was removed or claimed again, and "missing" that a
failover has lost an earlier record of this attempt.
"""

_MAX_CHECKPOINT_RESETS: Final = 1_000
"""A new checkpoint resets a job's attempts and crashes, but only during this many claims, so that retries end."""
_TOO_MANY: Final = f"cannot be stored: a job can have {MAX_RECORDS:,} steps. Use `ctx.iterate`, or several jobs"
_TOO_LARGE: Final = (
    "cannot be stored: the job's results are too large. Return references, or raise `EchoMQ(max_payload_bytes=...)`"
)
_UNCOMMITTED: Final = (
    "cannot be recorded while a database transaction has uncommitted changes, which a rollback would undo."
    " Begin and commit the transaction inside the step"
)
_CONCURRENT_WAIT: Final = (
    "waits in a concurrent branch, but a job can only wait as a whole. Wait in the task's own function, before or after"
    " the branches. `wait_for_signal` takes several signals and a timeout, and `wait_for` a group of jobs"
)
_UNBOUND_UNDO: Final = (
    "cannot have an undo, because `{0}` would have another value, or none, by the time that the undos are called. Use"
    " the step's result, which is the undo's argument, or bind the value: `undo=lambda result, {0}={0}: ...`"
)
_SKIPPED_UNDO: Final = (
    "has `undo` or `irreversible` inside another step or an item of `ctx.iterate`, which a replay skips."
    " An item that was left early counts too. Give the option to the enclosing step, or use a plain `for` loop"
)
_UNDO_WITH_CONCURRENT_LOOP: Final = (
    "cannot run, because a task with `undo` or `irreversible` cannot call `ctx.iterate` in a concurrent branch."
    " Put that loop inside a step, or move it to the task's own function"
)
_COMPENSATED: Final = NewRecord("stage", RecordKind.STAGE, COMPENSATED.encode(), is_progress=False)
_WAITS: Final = (RecordKind.SLEEP, RecordKind.WAIT, RecordKind.WORKFLOW)

_log: Final = logging.getLogger("echomq.worker")


def build_checkpoint(attempt: ActiveJob, data: bytes) -> NewRecord:
    """Return the record that replaces an attempt's checkpoint."""
    data = check_checkpoint(escape_marker(data))
    is_new = data != attempt.checkpoint_data and attempt.token <= _MAX_CHECKPOINT_RESETS
    return NewRecord("checkpoint", RecordKind.CHECKPOINT, data, is_progress=is_new)


def may_finish_steps(attempt: ActiveJob) -> bool:
    """Return whether the steps in progress are given the time to finish and be stored. A cancellation allows that."""
    return attempt.is_leased and attempt.stop_event in (None, Event.CANCEL)


class Replay:
    """The state of an attempt's steps, which its threads and asyncio tasks share.

    Attributes:
        policy: The retry policy of steps that have no options, with `max_attempts` and `backoff` set.
        output: Knows which step or item is emitting chunks.
        undos: The steps that an attempt which only runs undos has reached.
        steps: The stored steps by name.
        places: Where each step of this attempt was called, as in `Record.place`.
        signals: The stored signals by the names of their records, oldest first.
        journal: The journal as it was last loaded, or None if it has yet to be.
        loader: The step that is loading the journal for the first time.
        interruption: The exception that has ended the attempt. It stands even if the task catches it.
        has_saved_call: Whether any call has had its outcome stored.
        is_concurrent: Whether a branch has called a step, in this attempt or an earlier one.
        last_saved_ms: The latest time among the stored steps.
        loops: The names of the iterations that are running, oldest first.
        unsaved: By the name of an iteration, the record of its last finished item, if that has yet to be stored.
    """

    def __init__(
        self,
        attempt: ActiveJob,
        types: TypeRegistry,
        policy: RetryPolicy,
        transactions: Transactions,
        change_output: Callable[[OutputChange], None],
    ) -> None:
        self.attempt = attempt
        self.types = types
        self.policy = policy
        self.branches = Branches(attempt)
        self.output = OutputOwners(self.branches, change_output)
        self.undos = Undos()
        self.steps: dict[str, Record] = {}
        self.places: dict[str, str] = {}
        self.signals: dict[str, Record] = {}
        self.journal: Journal | None = None
        self.loader: str | None = None
        self._replied_at_ms = self._clock_offset_ms = 0
        self.interruption: BaseException | None = None
        self.has_saved_call = False
        self.is_concurrent = False
        self.last_saved_ms = 0
        self.loops: list[str] = []
        self.unsaved: dict[str, NewRecord] = {}
        self._has_undo = self._has_concurrent_loop = False
        self._transactions = transactions
        self._original = OriginalSteps.parse(attempt.headers.get(RERUN_STEPS_HEADER, ""))
        self._claimed_at = SYSTEM_CLOCK.monotonic()  # When the task last called a step.
        self._taken: set[str] = set()  # The signals that a wait has received.
        # The order in which steps were called, and in which they raised their final errors.
        self._order = itertools.count(1)
        self._claims: dict[str, int] = {}
        self._raised: dict[str, int] = {}
        # By the name of the step: what its function has raised in this attempt, and the final error that the task got.
        self._originals: dict[str, BaseException] = {}
        self._failures: dict[str, BaseException] = {}

    @property
    def now_ms(self) -> int:
        """The server's time as of its last reply, plus the time since."""
        return SYSTEM_CLOCK.monotonic_ms() + self._clock_offset_ms

    @property
    def enclosing_step(self) -> RunningStep | None:
        """The step whose function the caller is in, if any."""
        return RunningStep.of(self.attempt)

    @property
    def is_undoing(self) -> bool:
        """Whether the job has failed for good or was cancelled, so that this attempt only runs its undos."""
        return self.attempt.earlier.ending is not None

    @property
    def missing_undos(self) -> list[str]:
        """The steps that the task has yet to reach before its undos can run."""
        assert self.journal is not None
        return self.undos.find_missing(self.journal)

    @cached_property
    def latest_results(self) -> set[str]:
        """The names of the steps whose results may have made the task raise, because no step finished after them.

        A step with an undo that was interrupted can finish after the job has failed, and so hide the result that the
        task saw last. The set therefore has the latest step with an undo, and the latest step without one.
        """
        assert self.journal is not None
        results = [step for step in self.journal.steps if step.kind is RecordKind.RESULT and not step.is_undo]
        names = [step.name for step in sorted(results, key=lambda step: step.saved_at_ms)]
        with_undo = [name for name in names if undo_name(name) in self.steps]
        without_undo = [name for name in names if undo_name(name) not in self.steps]
        return {*with_undo[-1:], *without_undo[-1:]}

    def bound_earlier_undos(self, step: Record) -> int:
        """Return a record number such that the undos below it had been declared when a step got its outcome.

        The step's own number dates from its first failure, if it had one. The time of its last write says more, unless
        that write has marked the step after later steps had cleaned up.
        """
        assert self.journal is not None
        if step.revival and self.journal.stage:
            return step.number
        undos = [each for each in self.journal.steps if each.is_undo]
        earlier = [each.number + 1 for each in undos if each.saved_at_ms - each.duration_ms < step.saved_at_ms]
        return max([step.number, *earlier])

    def apply(self, name: str, reply: JournalReply) -> Journal:
        """Take in a reply to a request of this step, or raise if the attempt cannot continue."""
        if reply == "lost":
            raise self.interrupt(asyncio.CancelledError("the job was removed or claimed again"))
        if reply == "missing":
            _log.warning("Job %s: a failover has lost some of its steps, which will run again", self.attempt.job_id)
            raise self.interrupt(Snooze(0))
        if reply == "full":
            raise self.fail(name, _TOO_MANY if len(self.steps) >= MAX_RECORDS else _TOO_LARGE)
        try:
            for record in (*reply.steps, *reply.signals):
                check_decrypted(None, record.value, f"step or signal {record.subject!r}")
        except DecodeError as error:
            raise self.reject(error) from None
        if reply.now_ms:
            self._replied_at_ms, self._clock_offset_ms = reply.now_ms, reply.now_ms - SYSTEM_CLOCK.monotonic_ms()
        for record in reply.steps:
            self.steps[record.name] = record
            self.is_concurrent = self.is_concurrent or record.place == IN_BRANCH
            self.last_saved_ms = max(self.last_saved_ms, record.saved_at_ms)
            if record.kind is RecordKind.RECEIVED:
                self._taken.add(record.value.decode(errors="replace"))
        self.signals.update({record.name: record for record in reply.signals})
        return reply

    # Starting a step

    def claim(self, name: str, kind: RecordKind) -> None:
        """Reserve a name, or raise if its step cannot start."""
        check_step_name(name)
        self.check_stop()
        if isinstance(self.attempt, ActiveBatch) or self.attempt.batch is not None or not self.attempt.is_leased:
            raise InvalidTaskError(self.attempt.task_name, "steps and waits cannot be used in a batch task or a hook")
        enclosing = self.enclosing_step
        if enclosing and kind in _WAITS:
            raise self.fail(name, "waits inside another step. Call it from the task's own function")
        if kind in _WAITS and not self.branches.is_main:
            raise self._refuse(name, _CONCURRENT_WAIT)
        if self._claims.setdefault(name, claim := next(self._order)) != claim:
            raise self._refuse(name, "is used twice. Give each call its own name, such as f'charge-{item_id}'")
        self.places[name], self._claimed_at = self._find_place(enclosing), SYSTEM_CLOCK.monotonic()
        if self.places[name] and not self.branches.is_main:
            self.is_concurrent = True
        if enclosing is not None:
            enclosing.nested.append(name)
            # A nested step began with its enclosing step, so `_find_later_steps` must not count it separately.
            self._claims[name] = 0
        elif kind is RecordKind.CURSOR and not self.branches.is_main:
            self._has_concurrent_loop = True
            self._check_undos_reachable(name)

    @contextmanager
    def run_loop(self, name: str) -> Iterator[None]:
        """List an iteration in `loops` for the duration of the block."""
        self.loops.append(name)
        try:
            yield
        finally:
            self.loops.remove(name)

    def _find_place(self, enclosing: RunningStep | None) -> str:
        outer = self.output.enclosing_iteration if enclosing is None else enclosing.name
        if outer is None:
            return "" if self.branches.is_main else IN_BRANCH
        outer_place = self.places.get(outer, "")
        return outer_place if outer_place.startswith(INSIDE) else INSIDE + outer

    def declare(self, call: StepCall, *, has_options: bool) -> None:
        """Check the options of a step that has been claimed, and keep its undo if this attempt has to run it."""
        affects_undos = call.affects_undos
        if affects_undos and (self.enclosing_step or self.output.enclosing_iteration):
            raise self._refuse(call.name, _SKIPPED_UNDO)
        if has_options and self.enclosing_step:
            raise self.fail(call.name, "is retried with the step that encloses it. Give the options to that one")
        if affects_undos:
            self._has_undo = True
            self._check_undos_reachable(call.name)
        if self.is_undoing:
            self.undos.reach(call)
        elif call.undo is not None and (variable := self.undos.find_unbound(call.undo)) is not None:
            raise self.fail(call.name, _UNBOUND_UNDO.format(variable))

    def _check_undos_reachable(self, name: str) -> None:
        """Refuse a task with both undos and a concurrent `ctx.iterate`, whose replay might never reach the undos."""
        if self._has_undo and self._has_concurrent_loop and not self.is_undoing:
            raise self.fail(name, _UNDO_WITH_CONCURRENT_LOOP)

    def find(self, name: str, kind: RecordKind) -> Record | None:
        """Return the stored step, or None if it is new."""
        if (record := self.steps.get(name)) is not None and kind is not record.kind.call:
            raise self.fail(name, f"was stored as a {record.kind.call} before. Give the new step another name")
        return record

    def has_stored(self, record: NewRecord) -> bool:
        """Return whether the journal already has a record with this name and value."""
        return (stored := self.steps.get(record.name)) is not None and stored.value == record.value

    def check_room(self, name: str) -> None:
        """Raise unless a record can be stored."""
        if name not in self.steps and len(self.steps) >= MAX_RECORDS:
            raise self.fail(name, _TOO_MANY)

    def awaits_kept_steps(self, name: str) -> bool:
        """Return whether a step of a rerun's copy has to wait, because another branch may yet replay a kept step.

        A step that the original never recorded may be a kept step under another name. It therefore only runs once all
        kept steps have been replayed. This fails the job if that can no longer be expected.
        """
        if (original := self._original) is None or original.repeats(name) or self.is_undoing:
            return False
        required = original.find_required(list(self.steps.values()))
        if not (missing := [step for step in required if step.name not in self.places]):
            self._original = None  # No later step needs this check.
            return False
        # The task's own function has passed the steps that it should have called itself.
        passed = [step for step in missing if self.branches.is_main and step.place != IN_BRANCH]
        if passed or SYSTEM_CLOCK.monotonic() - self._claimed_at >= REACH_TIMEOUT_S:
            raise self.fail(name, explain_new_step(name, (passed or missing)[0].name, self.attempt.job_id))
        return True

    def is_due(self, retry: Record) -> bool:
        """Return whether to retry a failed step now.

        If the job was woken early, as by an operator, the step with the earliest due time counts as due.
        """
        assert self.journal is not None
        return retry.due_ms <= max(self.now_ms, min(step.due_ms for step in self.journal.steps if step.due_ms))

    def check_committed(self, name: str) -> list[Transaction]:
        """Return the caller's open transactions, or fail if a rollback could undo what is about to be recorded."""
        transactions = self._transactions.list_open()
        if transactions and any(transaction.has_changes for transaction in transactions):
            raise self.fail(name, _UNCOMMITTED)
        return transactions

    # Failures

    def classify_failure(
        self, step: RunningStep, error: BaseException, policy: RetryPolicy, *, earlier_steps: int, is_first: bool
    ) -> NewRecord:
        """Return the record for a call that has raised, or raise if the exception is not the step's failure.

        `is_first` says that no call has been stored in this attempt yet. Only such a call has had the job's whole
        timeout, so only for such a call is a timeout the step's failure. A later call that times out is repeated in the
        next attempt, unless the job must not start twice.
        """
        event, message = self.attempt.stop_event, self.attempt.stop_message
        if error is self.interruption:
            raise error
        if event is Event.TIME_OUT:
            if not (is_first or self.attempt.starts_once):
                raise self.interrupt(Snooze(0))
            error = JobTimeoutError(message).with_traceback(error.__traceback__)
        elif event is not None and (step.has_seen_stop or event is not Event.CANCEL):
            # The request to stop has probably caused the exception, so the call does not count as failed.
            raise self.interrupt(asyncio.CancelledError(message))
        if not all(isinstance(leaf, Exception | JobTimeoutError | ControlFlow) for leaf in list_leaves(error)):
            raise error
        calls = step.retries + 1
        decision = decide_retry(policy, error, calls)
        if isinstance(decision, Snooze):
            raise self.interrupt(decision)
        visible = _as_exception(describe_step(step.name), error)
        value = FailedCalls.of(visible, self_describing_codec(self.types), calls, earlier_steps).encode()
        self._originals[step.name] = visible.with_traceback(error.__traceback__)
        if isinstance(decision, Fail) or step.is_last_attempt:
            return NewRecord(step.name, RecordKind.FAILED, value)
        self._originals[step.name] = error
        # The retry calls the nested steps again, so free their names.
        for name in step.nested:
            del self._claims[name]
        assert policy.backoff is not None
        delay_ms = retry_delay_ms(decision, policy.backoff, calls, SYSTEM_RANDOM)
        return NewRecord(step.name, RecordKind.RETRYING, value, delay_ms)

    def log_retry(self, name: str) -> None:
        """Report a failure that is retried within the attempt, which other branches have kept running."""
        if (error := self._originals.pop(name, None)) is not None:
            _log.warning("Job %s: retrying a step after %s", self.attempt.job_id, type(error).__name__)

    def final_error(self, record: Record, error: BaseException | None = None) -> BaseException:
        """Return the exception that a failed step raises in the task. It is a copy, so that every attempt agrees."""
        name, note = record.name, f"Step {record.name!r} raised this."
        copy = error or FailedCalls.parse(record.value).rebuild(self_describing_codec(self.types), note=note)
        self._failures[name], self._raised[name] = copy, next(self._order)
        return copy

    def is_reopened(self, record: Record) -> bool:
        """Return whether a step has to run again, because it ended the job and someone has since retried the job."""
        is_open = not self.is_undoing or record.is_undo
        return is_open and self.journal is not None and 0 < record.revival <= self.journal.revivals

    def mark(self, record: Record, *, ends_job: bool) -> NewRecord:
        """Return the write that decides whether the next explicit retry reopens a step."""
        assert self.journal is not None
        revival = self.journal.revivals + 1 if ends_job else 0
        return NewRecord(record.name, record.kind, record.value, revival=revival, is_progress=False)

    # Ending the attempt

    def interrupt(self, error: BaseException) -> BaseException:
        """End the attempt, and return the exception to raise. The first reason is kept, unless a `Fail` follows."""
        if self.interruption is None or isinstance(error, Fail):
            self.interruption = error
        return self.interruption

    def fail(self, name: str, problem: str) -> BaseException:
        """Dead-letter the job because of a mistake in its code, which a retry would repeat."""
        error = Fail(f"Step {name!r} {problem}.")
        if self.attempt.earlier.ending is not None and not self.undos.lock.locked():
            return error  # The job has failed already, and the attempt must last until its undos have run.
        return self.interrupt(error)

    def _refuse(self, name: str, problem: str) -> BaseException:
        """Like `fail`, but a call that is only replayed to reach the undos does not interrupt the attempt.

        Another branch may already be running the undos, and must not be interrupted.
        """
        is_replayed = self.is_undoing and not self.enclosing_step
        return Fail(f"Step {name!r} {problem}.") if is_replayed else self.fail(name, problem)

    def reject(self, error: DecodeError) -> BaseException:
        """End the attempt because of data that cannot be decrypted, which the task must not take for a failure."""
        return self.interrupt(AwaitKey(error.key_id) if isinstance(error, MissingKeyError) else Fail(str(error)))

    def check_stop(self) -> None:
        """Raise if the attempt is over."""
        if (message := self.attempt.stop_message) is not None:
            self.interrupt(asyncio.CancelledError(message))
        if self.interruption is not None:
            raise self.interruption

    def postpone_if_stopped(self) -> None:
        """Raise if the attempt was asked to stop. If it has stored an outcome, snooze, which uses up no attempt."""
        if (message := self.attempt.stop_message) is not None:
            raise self.interrupt(Snooze(0) if self.has_saved_call else asyncio.CancelledError(message))

    def check_waiting(self) -> None:
        """Like `check_stop`, for a waiting branch. Also raises if the attempt has ended and left the branch behind."""
        if not self.attempt.is_leased:
            self.interrupt(asyncio.CancelledError(self.attempt.stop_message))
        self.check_stop()

    def suspend(self, wait: Suspension, error_of: str | None = None) -> BaseException:
        """End the attempt until a wait is over. If the wait is for a retry, `error_of` names the failed record."""
        return self.interrupt(Suspend(wait, self._replied_at_ms, self._originals.get(error_of or "")))

    def respect_backoff(self, interruption: BaseException) -> BaseException:
        """Turn a snooze into a suspension if a concurrent step is still waiting for its retry.

        A job that snoozes, as in a shutdown, may continue at once. The next attempt would take its early start for an
        operator's request, and would retry that step before its backoff has passed.
        """
        retries = [record for record in self.steps.values() if record.kind is RecordKind.RETRYING]
        first = min(retries, key=lambda record: record.due_ms, default=None)
        if type(interruption) is not Snooze or self.is_undoing or first is None or first.due_ms <= self.now_ms:
            return interruption
        wait = Suspension(first.name, first.due_ms, is_backoff=True)
        return Suspend(wait, self._replied_at_ms, self._originals.get(first.name))

    def check_parked(self) -> None:
        """Suspend the job until the first wait of its parked steps is over, unless another step is in progress."""
        if self.attempt.is_leased and (self.attempt.stop_message is not None or not self.branches.running):
            waits = list(self.branches.parked.values())
            self.suspend(Suspension.merge(waits), next((w.step for w in waits if w.step in self._originals), None))
        self.check_waiting()

    def conclude(self, error: BaseException) -> tuple[BaseException, list[NewRecord]]:
        """Return the exception that decides the outcome of an attempt that has raised, and the writes to make.

        If the error of a step that has failed for good has caused `error`, a retry would only raise it again. The job
        is therefore dead-lettered, and the step is marked. If later steps began after that failure, they may have
        cleaned up, so a job that is dead-lettered here is recorded as *compensated*.
        """
        if any(isinstance(leaf, InvalidItemsError) for leaf in list_leaves(error)):
            return DeadLetter("a retry would be refused too", error), []
        failed = [] if isinstance(find_control_flow(error), Snooze) else self._find_failed(error, follows_context=True)
        # `failed` also has the steps whose errors the task was handling when it raised. `causes` only has the steps
        # whose errors the task has let through, or has chained with `raise ... from`.
        causes = self._find_failed(error, follows_context=False)
        later = [name for step in failed for name in self._find_later_steps(step)]
        if not failed or (later and not (causes or isinstance(error, Fail) or self.attempt.is_last_attempt)):
            # An ordinary failure of the job. Any failed step stays final, so a retry takes the same path.
            return error, []
        # The task got copies of the errors. Use the original tracebacks, which show where each function has raised.
        for name, original in list(self._originals.items()):
            if error is (copy := self._failures.get(name)):
                vars(original).update(vars(error) | vars(original))  # Tracing marks the errors that it has seen.
                error = original
            elif copy is not None:
                copy.__traceback__, copy.__cause__ = original.__traceback__, original.__cause__
        marks = [self.mark(step, ends_job=True) for step in self._to_reopen(failed, has_cleaned_up=bool(later))]
        if later:
            reason = f"step {later[0]!r} began after this failure, and may have cleaned up"
            return DeadLetter(reason, error, is_compensated=True), [_COMPENSATED, *marks]
        return DeadLetter(_describe_failure(causes[0]), error) if causes else error, marks

    def take_errors(self) -> list[BaseException]:
        """After the task has exited, return and forget its exceptions. Also drop its undos and their closures."""
        errors = [*self._originals.values(), *self._failures.values()]
        self._originals, self._failures, self.undos = {}, {}, Undos()
        if self.interruption is not None:
            errors.append(self.interruption)
            self.interruption = asyncio.CancelledError("the task has ended")  # A branch may outlive the task.
        return errors

    def expects_undos(self, before: float) -> bool:
        """Return whether another branch may yet reach a missing undo whose record number is less than `before`."""
        assert self.journal is not None
        return self.undos.expects_any(self.journal, self.steps, before=before, is_main=self.branches.is_main)

    def may_reach_undos(self, error: BaseException) -> bool:
        """Return whether a replay that has raised before it reached all its undos is worth repeating."""
        if isinstance(error, asyncio.CancelledError) or self._find_failed(error, follows_context=False):
            return False
        decision = decide_retry(self.policy, error, 1)
        return isinstance(decision, Snooze) or not (isinstance(decision, Fail) or self.attempt.is_last_attempt)

    def end_undos(self, failed: Sequence[Record], missing: Sequence[str]) -> BaseException:
        """End the job. The server adds the original error if undos are left."""
        problems = [_describe_failure(step) + f": {FailedCalls.parse(step.value).describe()}" for step in failed]
        if missing:
            names = ", ".join(map(repr, missing))
            advice = "restore that code"
            if (refused := self.undos.refused) is not None:
                advice = f"{refused!r} came first and cannot run now. If it is new, move it later. Otherwise, {advice}"
            problems.append(f"the task did not reach {names} with `undo` or `irreversible`; {advice}")
        error = self._originals.get(failed[0].name) if failed else None
        earlier = self.attempt.earlier
        reason = "; ".join(problems) or earlier.ending or ""
        return self.interrupt(DeadLetter(reason, error, is_cancelled=earlier.is_cancelled and not problems))

    def refuse_second_call(self, names: Sequence[str]) -> BaseException:
        """End the job before its undos, which depend on steps whose only call was interrupted."""
        reason = (
            f"the call of {', '.join(map(repr, names))} was interrupted, and max_attempts=1 allows no second one."
            " Retry the job to repeat that call and then run the undos"
        )
        return self.interrupt(DeadLetter(reason, None))

    def _find_failed(self, error: BaseException, *, follows_context: bool) -> list[Record]:
        """Return the steps whose final errors have led to `error`."""
        names, seen, unvisited = {id(each): name for name, each in list(self._failures.items())}, set(), [error]
        while unvisited:
            if id(each := unvisited.pop()) in seen:
                continue
            seen.add(id(each))
            # Stop at a step's error. If that step failed while it handled an earlier step's failure, the earlier
            # failure stays final.
            if id(each) not in names:
                sources = each.__cause__, each.__context__ if follows_context else None
                unvisited += [source for source in sources if source is not None]
                unvisited += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        return [self.steps[name] for key, name in names.items() if key in seen]

    def _find_later_steps(self, failed: Record) -> list[str]:
        """Return the steps that began after a step had raised its final error, and that may therefore handle it."""
        raised_at = self._raised.get(failed.name)
        return [
            step.name
            for step in list(self.steps.values())
            if raised_at and self._claims.get(step.name, 0) > raised_at and step.number > failed.number
            if step.kind.call not in (RecordKind.SLEEP, RecordKind.WAIT)
        ]

    def _to_reopen(self, failed: Sequence[Record], *, has_cleaned_up: bool) -> list[Record]:
        """Return the steps that an explicit retry should run again: those in `failed`, and any that failed beside them.

        `asyncio.gather` and thread pools raise only one exception, so `failed` lacks the other concurrent failures.
        """
        starts = [FailedCalls.parse(step.value).earlier_steps for step in failed if step.kind is RecordKind.FAILED]
        alongside = [
            step
            for step in list(self.steps.values())
            if step.kind is RecordKind.FAILED and step not in failed and step.number > min(starts, default=MAX_RECORDS)
            if not step.is_undo and (has_cleaned_up or not self._find_later_steps(step))
        ]
        return [step for step in failed if step.kind is RecordKind.FAILED or not has_cleaned_up] + alongside

    # Values

    def codec(self, name: str, hint: object) -> ValueCodec:
        """Return the codec for the value of a step."""
        try:
            return codec_for(hint, self.types)
        except UnregisteredTypeError as error:
            raise self.fail(name, f"cannot be stored: {str(error).rstrip('.')}") from None

    def encode(self, name: str, codec: ValueCodec, value: object) -> bytes:
        """Serialize the value of a step."""
        if inspect.iscoroutine(value):
            value.close()
            raise self.fail(name, "has an async function. Use `await ctx.astep(...)` in an async task")
        return codec.encode(value, with_tags=True)

    def decode(self, name: str, codec: ValueCodec, stored: bytes) -> Any:
        """Deserialize the value of a step."""
        try:
            return codec.decode(stored)
        except LostResultError as error:
            advice = "A retry does not call it again, so finish this job by hand. Make it return small, plain data"
            raise self.fail(name, f"has finished, but {error.reason}. {advice}") from None
        except InvalidValueError as error:
            problem = f"has a stored value that does not match its type: {error.describe().rstrip('.')}"
            advice = "Correct the code, such as the annotation, and retry the job. The step will not run again"
            raise self.fail(name, f"{problem}. {advice}") from error

    def take_signal(
        self, wait: Record, names: Sequence[str], codec: ValueCodec, rejections: dict[str, NewRecord]
    ) -> Record | None:
        """Reserve the oldest valid signal that arrived in time for a wait, and that no other wait has received.

        Signals with an invalid value are skipped. The last such signal of each name is added to `rejections`.
        """
        for signal in list(self.signals.values()):
            if signal.signal_name not in names or signal.saved_at_ms > wait.due_ms or signal.name in self._taken:
                continue
            try:
                codec.decode(signal.value)
            # A sender that passes the wrong type must not dead-letter the job.
            except InvalidValueError as error:
                name, _, signal_id = signal.name.partition(" ")
                value = f"{signal_id} {error.describe()}".encode(errors="replace")[:SMALL_VALUE_BYTES]
                rejections[name] = NewRecord(f"{name}\t", RecordKind.REJECTED, value, is_progress=False)
                continue
            self._taken.add(signal.name)
            return signal
        return None


def _as_exception(step: str, error: BaseException) -> Exception:
    return error if isinstance(error, Exception) else StepFailedError(step, str(find_control_flow(error) or error))


def _describe_failure(step: Record) -> str:
    if step.kind is RecordKind.WORKFLOW:
        return "retry this job to continue the workflow"
    attempts = pluralize(FailedCalls.parse(step.value).calls, "attempt")
    return f"{'the undo of ' if step.is_undo else ''}step {step.subject!r} failed after {attempts}"
