"""What one attempt knows of its job's journal, and the rules for matching steps against it. No I/O.

A Python frame cannot outlive its worker, and keeping one would hold a slot. A task that waits therefore ends its
attempt, and later runs again from the top while the journal answers the calls that it has made before.
"""

import asyncio
import sys
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol

from echomq.errors import InvalidTaskError
from echomq.protocol import Token
from echomq.protocol.ids import JobId
from echomq.protocol.steps.records import MAX_RECORDS, Journal, NewRecord, Record, RecordKind
from echomq.protocol.validation import check_step_name
from echomq.tasks.retry import ControlFlow, Fail, Suspend
from echomq.tasks.serialization.codecs import InvalidValueError
from echomq.tasks.serialization.exceptions import decode_exception, encode_exception
from echomq.tasks.serialization.hints import UnregisteredTypeError
from echomq.tasks.serialization.steps import codec_for
from echomq.tasks.serialization.tags import TypeRegistry
from echomq.tasks.serialization.values import ValueCodec

__all__ = ["JournalReply", "Replay", "RunningAttempt"]

JournalReply = Journal | Literal["full", "lost"]
"""The result of reading or writing the journal, in a form that can be sent to a task process."""

_LIMITS: Final = f"a job can store {MAX_RECORDS:,} steps with 1 MiB of results. Use `ctx.iterate` or store references"
_MAX_REJECTION_BYTES: Final = 256  # A value of this size fits into a full journal.
_NOT_FAILURES: Final = (Suspend, asyncio.CancelledError, GeneratorExit)
_WAITS: Final = (RecordKind.SLEEP, RecordKind.WAIT, RecordKind.WORKFLOW)

_enclosing: Final[ContextVar["Replay | None"]] = ContextVar("echomq_step", default=None)


class RunningAttempt(Protocol):
    """The parts of the worker's `ActiveJob` that steps use."""

    job_id: JobId
    token: Token
    task_name: str
    checkpoint_data: bytes | None
    has_seen_stop: bool

    @property
    def is_leased(self) -> bool:
        """Whether the worker is still renewing the job's lease."""
        ...

    @property
    def has_journal(self) -> bool:
        """Whether the code that is running may use steps."""
        ...

    def observe_abort(self) -> str | None:
        """Return why the task should stop, if it should, and record that the task has seen it."""
        ...


@dataclass(slots=True, eq=False)
class _Failure:
    """A call of a step that has raised in this attempt, or whose stored exception has been raised again."""

    record: NewRecord
    error: Exception
    earlier: int
    """The number of failures that the attempt had when the call began."""
    is_handled: bool = False
    """Whether the task has started a step while it was handling the exception."""


