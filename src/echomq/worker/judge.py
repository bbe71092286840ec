"""What a task's run amounts to: its value or its error, and its policy, made into an `Outcome`."""

import inspect
from typing import Final

from echomq.clock import RandomSource
from echomq.deaths import CANCELLED
from echomq.errors import DecodeError, EchoMQError, InvalidResultError, UnknownTaskError
from echomq.tasks import Again, Backoff, GiveUp, RetryPolicy, TaskDefinition, TaskRequest, decide_retry
from echomq.tasks.signals import ControlFlow, find_control_flow
from echomq.worker.failure import format_error
from echomq.worker.log import LOG
from echomq.worker.verdict import Answered, Buried, Failed, Outcome, Postponed

__all__ = [
    "MAX_UNKNOWN_TASK_ATTEMPTS",
    "action_for_cancellation",
    "action_for_error",
    "action_for_result",
    "action_for_unknown_task",
    "is_cancellation",
    "is_decision",
    "reject_awaitable",
    "unreadable",
]

MAX_UNKNOWN_TASK_ATTEMPTS: Final = 20
"""A job goes to dead when so many attempts in a row met workers that do not know its task: who does has not come by."""

_UNKNOWN_WAIT: Final = Backoff(first_ms=1_000, last_ms=60_000)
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
        return _failed(policy, error, decide_retry(policy, error, spent, dice, backoff=backoff))
    except BaseException as inner:  # whatever it is: without an outcome the job would keep its slot for ever
        text = f"{type(error).__name__}: (the failure could not be judged: {type(inner).__name__})"
        return Failed(text, backoff.delay_ms(spent, dice), policy.max_attempts)


def _failed(policy: RetryPolicy, error: BaseException, decided: Again | GiveUp) -> Outcome:
    is_decided = issubclass(type(error), ControlFlow)
    match decided:
        case Again(delay_ms=delay_ms, spends=False):
            return Postponed(delay_ms)
        case Again(delay_ms=delay_ms, note=note):
            text = _told(error)
            return Failed(
                text if note is None else f"{text}\n({_cut(note)})", delay_ms, policy.max_attempts, is_decided
            )
        case GiveUp(reason=reason):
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
