"""Decides how a finished attempt is acknowledged. Nothing here performs I/O.

When an attempt ends, the worker chooses an *action*, and the acker sends that action to the server. This module defines
the actions, and chooses one for an exception, a crash, a cancellation or an unknown task. For example, a `ValueError`
becomes a `RetryAction` with a backoff, `Snooze` a `DeferAction`, and `Fail` a `BuryAction`.

A *counted* attempt is one that counts toward `max_attempts`. A *durable step* is a part of a task whose result is
stored, so that the job can be *suspended* and continue in a later attempt.
"""

from typing import TYPE_CHECKING, Final

from msgspec import Struct

from echomq._failures.text import escape_ciphertexts, escape_error
from echomq._utils.clock import RandomSource
from echomq._utils.errors import MissingKeyError
from echomq._utils.text import truncate
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.tasks.retry import (
    AwaitKey,
    Backoff,
    ControlFlow,
    DeadLetter,
    Fail,
    LaneDeadlock,
    RateLimited,
    RetryPolicy,
    Snooze,
    Suspend,
    decide_retry,
    find_control_flow,
    retry_delay_ms,
)
from echomq.engine.worker.tracebacks import format_error
from echomq.errors import (
    CANCELLED,
    COMPENSATED,
    DEADLOCK,
    DecodeError,
    InvalidResultError,
    UnknownTaskError,
)
from echomq.protocol import Completion
from echomq.protocol.steps.records import Suspension
from echomq.serialization.codecs import UnknownNameError

if TYPE_CHECKING:
    from echomq._failures.remote import ExceptionInfo

MAX_UNKNOWN_TASK_ATTEMPTS: Final = 90
"""A job is dead-lettered after this many consecutive claims by workers that lack its task, arguments or key.

With the backoff below, that takes about an hour, which is long enough for a rolling deployment.
"""

_UNKNOWN_TASK_BACKOFF: Final = Backoff(initial=1, maximum=60)
_MAX_REASON_LENGTH: Final = 4_000
_MAX_RATE_LIMIT_BACKOFF_MS: Final = 3_600_000


class RetryAction(Struct, frozen=True, tag=True):
    """Fail the attempt. The job runs again after `delay_ms`, or is dead-lettered if it has no attempts left."""

    delay_ms: int
    max_attempts: int
    error: str
    crashed: bool = False
    """Whether the attempt killed its task process, which counts toward `max_crashes`."""
    superseded: bool = False
    """Whether the task has enqueued another job as its retry, so that this one ends instead."""
    wait: Suspension | None = None
    """Set if a durable step has failed. A step counts its own attempts, so the job is only suspended."""


class DeferAction(Struct, frozen=True, tag=True):
    """Run the job again after `delay_ms` without counting the attempt."""

    delay_ms: int
    unknown_task_count: int | None = None
    """How many consecutive claims did not recognize the task, if that is the reason for deferring."""
    wait: Suspension | None = None
    """What a durable step waits for, if that is the reason. The job may then run before or after `delay_ms`."""
    pauses_lane: bool = False
    """Whether the job keeps its place, and its lane (or else its queue) is paused for the delay instead."""
    unbatched: bool = False
    """Whether the job runs in a batch of its own from now on."""
    is_rate_limited: bool = False
    """Whether the task has raised `RateLimited`, which the server counts."""
    cause: DeferCause | None = None
    """Why the worker cannot run the job. It must be set unless the task itself has asked for the delay."""
    key_pause_ms: int | None = None
    """For how long the task has asked to pause the job's key of its limit."""
    waits_alone: bool = False
    """Whether the job has used up its `max_pauses`."""


class BlockAction(Struct, frozen=True):
    """Make the job wait until the rate or concurrency limit that rejected it has room. The attempt does not count."""

    limiter: str


class BuryAction(Struct, frozen=True, tag=True):
    """Dead-letter the job, even if it has attempts left."""

    error: str
    is_cancelled: bool = False
    """Whether the job ends as cancelled instead, which is not a failure."""


