"""What follows from how a run ended: pure, so that every case is a row of a table.

What a task's run amounts to: its value or its error, and its policy, made into an `Outcome`.

An exception as bounded text: what is stored as a job's last error.

Nothing a handler raises may hurt the worker (weakness W29 of the protocol): exceptions whose text cannot be made,
exceptions without text, groups, text that is no UTF-8, and text of any length all become a few kilobytes that can be
stored.
"""

import contextlib
import inspect
import os
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, field
from textwrap import indent
from types import TracebackType
from typing import Final, assert_never

from msgspec import Struct

from echomq._utils.clock import RandomSource
from echomq.errors import CANCELLED, DecodeError, EchoMQError, InvalidResultError, UnknownTaskError
from echomq.protocol.records import Completion
from echomq.tasks import Backoff, Fail, Retry, RetryPolicy, Snooze, TaskDefinition, TaskRequest, decide_retry
from echomq.tasks.retry import ControlFlow, find_control_flow
from echomq.worker.job import ActiveJob
from echomq.worker.log import LOG
from echomq.worker.options import WorkerOptions

__all__ = [
    "MAX_UNKNOWN_TASK_ATTEMPTS",
    "AckAction",
    "Answered",
    "Buried",
    "BuryAction",
    "Cancelled",
    "DeferAction",
    "DropAction",
    "Failed",
    "Outcome",
    "Postponed",
    "Raised",
    "ReleaseAction",
    "RetryAction",
    "Returned",
    "action_for_cancellation",
    "action_for_error",
    "action_for_result",
    "action_for_unknown_task",
    "format_error",
    "is_cancellation",
    "is_decision",
    "refused_result",
    "reject_awaitable",
    "resolve_action",
    "unreadable",
    "user_frames",
    "user_traceback",
]


# --- how a run ended ------------------------------------------------------------------------------------------------


class Returned(Struct, frozen=True, gc=False):  # cheap to make: there is one for each job
    """The handler returned."""

    result: bytes | None


