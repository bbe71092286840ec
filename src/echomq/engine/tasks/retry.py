"""Retry backoff, and the rules that decide whether a failed job runs again.

When an attempt raises an exception, the worker calls `decide_retry` with the task's `RetryPolicy`. The decision is a
`Retry` (run again, using an attempt), a `Snooze` (run again without using an attempt) or a `Fail` (dead-letter the
job). These classes are exceptions, so a task can also raise one to make the decision itself.

A *durable step* is a call of `Context.step` or a wait such as `Context.sleep`, whose outcome is stored so that later
attempts do not repeat it.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from msgspec import Struct
from msgspec.structs import asdict, force_setattr

from echomq._failures.text import is_deadlock
from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.errors import DeadlockError, DuplicateFollowUpError, MissingKeyError
from echomq._utils.lazy import LazyModule
from echomq._utils.text import format_duration_ms
from echomq._utils.validation import Duration, check_number, check_type, to_ms, to_plain_number
from echomq.errors import (
    CANCELLED,
    DecodeError,
    InvalidOptionError,
    InvalidResultError,
    JobFailedError,
    JobTimeoutError,
)
from echomq.protocol.validation import MAX_PAUSE_MS, check_max_attempts

if TYPE_CHECKING:
    from email import utils as email_utils

    from echomq.protocol.steps.records import Suspension
else:
    email_utils = LazyModule("email.utils")


# The bounds for a `Retry-After` header. `RateLimited` uses no attempt, so a pause of 0 would be a busy loop. If the
# service wants more than the maximum, the job runs too early, is refused again, and pauses again.
_MIN_HEADER_PAUSE_S: Final = 1
_MAX_HEADER_PAUSE_S: Final = 3600
_DEFAULT_HEADER_PAUSE_S: Final = 60

_MAX_EXPONENT: Final = 64
_MAX_LISTED_DELAYS: Final = 1_000
_MISSING_KEY_DELAY_S: Final = 5
_MAX_GROUP_MEMBERS: Final = 10_000
_MAX_TYPES_LISTED: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """The delays between attempts, which grow exponentially unless they are listed.

    A retried job keeps its original position in the queue, so growing delays stop old, failing jobs from starving
    newer ones.

    Attributes:
        initial: The delay after the first attempt, in seconds or as a timedelta.
        maximum: The longest delay, in seconds or as a timedelta.
        factor: The multiplier applied after each attempt, from 1 to 100.
        jitter: The fraction of the delay that is random, from 0 to 1. With 0.5, an 8s delay becomes 4s to 8s.
        delays: Up to 1,000 delays that replace `initial`, `maximum` and `factor`. The last delay repeats.
            `backoff=[5, 300]` is short for `Backoff(delays=[5, 300], jitter=0)`.

    Raises:
        InvalidOptionError: A value is out of range.
    """

    initial: Duration = 1.0
    maximum: Duration = 900.0
    factor: float = 2.0
    jitter: float = 0.5
    delays: Sequence[Duration] = ()

    def __post_init__(self) -> None:
        initial_ms, maximum_ms = to_ms("initial", self.initial), to_ms("maximum", self.maximum)
        if maximum_ms < initial_ms:
            raise InvalidOptionError("maximum", self.maximum, f"at least `initial` ({format_duration_ms(initial_ms)})")
        object.__setattr__(self, "factor", _check_range("factor", self.factor, 1, 100))
        object.__setattr__(self, "jitter", _check_range("jitter", self.jitter, 0, 1))
        # Normalize to seconds so that equal durations compare equal.
        object.__setattr__(self, "initial", initial_ms / 1000)
        object.__setattr__(self, "maximum", maximum_ms / 1000)
        object.__setattr__(self, "delays", _check_delays("delays", self.delays))

    @classmethod
    def fixed(cls, delay: Duration, *, jitter: float = 0.0) -> Self:
        """Return a backoff with the same delay after every attempt.

        Args:
            delay: The delay, in seconds or as a timedelta.
            jitter: The fraction of the delay that is random, from 0 to 1.

        Raises:
            InvalidOptionError: A value is out of range.
        """
        return cls(initial=delay, maximum=delay, factor=1.0, jitter=jitter)

    def delay_ms(self, attempt: int, rng: RandomSource) -> int:
        """Return the delay before the next attempt, in milliseconds.

        Args:
            attempt: The attempt that failed, counting from 1.
            rng: The source of jitter.
        """
        index = max(attempt, 1) - 1
        if self.delays:
            delay_ms: float = to_ms("delays", self.delays[min(index, len(self.delays) - 1)])
        else:
            growth = self.factor ** min(index, _MAX_EXPONENT)
            delay_ms = min(to_ms("initial", self.initial) * growth, to_ms("maximum", self.maximum))
        return int(delay_ms * (1.0 - self.jitter + self.jitter * rng.fraction()))


BackoffOption = Backoff | Duration | Sequence[Duration]
"""What a `backoff` option accepts: a `Backoff`, a fixed delay, or a list of delays of which the last one repeats."""


def to_backoff(value: BackoffOption, max_attempts: int | None = None) -> Backoff:
    """Convert a `backoff` option, given the `max_attempts` that was set along with it.

    Raises:
        InvalidOptionError: The value is invalid, or it lists a delay that `max_attempts` never reaches.
    """
    if isinstance(value, Backoff):
        return value
    if not isinstance(value, Sequence):
        to_ms("backoff", value)  # Report an invalid delay under the name that the user wrote.
        return Backoff.fixed(value)
    if not (delays := _check_delays("backoff", value)):
        raise InvalidOptionError("backoff", value, "a list of at least one delay")
    if max_attempts is not None and check_max_attempts(max_attempts) <= len(delays):
        expected = f"at least {len(delays) + 1}, so that each delay of `backoff` is used"
        raise InvalidOptionError("max_attempts", max_attempts, expected, hint="It also counts the first attempt.")
    return Backoff(delays=delays, jitter=0.0)


def _check_delays(name: str, delays: Sequence[Duration]) -> tuple[float, ...]:
    if not isinstance(delays, list | tuple) or len(delays) > _MAX_LISTED_DELAYS:
        raise InvalidOptionError(name, delays, f"a list of up to {_MAX_LISTED_DELAYS:,} delays")
    return tuple(to_ms(name, delay) / 1000 for delay in delays)


class ControlFlow(BaseException):
    """Base class of `Retry`, `Snooze` and `Fail`, which a task raises or a `retry_strategy` returns.

    Like `asyncio.CancelledError`, it derives from `BaseException` so that `except Exception` does not swallow it.
    """


class Retry(ControlFlow):
    """Fail this attempt and run the job again. The job is dead-lettered if it has no attempts left.

    Args:
        delay: Seconds or a timedelta to wait. None uses the task's backoff.
        reason: Stored with the attempt's error.
    """

    def __init__(self, delay: Duration | None = None, reason: str | None = None) -> None:
        super().__init__(delay, reason)
        self.delay_ms = None if delay is None else to_ms("delay", delay)
        self.reason = None if reason is None else _check_reason(reason)

    def __str__(self) -> str:
        return self.reason or "retry requested by the task"


class _RetryAfterBackoff(Retry):
    """Waits for the longer of `delay` and the backoff, because one member of an exception group has asked for each."""


def retry_delay_ms(retry: Retry, backoff: Backoff, attempt: int, rng: RandomSource) -> int:
    """Return how long a job or a step waits after this decision."""
    if retry.delay_ms is None or isinstance(retry, _RetryAfterBackoff):
        return max(backoff.delay_ms(attempt, rng), retry.delay_ms or 0)
    return retry.delay_ms


class Snooze(ControlFlow):
    """Run the job again later without counting this attempt toward `max_attempts`.

    Args:
        delay: Seconds or a timedelta to wait.
    """

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.delay_ms = to_ms("delay", delay)

    def __str__(self) -> str:
        return f"snoozed for {format_duration_ms(self.delay_ms)}"


class Suspend(Snooze):
    """Ends an attempt until the wait of a durable step is over. To middleware, it is a snooze.

    If a step has failed and will be retried, `error` is its exception.
    """

    def __init__(self, wait: "Suspension", now_ms: int = 0, error: BaseException | None = None) -> None:
        super().__init__(max(wait.due_ms - now_ms, 0) / 1000)
        self.wait = wait
        self.error = error

    def __str__(self) -> str:
        return str(self.wait)


class AwaitKey(Snooze):
    """Puts back a job whose encryption key this worker lacks, so that another can run it. Middleware sees a snooze."""

    def __init__(self, key_id: str) -> None:
        super().__init__(_MISSING_KEY_DELAY_S)
        self.key_id = key_id


class RateLimited(Snooze):
    """Pause the jobs that call the same service, on all workers, for example after an HTTP 429 response.

    The job keeps its place in the queue, and this attempt does not count toward `max_attempts`.

    One job can only pause the other jobs `max_pauses` times. After that, only the job itself waits: first for
    `retry_after`, and then twice as long each time, up to an hour. Raising this exception never fails the job, however
    long the service refuses it.

    Args:
        retry_after: The length of the pause: seconds, a timedelta, or the value of an HTTP `Retry-After` header. A
            header is untrusted input, so it pauses for one second to one hour, or for a minute if it is None or
            malformed.
        scope: What to pause. `"lane"` is the job's lane, or its queue if it has no lane. `"key"` is the job's key of
            the task's `Limit`, or the whole limit if it has no `key`. After a key's pause, one job tries first, and
            can pause the key again even after `max_pauses`. If the task has no `Limit`, only this job waits.
        max_pauses: How often this job may pause others. A finished durable step or a manual retry restarts the count.

    Raises:
        InvalidOptionError: `retry_after` or `scope` is none of these, or `max_pauses` is negative.
    """

    def __init__(
        self, retry_after: Duration | str | None, *, scope: Literal["lane", "key"] = "lane", max_pauses: int = 3
    ) -> None:
        if scope not in ("lane", "key"):
            raise InvalidOptionError("scope", scope, "'lane' or 'key'")
        duration = _parse_retry_after(retry_after or "") if isinstance(retry_after, str | None) else retry_after
        super().__init__(min(max(to_ms("retry_after", duration), 1), MAX_PAUSE_MS) / 1000)
        self.scope = scope
        self.max_pauses = check_number("max_pauses", max_pauses)

    def __str__(self) -> str:
        return f"rate limited for {format_duration_ms(self.delay_ms)}"


def _parse_retry_after(header: str) -> float:
    """Return the pause in seconds for a `Retry-After` header, which is a number of seconds or an HTTP date."""
    seconds = math.nan
    try:
        seconds = float(header)
    except ValueError:
        with suppress(ValueError, OverflowError):
            moment = email_utils.parsedate_to_datetime(header)
            seconds = (moment.replace(tzinfo=moment.tzinfo or UTC) - SYSTEM_CLOCK.now()).total_seconds()
    if math.isnan(seconds):
        return _DEFAULT_HEADER_PAUSE_S
    return min(max(seconds, _MIN_HEADER_PAUSE_S), _MAX_HEADER_PAUSE_S)


class Fail(ControlFlow):
    """Dead-letter the job immediately, even if it has attempts left.

    Args:
        reason: Stored with the job's error.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = _check_reason(reason)