class Replay:
    """The state of an attempt's steps, which its threads and asyncio tasks share.

    Attributes:
        steps: The stored steps by name.
        signals: The stored signals by the names of their records, oldest first.
        journal: The journal as it was last loaded, or None if it has yet to be.
        now_ms: The latest time that the server has reported.
        running: The names of the steps that are in progress.
        unsaved: The failed calls that have yet to be stored, by the names of their records.
        interruption: The exception that has ended the attempt. It stands even if the task catches it.
    """

    def __init__(self, attempt: RunningAttempt, types: TypeRegistry) -> None:
        self.attempt = attempt
        self.types = types
        self.steps: dict[str, Record] = {}
        self.signals: dict[str, Record] = {}
        self.journal = Journal() if attempt.token == 1 else None  # A first attempt has no steps to load.
        self.now_ms = 0
        self.running: set[str] = set()
        self.unsaved: dict[str, NewRecord] = {}
        self.interruption: BaseException | None = None
        self._failures: list[_Failure] = []
        self._failed_calls = Counter[str]()
        self._claims: dict[str, object] = {}
        self._consumers: dict[str, str] = {}

    @property
    def is_in_step(self) -> bool:
        """Whether the caller is inside a step."""
        return _enclosing.get() is self

    def apply(self, name: str, reply: JournalReply) -> Journal:
        """Take in a reply to a request of this step, or raise if the attempt cannot continue."""
        if reply == "lost":
            raise self.interrupt(asyncio.CancelledError("the job was removed or claimed again"))
        if reply == "full":
            raise self.fail(name, f"cannot be stored: {_LIMITS}")
        self.now_ms = max(self.now_ms, reply.now_ms)
        for record in reply.steps:
            self.steps[record.name] = record
            if record.kind is RecordKind.RECEIVED:
                self._consumers[record.value.decode(errors="replace")] = record.name
        self.signals.update({record.name: record for record in reply.signals})
        return reply

    def interrupt(self, error: BaseException) -> BaseException:
        """End the attempt, and return the exception to raise. Of several suspensions, the first one applies."""
        if self.interruption is None or not isinstance(error, Suspend):
            self.interruption = error
        return self.interruption

    def fail(self, name: str, problem: str) -> BaseException:
        """Dead-letter the job because of a mistake in its code, which a retry would repeat."""
        return self.interrupt(Fail(f"Step {name!r} {problem}."))

    @contextmanager
    def track(self, name: str, kind: RecordKind) -> Iterator[None]:
        """Reserve a name, and count its step as running. After an ordinary error, the task may repeat the call."""
        check_step_name(name)
        if not self.attempt.has_journal:
            if (message := self.attempt.observe_abort()) is not None:
                raise asyncio.CancelledError(message)
            raise InvalidTaskError(self.attempt.task_name, "steps and waits cannot be used in a batch task or a hook")
        is_nested = self.is_in_step
        if self.interruption is not None and not (is_nested and isinstance(self.interruption, Suspend)):
            raise self.interruption
        if is_nested and kind in _WAITS:
            raise self.fail(name, "waits inside another step. Call it from the task's own function")
        if self._claims.setdefault(name, claim := object()) is not claim:
            raise self.fail(name, "is used twice. Give each call its own name, such as f'charge-{item_id}'")
        if (handled := sys.exception()) is not None:
            for failure in self._failures:
                failure.is_handled |= failure.error is handled
        self.running.add(name)
        reset_token = _enclosing.set(self)
        try:
            yield
        except Suspend as suspension:
            raise self.interrupt(suspension) from None
        except BaseException:
            del self._claims[name]
            raise
        finally:
            _enclosing.reset(reset_token)
            self.running.discard(name)

    @contextmanager
    def track_call(self, name: str) -> Iterator[Exception | None]:
        """Yield the exception that this call of a step has stored, if any, and note the one that the block raises."""
        key, earlier, codec = f"{name}\t{self._failed_calls[name] + 1}", len(self._failures), self.codec(name, Any)
        stored = self.steps.get(key)
        caught = stored.value if stored is not None and stored.kind is RecordKind.CAUGHT else None
        try:
            yield None if caught is None else decode_exception(caught, codec, step=name)
        except Exception as error:
            if not self.attempt.has_seen_stop:  # Otherwise the stop is the likely cause.
                record = NewRecord(key, RecordKind.CAUGHT, caught or encode_exception(error, codec))
                self._failures.append(_Failure(record, error, earlier))
                self._failed_calls[name] += 1
                if caught is None:
                    self.unsaved[key] = record
            raise

    def calls_to_repeat(self, error: BaseException) -> list[NewRecord]:
        """Return the records that make the retry run the failed calls which have ended the attempt with `error`.

        They include the calls that failed alongside, whose exceptions `asyncio.gather` and thread pools discard.
        """
        by_error = {id(failure.error): failure for failure in self._failures}
        causes: set[_Failure] = set()
        stack, seen = [error], {id(self.interruption)}
        while stack:
            if id(each := stack.pop()) not in seen and not isinstance(each, _NOT_FAILURES):
                seen.add(id(each))
                if id(each) in by_error:
                    causes.add(by_error[id(each)])
                else:
                    stack.extend(_sources(each))
        if not causes:
            return []
        self.unsaved.clear()
        since = self._failures[min(failure.earlier for failure in causes) :]
        repeated = [failure.record for failure in since if failure in causes or not failure.is_handled]
        return [NewRecord(record.name, RecordKind.FAILED, record.value) for record in repeated]

    def find(self, name: str, kind: RecordKind) -> Record | None:
        """Return the stored step, or None if it is new and may start."""
        if (record := self.steps.get(name)) is None:
            if len(self.steps) >= MAX_RECORDS:
                raise self.fail(name, f"cannot be stored: {_LIMITS}")
            self.check_stop()
        elif kind is not (RecordKind.WAIT if record.kind is RecordKind.RECEIVED else record.kind):
            raise self.fail(
                name, f"was stored as a {record.kind} by an earlier attempt. Give the new step another name"
            )
        return record

    def check_stop(self) -> None:
        """Interrupt a task that should stop. That happens once, so that it can still clean up in further steps."""
        if not self.attempt.has_seen_stop and (message := self.attempt.observe_abort()) is not None:
            raise asyncio.CancelledError(message)

    def check_finished(self) -> None:
        """Raise the interruption again if the task has caught it and returned, because its result would be wrong."""
        if self.interruption is not None:
            raise self.interruption

    def codec(self, name: str, hint: object) -> ValueCodec:
        """Return the codec for the value of a step."""
        try:
            return codec_for(hint, self.types)
        except UnregisteredTypeError as error:
            raise self.fail(name, f"cannot be stored: {str(error).rstrip('.')}") from None

    def encode(self, name: str, codec: ValueCodec, value: object) -> bytes:
        """Serialize the value of a step."""
        try:
            return codec.encode(value, with_tags=True)
        except InvalidValueError as error:
            problem = f"returned {type(value).__name__}, which cannot be stored: {error.describe().rstrip('.')}"
            raise self.fail(name, f"{problem}. Check the return annotation of its function") from error

    def decode(self, name: str, codec: ValueCodec, stored: bytes) -> Any:
        """Deserialize the value of a step."""
        try:
            return codec.decode(stored)
        except InvalidValueError as error:
            raise self.fail(name, f"has a stored value that does not match its type: {error.describe()}") from error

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
                name, _, digest = signal.name.partition(" ")
                value = f"{digest} {error.describe()}".encode(errors="replace")[:_MAX_REJECTION_BYTES]
                rejections[name] = NewRecord(f"{name}\t", RecordKind.REJECTED, value)
                continue
            if self._consumers.setdefault(signal.name, wait.name) == wait.name:
                return signal
        return None

    def continues_workflow(self, step: Record) -> bool:
        """Return whether a step continues its workflow if that has failed.

        Only an explicit retry does, because the `max_attempts` and `Fail` of the workflow's jobs are final otherwise.
        If later steps exist, the task has handled the failure, and they may depend on that.
        """
        journal = self.journal or Journal()
        later = [each for each in journal.steps if each.number > step.number and each.kind is not RecordKind.FAILED]
        return journal.revived_workflow == step.value and not later


def _sources(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions that `error` stands for: its members, its cause, and the one that it was raised for.

    An unrelated error in a function that an `except` block calls does not stand for the exception of that block. An
    `AttributeError` does, because a rebuilt exception can lack attributes.
    """
    if isinstance(error, BaseExceptionGroup):
        yield from error.exceptions
    if error.__cause__ is not None:
        yield error.__cause__
    if (context := error.__context__) is not None and context.__traceback__ is not None:
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        is_from_handler = frames[-1:] == [context.__traceback__.tb_frame]
        if is_from_handler or error.__suppress_context__ or isinstance(error, ControlFlow | AttributeError):
            yield context
