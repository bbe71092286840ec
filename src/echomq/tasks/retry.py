"""When and whether a failed attempt runs again: pure, so that every case is a row of a table.

Who may say something, the first that does wins: the handler by a signal, the payload or the returned value by being
unfit, `never_retry`, `decide`, `retry_on`, and at last the back-off. The cap on attempts is not judged here: the server
counts them, and `Again` on the last attempt is dead all the same.

When a failed job runs again, as a pure function of the attempt and the dice.

What a handler may raise to decide about its own job, instead of failing or returning.

`Context.snooze`, `Context.retry` and `Context.fail` raise them. They are no `Exception`, as `asyncio.CancelledError` is
none, so that an ``except Exception`` of the handler, or of a library that it calls, does not swallow a decision.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Self

from echomq._utils.clock import RandomSource
from echomq._utils.validation import check_number
from echomq.errors import DecodeError, InvalidOptionError, InvalidResultError
from echomq.protocol.validation import check_max_attempts

__all__ = [
    "Again",
    "Backoff",
    "ControlFlow",
    "Fail",
    "GiveUp",
    "Retry",
    "RetryPolicy",
    "RetryStrategy",
    "Snooze",
    "decide_retry",
    "find_control_flow",
]


_EXPONENT_MAX = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """The wait after a failed attempt: `first_ms` times `factor` for each attempt before, up to `last_ms`.

    `jitter` is the share of the wait that is drawn by lot, 0.0 (none) to 1.0 (full jitter: anything from 0 to the
    wait), so that jobs that failed together do not all come back together. Waits grow because a retried job returns to
    its mint place, ahead of younger jobs: a set of old failing jobs would otherwise stand in the way of fresh ones
    (weakness W32 of the protocol). Raises `InvalidOptionError` for a value outside its range.
    """

    first_ms: int = 1_000
    last_ms: int = 15 * 60_000
    factor: float = 2.0
    jitter: float = 0.5

    def __post_init__(self) -> None:
        check_number("first_ms", self.first_ms)
        check_number("last_ms", self.last_ms, minimum=self.first_ms)
        if not _is_number(self.factor) or not 1.0 <= self.factor <= 100.0:
            raise InvalidOptionError("factor", self.factor, "1.0 to 100.0")
        if not _is_number(self.jitter) or not 0.0 <= self.jitter <= 1.0:
            raise InvalidOptionError("jitter", self.jitter, "0.0 to 1.0")

    @classmethod
    def fixed(cls, delay_ms: int, *, jitter: float = 0.0) -> Self:
        """Return a policy that waits the same time after every attempt."""
        return cls(first_ms=delay_ms, last_ms=delay_ms, factor=1.0, jitter=jitter)

    def delay_ms(self, attempt: int, dice: RandomSource) -> int:
        """Return the wait after this attempt, counted from 1, in ms: 0 to `last_ms`."""
        grown = self.first_ms * self.factor ** min(max(attempt, 1) - 1, _EXPONENT_MAX)
        wait = min(grown, float(self.last_ms))
        return int(wait * (1.0 - self.jitter + self.jitter * dice.fraction()))


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


_DEPTH_MAX = 10


class ControlFlow(BaseException):
    """A decision of the handler about its job: `Snooze`, `Retry` or `Fail`."""

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...]]:
        return type(self), self._facts()

    def _facts(self) -> tuple[object, ...]:
        return ()


class Snooze(ControlFlow):
    """Run the job again after `delay_ms`, without spending the attempt. Raises `InvalidOptionError`."""

    def __init__(self, delay_ms: int) -> None:
        self.delay_ms = check_number("delay_ms", delay_ms)
        super().__init__(f"runs again in {delay_ms} ms, the attempt is not spent")

    def _facts(self) -> tuple[object, ...]:
        return (self.delay_ms,)


class Retry(ControlFlow):
    """Take the attempt for failed, and run the job again after `delay_ms`; None: after the task's own back-off.

    It is dead all the same when no attempt is left. `reason` is stored as the attempt's error. Raises `InvalidOptionError`.
    """

    def __init__(self, delay_ms: int | None = None, reason: str = "the handler asked for another attempt") -> None:
        self.delay_ms = None if delay_ms is None else check_number("delay_ms", delay_ms)
        self.reason = _text(reason)
        super().__init__(reason)

    def _facts(self) -> tuple[object, ...]:
        return self.delay_ms, self.reason


class Fail(ControlFlow):
    """Send the job to dead now, whatever attempts are left. `reason` is stored as its error. Raises `InvalidOptionError`."""

    def __init__(self, reason: str) -> None:
        self.reason = _text(reason)
        super().__init__(reason)

    def _facts(self) -> tuple[object, ...]:
        return (self.reason,)


def find_control_flow(error: BaseException) -> ControlFlow | None:
    """Return the signal that an error is, or that an exception group holds as its only member; None for any other.

    A task group wraps what one of its tasks raises, so a signal that comes out of one arrives in a group.
    """
    for _ in range(_DEPTH_MAX):
        if isinstance(error, ControlFlow):
            return error
        if not isinstance(error, BaseExceptionGroup) or len(error.exceptions) != 1:
            return None
        error = error.exceptions[0]
    return None


def _text(reason: str) -> str:
    if not isinstance(reason, str):
        raise InvalidOptionError("reason", reason, "a str")
    return reason


@dataclass(frozen=True, slots=True)
class Again:
    """Run the job again after `delay_ms`. `spends` says whether the attempt counts against the cap.

    `note` is something to store with the error, or None. Raises `InvalidOptionError` for a delay below 0.
    """

    delay_ms: int
    spends: bool = True
    note: str | None = None

    def __post_init__(self) -> None:
        check_number("delay_ms", self.delay_ms)


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Send the job to dead, whatever attempts are left. `reason` is a text, else `InvalidOptionError` is raised."""

    reason: str

    def __post_init__(self) -> None:
        if not isinstance(self.reason, str):
            raise InvalidOptionError("reason", self.reason, "a str")