@dataclass(frozen=True, slots=True)
class Raised:
    """The handler raised. `error` is bounded text."""

    error: str


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The handler ended, or never began, because the worker asked it to end."""


@dataclass(frozen=True, slots=True)
class Answered:
    """A task returned. Its result is kept for `result_ttl_ms`; None: not at all."""

    result: bytes | None
    result_ttl_ms: int | None


@dataclass(frozen=True, slots=True)
class Failed:
    """A task failed, and its policy says after how long it runs again; None for what the worker says.

    `is_decided`: it comes of a decision, and of no error that a hook could swallow.
    """

    error: str
    delay_ms: int
    max_attempts: int | None
    is_decided: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Postponed:
    """The job is to run again after `delay_ms`, and this attempt does not count.

    `unknown` is how often in a row its task was not known, this time included; None: it is.
    """

    delay_ms: int
    unknown_task_count: int | None = None


@dataclass(frozen=True, slots=True)
class Buried:
    """The job is to be dead, whatever attempts are left. `error` is bounded text, `is_decided` as in `Failed`."""

    error: str
    is_decided: bool = field(default=False, compare=False)


Outcome = Returned | Raised | Cancelled | Answered | Failed | Postponed | Buried


# --- what is done about it ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RetryAction:
    """Report the attempt as failed: again after `delay_ms`, or dead when no attempt is left."""

    delay_ms: int
    max_attempts: int
    error: str


@dataclass(frozen=True, slots=True)
class ReleaseAction:
    """Hand the job back, without spending the attempt."""


@dataclass(frozen=True, slots=True)
class DropAction:
    """Say nothing to the server: the attempt is not ours any more."""

    reason: str


@dataclass(frozen=True, slots=True)
class DeferAction:
    """Have the job run again after `delay_ms`, without spending the attempt. `unknown` is as in `Postponed`."""

    delay_ms: int
    unknown_task_count: int | None = None


@dataclass(frozen=True, slots=True)
class BuryAction:
    """Report the attempt as failed for good: the job is dead now."""

    error: str


AckAction = Completion | RetryAction | ReleaseAction | DropAction | DeferAction | BuryAction


def resolve_action(
    hold: ActiveJob, outcome: Outcome, options: WorkerOptions, dice: RandomSource, *, now_ms: int
) -> AckAction:
    """Return what to do about an attempt that ended at `now_ms` of the local monotonic clock.

    A lost lease overrules everything: whoever holds the job now decides about it. A handler that was told to end
    because the worker stops, and failed over it, is handed back: the failure is the stop's.
    """
    if hold.lost_reason is not None:
        return DropAction(hold.lost_reason)
    if now_ms >= hold.deadline_ms:
        return DropAction("its lease ran out before it was renewed")
    if hold.cancelled_by_worker and isinstance(outcome, Cancelled | Raised | Failed):
        return ReleaseAction()
    # How most attempts end comes first, and no pattern names fields: that costs more than all the rest.
    if isinstance(outcome, Answered):
        return Completion(hold.job_id, hold.token, outcome.result, outcome.result_ttl_ms)
    match outcome:
        case Returned():
            return Completion(hold.job_id, hold.token, outcome.result, options.result_ttl_ms)
        case Cancelled():
            return ReleaseAction()
        case Raised(error):
            return RetryAction(options.backoff.delay_ms(hold.token, dice), options.max_attempts, error)
        case _:
            return _of_task(outcome, options)


def _of_task(outcome: Failed | Postponed | Buried, options: WorkerOptions) -> AckAction:
    match outcome:
        case Failed(error, delay_ms, max_attempts):
            return RetryAction(delay_ms, max_attempts or options.max_attempts, error)
        case Postponed(delay_ms, unknown):
            return DeferAction(delay_ms, unknown)
        case Buried(error):
            return BuryAction(error)
        case _:
            assert_never(outcome)


_MESSAGE_MAX: Final = 2_000
_NAME_MAX: Final = 300
_PARTS_MAX: Final = 10
_NAMED_MAX: Final = 3
_SHORT_MAX: Final = 200
_NOTE_MAX: Final = 500
_FRAMES_MAX: Final = 12
_FEW_FRAMES: Final = 3
_TRACE_MAX: Final = 8_000
_UNNAMED: Final = ("builtins", "__main__", "__mp_main__")
_MACHINERY: Final = os.path.dirname(__file__) + os.sep  # noqa: PTH120 - as the names of code objects are written
_BETWEEN: Final = frozenset({contextlib.__file__})


def format_error(error: BaseException) -> str:
    """Return type and message, notes, the members of a group, the end of the traceback, and the cause. Raises nothing.

    The first line stands for all: for a group it names the first members, and of a decision (`ControlFlow`) it is the
    reason. Tracebacks begin with the program's own code.
    """
    try:
        return _described(error)
    except BaseException as inner:  # an error that raises when it is asked for anything
        return f"{_name(type(error))}: (it could not be described: {_name(type(inner))})"


def _described(error: BaseException) -> str:
    parts = error.exceptions[:_PARTS_MAX] if isinstance(error, BaseExceptionGroup) else ()
    lines = [_headline(error) + _in_short(parts), *_notes(error)]
    for at, part in enumerate(parts):
        lines += [f"  with {_headline(part)}", indent(_trace(part, _FEW_FRAMES), "  ") if at < _NAMED_MAX else ""]
    lines.append(_trace(error, _FRAMES_MAX))
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    if cause is not None:
        lines += [f"after {_headline(cause)}", _trace(cause, _FEW_FRAMES)]
    return "\n".join(line for line in lines if line).encode("utf-8", "replace").decode()


def _in_short(parts: Sequence[BaseException]) -> str:
    """Return what the first line says of the members of a group."""
    shown = [_headline(part).partition("\n")[0][:_SHORT_MAX] for part in parts[:_NAMED_MAX]]
    more = "; …" if len(parts) > len(shown) else ""
    return f" [{'; '.join(shown)}{more}]" if shown else ""


def _notes(error: BaseException) -> list[str]:
    """Return what was added by `add_note`."""
    notes = getattr(error, "__notes__", None)
    told = [note for note in notes if isinstance(note, str)] if isinstance(notes, list) else []
    return [note[:_NOTE_MAX] for note in told[:_PARTS_MAX]]


def refused_result(result: object) -> str:
    """Return the error of a handler that returned something else than bytes or None."""
    what = type(result).__name__
    if hasattr(result, "__await__"):
        return (
            f"the handler returned a {what}, which nobody awaits: declare it with `async def`, so that it runs in the"
            " event loop"
        )
    return f"the handler returned a {what}: a result is bytes or None, encode it first"


def _headline(error: BaseException) -> str:
    name = _name(type(error))
    try:
        text = str(error)
    except BaseException as inner:
        text = f"(its text could not be made: {_name(type(inner))})"
    if len(text) > _MESSAGE_MAX:
        text = f"{text[:_MESSAGE_MAX]} … ({len(text)} characters)"
    if text and issubclass(type(error), ControlFlow):
        return text
    return f"{name}: {text}" if text else name


def _name(kind: type) -> str:
    try:
        name = kind.__qualname__ if kind.__module__ in _UNNAMED else f"{kind.__module__}.{kind.__qualname__}"
    except BaseException:
        name = "an exception whose type tells no name"
    return name[:_NAME_MAX]


def _trace(error: BaseException, frames: int) -> str:
    with contextlib.suppress(Exception):  # source files that changed or vanished are no reason to fail
        own = user_traceback(error.__traceback__)
        return "".join(traceback.format_tb(own, limit=-frames))[-_TRACE_MAX:].rstrip()
    return ""


def user_traceback(trace: TracebackType | None) -> TracebackType | None:
    """Return a traceback from the program's own first line on, without the worker's that led there.

    What follows is kept, whoever's it is; and all of it where the program has no line in it.
    """
    own = trace
    while own is not None and _is_machinery(own.tb_frame.f_code.co_filename):
        own = own.tb_next
    return trace if own is None else own


def user_frames(frames: list[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Return of a stack, outermost first, what the program's own code does below the worker that called it.

    All of it where no worker called it, or nothing of the program's.
    """
    called = next((at for at, frame in enumerate(frames) if frame.filename.startswith(_MACHINERY)), len(frames))
    own = next((at for at in range(called, len(frames)) if not _is_machinery(frames[at].filename)), len(frames))
    return frames[own:] or frames