class DeadLetter(Fail):
    """Raised by features to end a job as dead or cancelled.

    `error` is the exception that logs and hooks report, if there is one. `is_compensated` means that the task began
    another durable step after a step had failed. That later step may have cleaned up the work of the earlier steps.
    """

    def __init__(
        self,
        reason: str,
        error: BaseException | None = None,
        *,
        is_compensated: bool = False,
        is_cancelled: bool = False,
    ) -> None:
        super().__init__(reason)
        self.error = error
        self.is_compensated = is_compensated
        self.is_cancelled = is_cancelled


class Cancel(DeadLetter):
    """End the running job as cancelled, for example because its Celery task was revoked.

    Args:
        reason: Shown with the job.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(f"{CANCELLED}: {reason}", is_cancelled=True)


class LaneDeadlock(Fail):
    """The decision for a job that waits for another job, which cannot start because waiting jobs fill their lane.

    The stored error identifies the deadlock, so that any job that waits for this job's result is not retried either.
    """

    def __init__(self) -> None:
        super().__init__("not retried: a retry would meet the same lane_concurrency")


def unwrap_step_error(error: BaseException) -> BaseException | None:
    """Return the exception to report for an attempt: `error` itself, or what a `Suspend` or `DeadLetter` carries."""
    return error.error if type(error) is Suspend or type(error) is DeadLetter else error


RetryDecision = Retry | Snooze | Fail
"""What to do after a failed attempt."""

RetryStrategy = Callable[[BaseException, int], RetryDecision | None]
"""Maps an exception and the attempt number (from 1) to a decision, or to None to apply the remaining rules."""


class RetryPolicy(Struct, frozen=True, kw_only=True):
    """The validated retry options of a task. `TaskDecorator` documents the fields."""

    max_attempts: int | None = None
    backoff: Backoff | None = None
    retry_on: tuple[type[BaseException], ...] | None = None
    never_retry: tuple[type[BaseException], ...] = ()
    retry_strategy: RetryStrategy | None = None

    def __post_init__(self) -> None:
        if self.max_attempts is not None:
            force_setattr(self, "max_attempts", check_max_attempts(self.max_attempts))
        check_type("backoff", self.backoff, Backoff | None, "a Backoff")
        for name, types in (("retry_on", self.retry_on or ()), ("never_retry", self.never_retry)):
            if not isinstance(types, tuple) or not all(map(_is_exception_type, types)):
                raise InvalidOptionError(name, types, "an exception type or a tuple of exception types")
        if self.retry_strategy is not None and not callable(self.retry_strategy):
            raise InvalidOptionError("retry_strategy", self.retry_strategy, "a function that takes (error, attempt)")

    @classmethod
    def for_task(cls, own: Mapping[str, Any], defaults: Mapping[str, Any]) -> Self:
        """Return the policy of a task, whose `own` options override the `defaults` even if they are None."""
        inherited = {name: value for name, value in defaults.items() if name not in own}
        return cls().with_options(inherited).with_options(own)

    def with_options(self, options: Mapping[str, Any]) -> Self:
        """Return a copy with the retry options in `options` applied, ignoring None. Raises `InvalidOptionError`.

        A list of delays raises the inherited `max_attempts` as far as is needed to reach each delay.
        """
        changes = {name: options[name] for name in self.__struct_fields__ if options.get(name) is not None}
        if "backoff" in changes:
            changes["backoff"] = backoff = to_backoff(changes["backoff"], changes.get("max_attempts"))
            if self.max_attempts is not None:
                changes.setdefault("max_attempts", max(self.max_attempts, len(backoff.delays) + 1))
        for name in ("retry_on", "never_retry"):
            if isinstance(changes.get(name), type):
                changes[name] = (changes[name],)
        return type(self)(**asdict(self) | changes) if changes else self

    def attempt_limit(self, default: int) -> int:
        """Return `max_attempts`, or else the worker's `default`, raised to reach each listed delay."""
        return self.max_attempts or (default if self.backoff is None else max(default, len(self.backoff.delays) + 1))


