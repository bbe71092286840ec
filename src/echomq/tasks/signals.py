"""What a handler may raise to decide about its own job, instead of failing or returning.

`Context.snooze`, `Context.retry` and `Context.fail` raise them. They are no `Exception`, as `asyncio.CancelledError` is
none, so that an ``except Exception`` of the handler, or of a library that it calls, does not swallow a decision.
"""

from typing import Self

from echomq.errors import InvalidOptionError
from echomq.transitions.checks import check_number

__all__ = ["ControlFlow", "Fail", "Retry", "Snooze", "find_control_flow"]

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