def _is_machinery(file: str) -> bool:
    return file.startswith(_MACHINERY) or file in _BETWEEN


MAX_UNKNOWN_TASK_ATTEMPTS: Final = 20
"""A job goes to dead when so many attempts in a row met workers that do not know its task: who does has not come by."""

_UNKNOWN_WAIT: Final = Backoff(initial=1, maximum=60)
_WORDS_MAX: Final = 4_000  # of what a task says itself; the text of an error has its own bound
_NO_RESULT: Final = Answered(None, None)


def action_for_result(request: TaskRequest, value: object) -> Outcome:
    """Return the outcome of a task that returned.

    Raises `InvalidResultError` for a value that cannot be encoded, or that is kept and does not fit the hint.
    """
    definition = request.definition
    ttl_ms = definition.result_ttl_ms
    if ttl_ms is not None:
        return Answered(definition.schema.results.encode(value), ttl_ms)
    if value is not None:
        _drop(definition, value)
    return _NO_RESULT


def _drop(definition: TaskDefinition, value: object) -> None:
    """Look at a value that is not kept. Its reader is given None, as the hint says, so it is no failure."""
    results = definition.schema.results
    results.check_encodable(value)
    if results.returns_none and not results.warned_discarded:
        results.warned_discarded = True
        LOG.warning(
            "queue %s: the task %s returned a value of the type %s, which is dropped, since its hint says None:"
            " correct the hint, or return nothing. It is said once",
            definition.queue,
            definition.name,
            type(value).__name__,
        )