def decide_retry(policy: RetryPolicy, error: BaseException, attempt: int) -> RetryDecision:
    """Decide what happens after an attempt raised `error`. Never raises.

    The first rule that applies wins:

    1. The task raised `Retry`, `Snooze` or `Fail`.
    2. An encryption key is missing: snooze. The payload, result or follow-up is invalid, or the lane deadlocks: fail.
    3. `never_retry` matches the error: fail.
    4. `retry_strategy` returns or raises a decision.
    5. `retry_on` does not match the error: fail.
    6. Retry.

    For an exception group, the rules apply to each member. Any `Fail` wins. Otherwise the job waits for the longest
    delay, and uses an attempt unless every member snoozes.

    `max_attempts` is not checked here; the server enforces it.

    Returns:
        The decision. For a `Retry`, the caller waits for `retry_delay_ms`, and appends the reason, if any, to the
        stored error.
    """
    try:
        if not isinstance(error, BaseExceptionGroup):
            return _apply_rules(policy, error, (), attempt)
        groups = [member for member in _walk_group(error) if isinstance(member, BaseExceptionGroup)]
        return _combine([_apply_rules(policy, leaf, groups, attempt) for leaf in list_leaves(error)])
    except BaseException as failure:  # isinstance() and str() can run arbitrary user code.
        return Retry(reason=f"could not apply the retry policy: {type(failure).__name__}")