class ReleaseAction(Struct, frozen=True, tag=True):
    """Return the job to the queue without counting the attempt."""

    crashed: bool = False
    """Whether the job's task process was killed, possibly for the memory of other jobs. Counts toward `max_crashes`."""
    unread: bool = False
    """Whether the job has not started after all: its task process died before reading it, or late decoding failed."""


AckAction = Completion | RetryAction | DeferAction | BlockAction | BuryAction | ReleaseAction
"""The acknowledgement to send for an attempt. Success is the protocol's `Completion`, ready for batching."""


class EndAttempt(ControlFlow):
    """Raised inside the worker to end an attempt with a given action, bypassing the retry policy.

    `error` is the exception that led to the action, if there is one, or its description from a task process.
    """

    def __init__(self, action: AckAction, error: "BaseException | ExceptionInfo | None" = None) -> None:
        super().__init__(action)
        self.action = action
        self.error = error

    def __str__(self) -> str:
        return self.action.error if isinstance(self.action, RetryAction | BuryAction) else "the job will run later"


class RetryDefaults(Struct, frozen=True):
    """The worker's retry settings, used when a task does not define its own."""

    max_attempts: int
    backoff: Backoff


def action_for_error(
    error: BaseException,
    policy: RetryPolicy,
    defaults: RetryDefaults,
    *,
    attempt: int,
    rng: RandomSource,
    rate_limits: int = 0,
) -> RetryAction | DeferAction | BuryAction:
    """Apply a retry policy to an exception. `attempt` is the number of counted attempts. Never raises.

    `rate_limits` is how often the job has raised `RateLimited` before.
    """
    max_attempts = policy.attempt_limit(defaults.max_attempts)
    try:
        decision = decide_retry(policy, error, attempt)
        if isinstance(decision, DeadLetter):
            return BuryAction(_describe_dead_letter(decision), decision.is_cancelled)
        if isinstance(decision, Suspend):
            if decision.error is not None:
                return RetryAction(decision.delay_ms, max_attempts, format_error(decision.error), wait=decision.wait)
            return DeferAction(decision.delay_ms, wait=decision.wait)
        if isinstance(decision, Snooze):
            return _action_for_snooze(decision, rate_limits)
        # The traceback of an invalid result would only show echomq's own frames.
        # isinstance() is avoided because it reads `__class__`, which a broken exception can make raise.
        text = escape_error(str(error)) if issubclass(type(error), InvalidResultError) else format_error(error)
        if isinstance(decision, LaneDeadlock):
            text = f"{DEADLOCK}: {text}"
        if isinstance(decision, Fail):
            return BuryAction(_add_reason(text, decision.reason))
        if decision.reason is not None and decision.reason not in text:
            text = f"{text}\n({escape_ciphertexts(truncate(decision.reason, _MAX_REASON_LENGTH))})"
        delay_ms = retry_delay_ms(decision, policy.backoff or defaults.backoff, attempt, rng)
    except BaseException as policy_error:  # Without an action, the job would occupy its slot forever.
        text = escape_error(f"{type(error).__name__}: (applying the retry policy raised {type(policy_error).__name__})")
        delay_ms = defaults.backoff.delay_ms(attempt, rng)
    return RetryAction(delay_ms, max_attempts, text)


def _action_for_snooze(snooze: Snooze, rate_limits: int) -> DeferAction:
    if isinstance(snooze, AwaitKey):
        return DeferAction(snooze.delay_ms, cause=DeferCause(DeferReason.MISSING_KEY, f"key {snooze.key_id}"))
    if not isinstance(snooze, RateLimited):
        return DeferAction(snooze.delay_ms)
    key_pause_ms = snooze.delay_ms if snooze.scope == "key" else None
    if (excess := rate_limits - snooze.max_pauses) < 0:
        return DeferAction(
            snooze.delay_ms, pauses_lane=not key_pause_ms, is_rate_limited=True, key_pause_ms=key_pause_ms
        )
    # The job has used up its `max_pauses`, so it waits without pausing the others, and twice as long each time. In a
    # long outage of the service that the task calls, one job after another gets here. Without the backoff, all of those
    # jobs would call the service again after every pause.
    backoff_ms = min(snooze.delay_ms << min(excess, 32), _MAX_RATE_LIMIT_BACKOFF_MS)
    return DeferAction(
        max(snooze.delay_ms, backoff_ms), is_rate_limited=True, key_pause_ms=key_pause_ms, waits_alone=True
    )


