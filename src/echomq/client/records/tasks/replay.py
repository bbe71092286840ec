"""What one attempt knows of its job's journal, and the rules for matching steps against it. No I/O.

A Python frame cannot outlive its worker, and keeping one would hold a slot. A task that waits therefore ends its
attempt, and later runs again from the top while the journal answers the calls that it has made before.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol

from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.errors import MissingKeyError
from echomq._utils.text import pluralize
from echomq.client.records.tasks.branches import Branches, Handler
from echomq.client.records.tasks.output import OutputChange, OutputOwners
from echomq.errors import CANCELLED, TIMED_OUT, DecodeError, InvalidTaskError, JobTimeoutError, StepFailedError
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.protocol.steps.records import (
    MAX_RECORDS,
    SMALL_VALUE_BYTES,
    Journal,
    NewRecord,
    Record,
    RecordKind,
    Stage,
    Suspension,
)
from echomq.protocol.validation import check_step_name
from echomq.tasks.context import RunningStep
from echomq.tasks.retry import (
    ControlFlow,
    DeadLetter,
    Fail,
    Retry,
    RetryPolicy,
    Snooze,
    Suspend,
    decide_retry,
    defer_for_key,
    find_control_flow,
)
from echomq.tasks.serialization.codecs import InvalidValueError
from echomq.tasks.serialization.encryption import check_decrypted
from echomq.tasks.serialization.exceptions import FailedCalls
from echomq.tasks.serialization.hints import UnregisteredTypeError
from echomq.tasks.serialization.steps import LostResultError, codec_for
from echomq.tasks.serialization.tags import TypeRegistry
from echomq.tasks.serialization.values import ValueCodec
from echomq.tasks.transactions import Transaction, Transactions

JournalReply = Journal | Literal["full", "lost"]
"""The result of reading or writing the journal, in a form that can be sent to a task process."""

_TOO_MANY: Final = f"cannot be stored: a job can have {MAX_RECORDS:,} steps. Use `ctx.iterate`, or several jobs"
_TOO_LARGE: Final = (
    "cannot be stored: the job's results are too large. Return references, or raise `EchoMQ(max_payload_bytes=...)`"
)
_UNCOMMITTED: Final = (
    "cannot be recorded while a database transaction has uncommitted changes, which a rollback would undo."
    " Begin and commit the transaction inside the step"
)
_WAITS: Final = (RecordKind.SLEEP, RecordKind.WAIT, RecordKind.WORKFLOW)

_log: Final = logging.getLogger("echomq.worker")


class RunningAttempt(Handler, Protocol):
    """The parts of the worker's `ActiveJob` that steps use. That class documents them."""

    job_id: JobId
    token: Token
    task_name: str
    checkpoint_data: bytes | None

    @property
    def cancellation(self) -> str | None:
        """The error to end with, if this attempt only cleans up."""
        ...

    @property
    def is_leased(self) -> bool:
        """Whether the worker is still renewing the job's lease."""
        ...

    @property
    def has_journal(self) -> bool:
        """Whether the code that is running may use steps."""
        ...

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job has no attempts left after this one."""
        ...

    @property
    def stop_message(self) -> str | None:
        """Why the task should stop, if it should."""
        ...


class Replay:
    """The state of an attempt's steps, which its threads and asyncio tasks share.

    Attributes:
        policy: The retry policy of steps that have no options, with `max_attempts` and `backoff` set.
        output: Knows which step or item is emitting chunks.
        steps: The stored steps by name.
        signals: The stored signals by the names of their records, oldest first.
        journal: The journal as it was last loaded, or None if it has yet to be.
        loader: The step that is loading it for the first time.
        replayed_at: When a stored step was last reached, on the monotonic clock.
        interruption: The exception that has ended the attempt. It stands even if the task catches it.
        is_calling: Whether this attempt has set `Stage.CALLING`, or has taken it over from an earlier one.
        unsaved: The steps that may have had an effect, and whose outcome has not been stored.
        has_saved_call: Whether any call has had its outcome stored.
    """

    def __init__(
        self,
        attempt: RunningAttempt,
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
        self.steps: dict[str, Record] = {}
        self.signals: dict[str, Record] = {}
        self.journal = Journal() if attempt.token == 1 else None
        self.loader: str | None = None
        self._replied_at_ms = self._clock_offset_ms = 0
        self.replayed_at = -math.inf
        self.interruption: BaseException | None = None
        self.is_calling = self.has_saved_call = False
        self.unsaved: set[str] = set()
        self._transactions = transactions
        self._handled: dict[str, Record] = {}
        self._claims: dict[str, object] = {}
        self._consumers: dict[str, str] = {}
        # By the name of the step: its error that is being retried, its final error, and the error that it handles.
        self._retried: dict[str, BaseException] = {}
        self._failures: dict[str, BaseException] = {}
        self._cleanups: dict[str, BaseException] = {}
        self._cleanup_positions: dict[int, int] = {}  # Where in the output each began, by the id of its exception.
        # By the name of a failed step: the next step of the task's own function.
        self._sequels: dict[str, str] = {}

    @property
    def now_ms(self) -> int:
        """The server's time as of its last reply, plus the time since."""
        return SYSTEM_CLOCK.monotonic_ms() + self._clock_offset_ms

    @property
    def is_ending(self) -> bool:
        """Whether no further step can start."""
        return self.interruption is not None or self.attempt.stop_message is not None

    @property
    def enclosing_step(self) -> RunningStep | None:
        """The step whose function the caller is in, if any."""
        return RunningStep.of(self.attempt)

    @property
    def may_finish_calls(self) -> bool:
        """Whether the steps in progress are given the time to finish."""
        message = self.attempt.stop_message
        return self.attempt.is_leased and (message is None or message.startswith(CANCELLED))

    @property
    def was_calling(self) -> bool:
        """Whether the journal had `Stage.CALLING` when it was loaded."""
        return self.journal is not None and self.journal.stage == Stage.CALLING

    @property
    def has_unreached_steps(self) -> bool:
        """Whether the journal has steps that this attempt has not called."""
        return any(record.subject not in self._claims for record in list(self.steps.values()))

    def apply(self, name: str, reply: JournalReply) -> Journal:
        """Take in a reply to a request of this step, or raise if the attempt cannot continue."""
        if reply == "lost":
            raise self.interrupt(asyncio.CancelledError("the job was removed or claimed again"))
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
            if record.kind is RecordKind.RECEIVED:
                self._consumers[record.value.decode(errors="replace")] = record.name
            elif record.kind is RecordKind.HANDLED:
                self._handled[record.subject] = record
        self.signals.update({record.name: record for record in reply.signals})
        return reply

    # Starting a step

    def claim(self, name: str, kind: RecordKind) -> None:
        """Reserve a name, or raise if its step cannot start."""
        check_step_name(name)
        handled = self.branches.handled_error()
        # The job is about to run again, so it is too early for the steps of a `finally` block.
        if isinstance(handled, Snooze) or (isinstance(handled, Retry) and not self.attempt.is_last_attempt):
            self.interrupt(handled)
        self.check_stop()
        if not self.attempt.has_journal:
            raise InvalidTaskError(self.attempt.task_name, "steps and waits cannot be used in a batch task or a hook")
        if self.enclosing_step and kind in _WAITS:
            raise self.fail(name, "waits inside another step. Call it from the task's own function")
        if self._claims.setdefault(name, claim := object()) is not claim:
            raise self.fail(name, "is used twice. Give each call its own name, such as f'charge-{item_id}'")
        if (enclosing := self.enclosing_step) is not None:
            enclosing.nested.append(name)
        elif handled is not None:
            self._cleanups[name] = handled
            self._cleanup_positions.setdefault(id(handled), self.output.position)
        elif len(self._failures) > len(self._sequels) and self.branches.is_main:
            self._sequels = dict.fromkeys(list(self._failures), name) | self._sequels

    def advance(self, name: str, item: str = "") -> None:
        """Move the caller past a step, or on to an item. Clean-ups do not count, as a later attempt may miss them."""
        if name not in self._cleanups and not self.enclosing_step:
            self.branches.position = name + item

    def find(self, name: str, kind: RecordKind) -> Record | None:
        """Return the stored step, or None if it is new."""
        if (record := self.steps.get(name)) is None:
            if len(self.steps) >= MAX_RECORDS:
                raise self.fail(name, _TOO_MANY)
            return None
        if kind is not record.kind.call:
            raise self.fail(name, f"was stored as a {record.kind.call} before. Give the new step another name")
        self.replayed_at = SYSTEM_CLOCK.monotonic()
        return record

    def check_committed(self, name: str) -> list[Transaction]:
        """Return the caller's open transactions, or fail if a rollback could undo what is about to be recorded."""
        transactions = self._transactions.list_open()
        if any(transaction.has_changes for transaction in transactions):
            raise self.fail(name, _UNCOMMITTED)
        return transactions

    def must_cancel(self, *, is_pause: bool = False) -> bool:
        """Return whether the job is cancelled, and the caller's unfinished step is no part of a clean-up.

        An `except` block that recovers from an ordinary error may wait for days, so such a pause is cancelled too.
        """
        if self.attempt.cancellation is None or self.enclosing_step:
            return False
        blocks = self.branches.cleanup_blocks()
        return "unwinding" not in blocks if is_pause and not self.branches.are_cancelled else not blocks

    # Exceptions from outside any step. A later attempt may not get one again, and must not ship what has been refunded.

    def record_handled(self, name: str) -> NewRecord | None:
        """Return the record to store before this step, if it is the first to clean up after such an exception."""
        error = self._cleanups.get(name)
        if not isinstance(error, Exception | ControlFlow):
            return None
        is_of_step = bool(self._find_steps(self._failures, error, follows_context=False))
        if is_of_step or any(self._cleanups.get(step) is error for step in list(self._handled)):
            return None
        stored = FailedCalls.of(_as_exception(name, error), self.codec(name, Any))
        passed_steps = self._cleanup_positions[id(error)]
        value = replace(stored, position=self.branches.position, passed_steps=passed_steps).encode()
        return NewRecord(f"{name}\terror", RecordKind.HANDLED, value, is_progress=False)

    def find_missed(self, name: str) -> Record | None:
        """Return such a record, if an earlier attempt has cleaned up where this one has reached an unfinished step."""
        for cleanup, handled in list(self._handled.items()):
            if cleanup in self._claims or self.is_reopened(handled) or self.enclosing_step:
                continue
            is_its_cleanup = name in self._cleanups and handled.name in self._cleanups
            has_followed_it = name in self.steps and self.steps[name].number > handled.number
            if (
                not (is_its_cleanup or has_followed_it)
                and FailedCalls.parse(handled.value).position == self.branches.position
            ):
                return handled
        return None

    def missed_error(self, handled: Record) -> BaseException:
        """Return a copy of the exception of such a record. If it leaves the task, the job counts as cleaned up."""
        note = f"An earlier attempt raised this outside a step, and began step {handled.subject!r} to handle it."
        stored = FailedCalls.parse(handled.value)
        self.output.discount_step(stored.passed_steps)
        copy = stored.rebuild(self.codec(handled.subject, Any), note=note)
        return self._cleanups.setdefault(handled.name, copy)

    # Failures

    def classify_failure(
        self, step: RunningStep, error: BaseException, policy: RetryPolicy, *, earlier_steps: int, is_first: bool
    ) -> NewRecord:
        """Return the record for a call that has raised, or raise if the exception is not the step's failure.

        Only a call that `is_first` in its attempt has had the whole timeout. Another is repeated in the next attempt.
        """
        message = self.attempt.stop_message
        if error is self.interruption:
            raise error
        if message is None or (step.has_seen_stop and message.startswith(CANCELLED)):
            self.unsaved.discard(step.name)  # The task's own code has ended the call.
        if message is not None and message.startswith(TIMED_OUT):
            if not is_first:
                raise self.interrupt(Snooze(0))
            error = JobTimeoutError(message).with_traceback(error.__traceback__)
        elif message is not None and (step.has_seen_stop or not message.startswith(CANCELLED)):
            raise self.interrupt(asyncio.CancelledError(message))  # The stop is the likely cause.
        if not isinstance(error, Exception) and find_control_flow(error) is None:
            raise error
        calls = step.retries + 1
        decision = decide_retry(policy, error, calls)
        if isinstance(decision, Snooze):
            raise self.interrupt(decision)
        visible = _as_exception(step.name, error)
        value = FailedCalls.of(visible, self.codec(step.name, Any), calls, earlier_steps).encode()
        if isinstance(decision, Fail) or step.is_last_attempt:
            self._failures[step.name] = visible.with_traceback(error.__traceback__)
            return NewRecord(step.name, RecordKind.FAILED, value)
        self._retried[step.name] = error
        for name in step.nested:
            del self._claims[name]
        assert policy.backoff is not None
        delay_ms = policy.backoff.delay_ms(calls, SYSTEM_RANDOM) if decision.delay_ms is None else decision.delay_ms
        return NewRecord(step.name, RecordKind.RETRYING, value, delay_ms)

    def log_retry(self, name: str) -> None:
        """Report a failure that is retried within the attempt, because other branches have kept that running."""
        if (error := self._retried.pop(name, None)) is not None:
            _log.warning("Job %s: retrying a step after %s", self.attempt.job_id, type(error).__name__)

    def final_error(self, record: Record, error: BaseException | None = None) -> BaseException:
        """Return the exception that a failed step raises in the task. Later attempts get a copy."""
        name = record.name
        if name not in self._failures:
            note = f"Step {name!r} raised this in an earlier attempt."
            self._failures[name] = error or FailedCalls.parse(record.value).rebuild(self.codec(name, Any), note=note)
        return self._failures[name]

    def is_reopened(self, record: Record) -> bool:
        """Return whether a step has ended the job, which someone has since retried."""
        return self.journal is not None and 0 < record.revival <= self.journal.revivals

    def mark(self, record: Record, *, ends_job: bool) -> NewRecord:
        """Return the write that decides whether the next explicit retry reopens a step."""
        assert self.journal is not None
        revival = self.journal.revivals + 1 if ends_job else 0
        return NewRecord(record.name, record.kind, record.value, revival=revival, is_progress=False)

    # Ending the attempt

    def interrupt(self, error: BaseException) -> BaseException:
        """End the attempt, and return the exception to raise. The first reason applies, unless a mistake follows."""
        if self.interruption is None or isinstance(error, Fail):
            self.interruption = error
        return self.interruption

    def fail(self, name: str, problem: str) -> BaseException:
        """Dead-letter the job because of a mistake in its code, which a retry would repeat."""
        return self.interrupt(Fail(f"Step {name!r} {problem}."))

    def reject(self, error: DecodeError) -> BaseException:
        """End the attempt because of data that cannot be decrypted, which the task must not take for a failure."""
        return self.interrupt(defer_for_key(error) if isinstance(error, MissingKeyError) else Fail(str(error)))

    def check_stop(self) -> None:
        """Raise if the attempt is ending. Even a clean-up must not start then, because the job will continue."""
        if (message := self.attempt.stop_message) is not None:
            self.interrupt(asyncio.CancelledError(message))
        if self.interruption is not None:
            raise self.interruption

    def check_parked(self) -> None:
        """Raise if a parked branch has to give up. One of them checks whether all are idle, on behalf of the others."""
        branches = self.branches
        if not self.attempt.is_leased:  # The task has ended without waiting for this branch.
            self.interrupt(asyncio.CancelledError(self.attempt.stop_message))
        elif self.attempt.stop_message is not None or (branches.is_first_parked() and branches.are_idle()):
            self.resolve_waits()
        self.check_stop()

    def resolve_waits(self) -> None:
        """Suspend the job, or else deliver its cancellation. No branch can continue by itself."""
        cancellation = self.attempt.cancellation
        self.is_calling |= self.was_calling and not self.is_ending  # Each branch has passed the step that it was in.
        if waits := [wait for wait in list(self.branches.parked.values()) if wait is not None]:
            error = next((self._retried[wait.step] for wait in waits if wait.step in self._retried), None)
            merged = Suspension.merge(waits, is_cleanup=cancellation is not None)
            self.interrupt(Suspend(merged, self._replied_at_ms, error))
        elif cancellation is not None and not (self.branches.are_cancelled or self.is_ending):
            if self.was_calling:  # The next attempt starts from the outcomes of those steps.
                self.interrupt(Snooze(0))
            else:
                self.branches.cancel(cancellation)

    def check_finished(self) -> None:
        """Raise if the task has returned after catching an interruption or its cancellation."""
        if self.interruption is not None and self.attempt.is_leased:
            raise self.interruption
        if self.branches.are_cancelled:
            raise asyncio.CancelledError(self.attempt.cancellation)

    def conclude(self, error: BaseException) -> tuple[BaseException, list[NewRecord]]:
        """Return the exception that decides the outcome of an attempt that has raised, and the writes to make."""
        if self.interruption is not None or isinstance(find_control_flow(error), Snooze):
            return self.interruption if isinstance(self.interruption, ControlFlow) else error, []
        if (
            self.branches.are_cancelled
            and isinstance(error, asyncio.CancelledError)
            and self.attempt.stop_message is None
        ):
            handled = [each for name, each in list(self._cleanups.items()) if name in self.steps]
            has_cleaned_up = any(isinstance(each, asyncio.CancelledError) for each in handled)
            return DeadLetter(self.attempt.cancellation or "", is_compensated=has_cleaned_up), []
        failed = self._find_steps(self._failures, error, follows_context=True)
        # Without a failed step, nothing would lead a retry into the same `except` block.
        follows_context = (
            not (failed or self.branches.are_cancelled) or isinstance(error, Fail) or self.attempt.is_last_attempt
        )
        cleanups = self._find_steps(self._cleanups, error, follows_context=follows_context)
        cleanups += [sequel for step in failed if (sequel := self.steps.get(self._sequels.get(step.name, "")))]
        reopened = self._to_reopen(failed, has_cleaned_up=bool(cleanups))
        reopened += filter(None, map(self._handled.get, dict.fromkeys(step.subject for step in cleanups)))
        marks = [self.mark(record, ends_job=True) for record in reopened]
        if cleanups:
            reason = f"step {cleanups[0].subject!r} has cleaned up after it, which a retry would not undo"
            if not (failed or self.branches.are_cancelled or isinstance(error, Fail)):
                reason += "; put the call that failed into a step to retry it first"
            return DeadLetter(reason, error, is_compensated=True), marks
        if causes := self._find_steps(self._failures, error, follows_context=False):
            return DeadLetter(_describe_failure(causes[0]), error), marks
        return error, marks

    def final_stage(self, outcome: BaseException) -> Stage | None:
        """Return the stage in which an attempt leaves its job, if it differs from the stored one."""
        if isinstance(outcome, DeadLetter) and outcome.is_compensated:
            return Stage.COMPENSATED
        return Stage.SETTLED if self.is_calling and not self.unsaved else None

    def _find_steps(
        self, errors: Mapping[str, BaseException], error: BaseException, *, follows_context: bool
    ) -> list[Record]:
        """Return the stored steps whose exception in `errors` has led to `error`."""
        final, seen, unvisited = {*map(id, list(self._failures.values()))}, set(), [error]
        while unvisited:
            if id(each := unvisited.pop()) in seen:
                continue
            seen.add(id(each))
            if id(each) not in final:  # If a clean-up step has failed, the failure before it stands.
                sources = each.__cause__, each.__context__ if follows_context else None
                unvisited += [source for source in sources if source is not None]
                unvisited += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        return [self.steps[name] for name, each in list(errors.items()) if id(each) in seen and name in self.steps]

    def _to_reopen(self, failed: Sequence[Record], *, has_cleaned_up: bool) -> list[Record]:
        """Add the steps that have failed alongside, whose exceptions `asyncio.gather` and thread pools discard."""
        starts = [FailedCalls.parse(step.value).earlier_steps for step in failed if step.kind is RecordKind.FAILED]
        handled = {*map(id, self._cleanups.values())}
        alongside = [
            step
            for step in self.steps.values()
            if step.kind is RecordKind.FAILED and step not in failed and step.number > min(starts, default=MAX_RECORDS)
            if id(self._failures.get(step.name)) not in handled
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
            advice = "A retry does not call it again, so finish this job by hand. Make it return plain data"
            raise self.fail(name, f"has finished, but {error.reason}. {advice}") from None
        except InvalidValueError as error:
            problem = f"has a stored value that does not match its type: {error.describe().rstrip('.')}"
            advice = "Correct the code, such as the annotation, and retry the job. The step will not run again"
            raise self.fail(name, f"{problem}. {advice}") from error

    def take_signal(
        self, wait: Record, names: Sequence[str], codec: ValueCodec, rejections: dict[str, NewRecord]
    ) -> Record | None:
        """Reserve the oldest valid signal that arrived in time for a wait, and that no other wait has received.

        Of the invalid signals that it passes, the last of each name is added to `rejections`.
        """
        for signal in list(self.signals.values()):
            if signal.signal_name not in names or signal.saved_at_ms > wait.due_ms or signal.name in self._consumers:
                continue
            try:
                codec.decode(signal.value)
            except InvalidValueError as error:  # A typing error in the sender must not dead-letter the job.
                name, _, signal_id = signal.name.partition(" ")
                value = f"{signal_id} {error.describe()}".encode(errors="replace")[:SMALL_VALUE_BYTES]
                rejections[name] = NewRecord(f"{name}\t", RecordKind.REJECTED, value, is_progress=False)
                continue
            if self._consumers.setdefault(signal.name, wait.name) == wait.name:
                return signal
        return None


def _as_exception(step: str, error: BaseException) -> Exception:
    return error if isinstance(error, Exception) else StepFailedError(step, str(find_control_flow(error)))


def _describe_failure(step: Record) -> str:
    if step.kind is RecordKind.WORKFLOW:
        return "retry this job to continue the workflow"
    return f"step {step.name!r} failed after {pluralize(FailedCalls.parse(step.value).calls, 'attempt')}"