def find_control_flow(error: BaseException) -> ControlFlow | None:
    """Return the `Retry`, `Snooze` or `Fail` that `error` is, or that prevails in a group of only such exceptions."""
    if isinstance(error, ControlFlow):
        return error
    leaves = list_leaves(error)
    decisions = [leaf for leaf in leaves if isinstance(leaf, ControlFlow)]
    return max(decisions, key=_rank) if len(decisions) == len(leaves) else None


def list_leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group, such as that of an `asyncio.TaskGroup`, or else the error itself."""
    return [member for member in _walk_group(error) if not isinstance(member, BaseExceptionGroup)] or [error]


def _rank(decision: ControlFlow) -> tuple[bool, bool, int, bool]:
    delay_ms = (decision.delay_ms or 0) if isinstance(decision, Retry | Snooze) else 0
    return isinstance(decision, Fail), isinstance(decision, Retry), delay_ms, isinstance(decision, RateLimited)


def _combine(decisions: Sequence[RetryDecision]) -> RetryDecision:
    chosen = max(decisions, key=_rank)
    if not isinstance(chosen, Retry):
        return chosen
    delays = {decision.delay_ms for decision in decisions if not isinstance(decision, Fail)}
    if len(delays) == 1:
        return chosen
    longest_ms = max(delay_ms or 0 for delay_ms in delays)
    return (_RetryAfterBackoff if None in delays else Retry)(longest_ms / 1000, chosen.reason)


def _apply_rules(
    policy: RetryPolicy, error: BaseException, groups: Sequence[BaseException], attempt: int
) -> RetryDecision:
    """Decide about one exception. If it is in a group, `groups` has that group, followed by the nested groups."""
    if isinstance(error, Retry):  # Drop the reason: it is already the message of the error.
        return Retry(None if error.delay_ms is None else error.delay_ms / 1000)
    if isinstance(error, Snooze | Fail):
        return error
    if isinstance(error, MissingKeyError):
        return AwaitKey(error.key_id)
    if isinstance(error, DecodeError | InvalidResultError | DuplicateFollowUpError):
        return Fail(str(error))
    if _is_lane_deadlock(error):
        return LaneDeadlock()
    if (excluded := _first_match([error, *groups], policy.never_retry)) is not None:
        return Fail(f"not retried: {excluded.__name__} is in never_retry")
    decision, warning = _call_strategy(policy.retry_strategy, error, attempt)
    if decision is not None:
        return decision
    if policy.retry_on is not None and _first_match([error, *groups[:1]], policy.retry_on) is None:
        return Fail(f"not retried: retry_on {_describe_types(policy.retry_on)}")
    return Retry(reason=warning)


def _is_lane_deadlock(error: BaseException) -> bool:
    if isinstance(error, JobFailedError):  # Retrying the parent of a deadlocked job would repeat the deadlock.
        return is_deadlock(error.error)
    return isinstance(error, DeadlockError) and error.is_lane


def _call_strategy(
    strategy: RetryStrategy | None, error: BaseException, attempt: int
) -> tuple[RetryDecision | None, str | None]:
    """Return the strategy's decision, and a warning if the strategy is faulty."""
    if strategy is None:
        return None, None
    try:
        result: object = strategy(error, attempt)
    except BaseException as failure:  # The attempt needs a decision whatever the strategy does.
        result = find_control_flow(failure)
        if result is None:
            return None, f"`retry_strategy` raised {type(failure).__name__} and was ignored"
    if result is None or isinstance(result, RetryDecision):
        return result, None
    return None, f"`retry_strategy` returned {type(result).__name__} and was ignored"


