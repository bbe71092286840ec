"""When and whether a failed attempt runs again: pure, so that every case is a row of a table.

Who may say something, the first that does wins: the handler by a signal, the payload or the returned value by being
unfit, `never_retry`, `decide`, `retry_on`, and at last the back-off. The cap on attempts is not judged here: the server
counts them, and `Again` on the last attempt is dead all the same.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from echomq.clock import RandomSource
from echomq.errors import DecodeError, InvalidOptionError, InvalidResultError
from echomq.tasks.backoff import Backoff
from echomq.tasks.signals import Fail, Retry, Snooze, find_control_flow
from echomq.transitions.checks import check_max_attempts, check_number

__all__ = ["Again", "GiveUp", "RetryPolicy", "RetryStrategy", "decide_retry"]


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