RetryStrategy = Callable[[BaseException, int], Again | GiveUp | None]
"""A function of the error and the attempt, counted from 1; None leaves the decision to the rest of the policy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """What follows from a failure of a task. Raises `InvalidOptionError` for a value that cannot be meant.

    An exception group is what its members are: it is not retried when one of them must not be, and `retry_on` has to
    name all of them, or the group.
    """

    # Attempts in all; None: as many as the worker gives to any job.
    max_attempts: int | None = None
    # The wait before the next attempt; None: the worker's.
    backoff: Backoff | None = None
    # Failures of other types are final. None: none is.
    retry_on: tuple[type[BaseException], ...] | None = None
    # Failures of these types are final, whatever the rest says.
    never_retry: tuple[type[BaseException], ...] = ()
    retry_strategy: RetryStrategy | None = None

    def __post_init__(self) -> None:
        if self.max_attempts is not None:
            check_max_attempts(self.max_attempts)
        if self.backoff is not None and not isinstance(self.backoff, Backoff):
            raise InvalidOptionError("backoff", self.backoff, "a Backoff, seconds or a timedelta")
        for name, types in (("retry_on", self.retry_on or ()), ("never_retry", self.never_retry)):
            if not isinstance(types, tuple) or not all(_is_exception_type(each) for each in types):
                raise InvalidOptionError(name, types, "exception types")
        if self.retry_strategy is not None and not callable(self.retry_strategy):
            raise InvalidOptionError("decide", self.retry_strategy, "a function of the error and the attempt")


_BACKOFF: Final = Backoff()
_MEMBERS_MAX: Final = 1_000
_NAMED_MAX: Final = 5


def decide_retry(
    policy: RetryPolicy, error: BaseException, attempt: int, dice: RandomSource, *, backoff: Backoff = _BACKOFF
) -> Again | GiveUp:
    """Return what to do about an attempt, counted from 1, that raised `error`.

    `backoff` applies where the policy has none. Raises nothing: a signal that `decide` raises is its answer; a `decide`
    that fails, or answers with something else, is passed over and named in the note.
    """
    wait_ms = (policy.backoff or backoff).delay_ms(attempt, dice)
    try:
        return _by_rules(policy, error, attempt, wait_ms)
    except BaseException as failure:  # an error, or a type in a rule, that raises when it is looked at
        return Again(wait_ms, note=f"the task's rules could not be applied to it: {type(failure).__name__}")


def _by_rules(policy: RetryPolicy, error: BaseException, attempt: int, wait_ms: int) -> Again | GiveUp:
    signalled = _signalled(error, wait_ms)
    if signalled is not None:
        return signalled
    if isinstance(error, DecodeError | InvalidResultError):
        return GiveUp(str(error))
    final = _rule_for(error, policy.never_retry)
    if final is not None:
        return GiveUp(f"not retried: never_retry names {final.__name__}")
    decided = _decided(policy.retry_strategy, error, attempt, wait_ms)
    if isinstance(decided, Again | GiveUp):
        return decided
    if policy.retry_on is not None and not _is_all_of(error, policy.retry_on):
        return GiveUp(f"not retried: retry_on names {_names(policy.retry_on)}")
    return Again(wait_ms, note=decided)


def _signalled(error: BaseException, wait_ms: int) -> Again | GiveUp | None:
    match find_control_flow(error):
        case Snooze(delay_ms=delay_ms):
            return Again(delay_ms, spends=False)
        case Retry(delay_ms=delay_ms):
            return Again(wait_ms if delay_ms is None else delay_ms)
        case Fail(reason=reason):
            return GiveUp(reason)
        case _:
            return None


def _decided(
    decide: RetryStrategy | None, error: BaseException, attempt: int, wait_ms: int
) -> Again | GiveUp | str | None:
    if decide is None:
        return None
    try:
        answer: object = decide(error, attempt)
    except BaseException as failure:  # whatever it is, the attempt needs a decision
        signalled = _signalled(failure, wait_ms)
        return signalled or f"the task's `decide` raised {type(failure).__name__}, so its other rules apply"
    if answer is None or isinstance(answer, Again | GiveUp):
        return answer
    return f"the task's `decide` answered with a {type(answer).__name__}, so its other rules apply"


def _rule_for(error: BaseException, types: tuple[type[BaseException], ...]) -> type[BaseException] | None:
    """Return the first of the types that the error, or one in the group, is of."""
    if not types:
        return None
    return next((each for member in _members(error) for each in types if isinstance(member, each)), None)


def _names(types: tuple[type[BaseException], ...]) -> str:
    names = [each.__name__ for each in types[:_NAMED_MAX]]
    more = len(types) - len(names)
    return f"only {', '.join(names)}{f' and {more} more' if more else ''}" if names else "none"


def _is_all_of(error: BaseException, types: tuple[type[BaseException], ...]) -> bool:
    if isinstance(error, types) or not isinstance(error, BaseExceptionGroup):
        return isinstance(error, types)
    leaves = (member for member in _members(error) if not isinstance(member, BaseExceptionGroup))
    return all(isinstance(leaf, types) for leaf in leaves)


def _members(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and, for a group, those in it, however deep; at most so many."""
    waiting = [error]
    for _ in range(_MEMBERS_MAX):
        if not waiting:
            return
        member = waiting.pop()
        yield member
        if isinstance(member, BaseExceptionGroup):
            waiting.extend(member.exceptions)


def _is_exception_type(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, BaseException)