def _first_match(errors: Sequence[BaseException], types: tuple[type[BaseException], ...]) -> type[BaseException] | None:
    return next((cls for cls in types for error in errors if _matches(error, cls)), None)


def _matches(error: BaseException, cls: type[BaseException]) -> bool:
    """A job's timeout counts as a `TimeoutError`, although `except` clauses do not catch it as one."""
    return isinstance(error, cls) or (isinstance(error, JobTimeoutError) and issubclass(TimeoutError, cls))


def _walk_group(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and, for an exception group, its nested members."""
    stack = [error]
    for _ in range(_MAX_GROUP_MEMBERS):
        if not stack:
            return
        member = stack.pop()
        yield member
        if isinstance(member, BaseExceptionGroup):
            stack.extend(reversed(member.exceptions))


def _describe_types(types: tuple[type[BaseException], ...]) -> str:
    if not types:
        return "is empty"
    names = ", ".join(cls.__name__ for cls in types[:_MAX_TYPES_LISTED])
    omitted = len(types) - _MAX_TYPES_LISTED
    return f"allows only {names} and {omitted} more" if omitted > 0 else f"allows only {names}"


def _is_exception_type(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, BaseException)


def _check_range(name: str, value: float, minimum: int, maximum: int) -> float:
    if type(value) not in (float, int):
        value = to_plain_number(value)
    if not isinstance(value, int | float) or isinstance(value, bool) or not minimum <= value <= maximum:
        raise InvalidOptionError(name, value, f"a number from {minimum} to {maximum}")
    return value


def _check_reason(reason: str) -> str:
    check_type("reason", reason, str, "a string")
    return reason