def action_for_crash(action: AckAction, *, crashes: int, max_crashes: int) -> AckAction:
    """Apply the crash limit to the action for an attempt whose process died. `crashes` includes this one."""
    if not isinstance(action, RetryAction):
        return action
    if crashes >= max_crashes:
        return BuryAction(_add_reason(action.error, f"not retried: max_crashes is {max_crashes}"))
    return RetryAction(action.delay_ms, action.max_attempts, action.error, crashed=True)


def dictates_action(error: BaseException) -> bool:
    """Return whether an exception determines the job's outcome by itself: control flow, or invalid data."""
    try:
        return find_control_flow(error) is not None or isinstance(error, DecodeError | InvalidResultError)
    except BaseException:  # Inspecting a broken exception can raise.
        return False


def action_for_cancellation(reason: str) -> BuryAction:
    """Return the action for a job that a client cancelled."""
    return BuryAction(f"{CANCELLED}: {reason}" if reason else CANCELLED, is_cancelled=True)


def is_cancellation(action: AckAction | None) -> bool:
    """Return whether an action ends its job as cancelled."""
    return type(action) is BuryAction and action.is_cancelled


def describe_timeout(timeout_ms: int | None) -> str:
    """Return the error message for an attempt that timed out."""
    return "Job timed out" if timeout_ms is None else f"Job timed out after {timeout_ms / 1000:g}s"


def action_for_unknown_task(
    error: UnknownTaskError | DecodeError, count: int, rng: RandomSource
) -> DeferAction | BuryAction:
    """Defer a job so that a worker that can run it may claim it, for example during a rolling deployment.

    `count` is the number of consecutive claims that did not recognize the task, including this one.
    """
    if count >= MAX_UNKNOWN_TASK_ATTEMPTS:
        return BuryAction(f"{error} (deferred {count - 1} times without reaching a worker that can run it)")
    return DeferAction(_UNKNOWN_TASK_BACKOFF.delay_ms(count, rng), unknown_task_count=count, cause=_find_cause(error))


def _find_cause(error: UnknownTaskError | DecodeError) -> DeferCause:
    if isinstance(error, UnknownTaskError):
        if error.version is None:
            return DeferCause(DeferReason.UNKNOWN_TASK)
        return DeferCause(DeferReason.NEWER_VERSION, f"version {error.version}")
    if isinstance(error, MissingKeyError):
        return DeferCause(DeferReason.MISSING_KEY, f"key {error.key_id}")
    # The payload is compressed in a format that this worker cannot read.
    if error.parameter == "$compressed":
        return DeferCause(DeferReason.NEWER_FORMAT)
    is_unknown_type = isinstance(error.__context__, UnknownNameError)
    reason = DeferReason.UNKNOWN_TYPE if is_unknown_type else DeferReason.ARGUMENT_MISMATCH
    # The error's message may quote a value, so only the name is stored.
    return DeferCause(reason, f"argument {error.parameter!r}" if error.parameter else "")


def _describe_dead_letter(ending: DeadLetter) -> str:
    if ending.error is None:
        return ending.reason
    text = _add_reason(format_error(ending.error), ending.reason)
    return f"{COMPENSATED}: {text}" if ending.is_compensated else text


def _add_reason(text: str, reason: str) -> str:
    """Append the reason to the first line, which is the line that logs and job statuses show."""
    if (reason := escape_ciphertexts(reason)) in text:
        return text
    summary, newline, rest = text.partition("\n")
    return f"{summary} ({truncate(reason, _MAX_REASON_LENGTH)}){newline}{rest}"