def reject_awaitable(request: TaskRequest, value: object) -> object:
    """Return what a plain function returned. Raises `InvalidResultError` for something that nobody would await."""
    if not inspect.isawaitable(value):
        return value
    if inspect.iscoroutine(value):
        value.close()
    what = f"returned a {type(value).__name__}, which nobody awaits: declare it with `async def`"
    raise InvalidResultError(request.definition.name, what)


def action_for_error(
    policy: RetryPolicy, error: BaseException, spent: int, dice: RandomSource, backoff: Backoff
) -> Outcome:
    """Return the outcome of a run that raised. `spent` is how many attempts count, this one included. Raises nothing.

    An error may raise when it is asked for anything, its class included, so nothing is asked but by `type`.
    """
    try:
        backoff_ms = (policy.backoff or backoff).delay_ms(spent, dice)
        return _failed(policy, error, decide_retry(policy, error, spent), backoff_ms)
    except BaseException as inner:  # whatever it is: without an outcome the job would keep its slot for ever
        text = f"{type(error).__name__}: (the failure could not be judged: {type(inner).__name__})"
        return Failed(text, backoff.delay_ms(spent, dice), policy.max_attempts)


def _failed(policy: RetryPolicy, error: BaseException, decided: Retry | Snooze | Fail, backoff_ms: int) -> Outcome:
    is_decided = issubclass(type(error), ControlFlow)
    match decided:
        case Snooze(delay_ms=delay_ms):
            return Postponed(delay_ms)
        case Retry(delay_ms=delay_ms, reason=note):
            delay_ms = backoff_ms if delay_ms is None else delay_ms
            text = _told(error)
            return Failed(
                text if note is None else f"{text}\n({_cut(note)})", delay_ms, policy.max_attempts, is_decided
            )
        case Fail(reason=reason):
            return Buried(_with_reason(_told(error), reason), is_decided)


def is_decision(error: BaseException) -> bool:
    """Say whether a run has said by what it raised what is to become of its job, or has made that plain."""
    try:
        return find_control_flow(error) is not None or isinstance(error, DecodeError | InvalidResultError)
    except BaseException:  # it raises when it is looked at
        return False


def action_for_cancellation(reason: str) -> Buried:
    """Return the outcome of a job that somebody has cancelled."""
    return Buried(f"{CANCELLED}: {reason}" if reason else CANCELLED)


def is_cancellation(told: str) -> bool:
    """Say whether a run was told to end since somebody has cancelled its job."""
    return told.partition(":")[0] == CANCELLED


def unreadable(error: EchoMQError) -> Outcome:
    """Return the outcome of a payload that fits no task: repeating cannot help."""
    return Buried(str(error))


def action_for_unknown_task(error: UnknownTaskError, meetings: int, dice: RandomSource) -> Outcome:
    """Return the outcome of a job whose task another worker may know: put off, with growing waits, and dead at last.

    `meetings` is how often in a row whoever had the job in its hands did not know the task, this time included.
    """
    if meetings >= MAX_UNKNOWN_TASK_ATTEMPTS:
        return Buried(f"{error}; it was put off {meetings - 1} times, and did not go to a worker that knows it")
    return Postponed(_UNKNOWN_WAIT.delay_ms(meetings, dice), unknown_task_count=meetings)


def _cut(words: str) -> str:
    return words if len(words) <= _WORDS_MAX else f"{words[:_WORDS_MAX]} … ({len(words)} characters)"


def _with_reason(text: str, reason: str) -> str:
    """Add why it is final to what has happened, in the first line: that is what a log line and a status show."""
    if reason in text:
        return text
    headline, line_feed, rest = text.partition("\n")
    return f"{headline} ({_cut(reason)}){line_feed}{rest}"


def _told(error: BaseException) -> str:
    # What the task returned is at fault, and not a line of code: a traceback through echomq would only hide it.
    return str(error) if issubclass(type(error), InvalidResultError) else format_error(error)
