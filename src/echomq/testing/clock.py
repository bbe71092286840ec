"""A clock that moves when it is told, and dice that always fall alike."""

import time
from datetime import UTC, datetime, timedelta
from typing import Final

from echomq._utils.clock import RandomSource
from echomq._utils.validation import Duration, to_ms, to_unix_ms
from echomq.errors import InvalidOptionError

__all__ = ["NO_JITTER", "ManualClock"]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class ManualClock:
    """The time of a server in memory, and of the program that uses it. It stands still until somebody moves it.

    `at` is where it begins, a datetime with a time zone; without one, the present.
    """

    __slots__ = ("_now_ms",)

    def __init__(self, at: datetime | None = None) -> None:
        self._now_ms = time.time_ns() // 1_000_000 if at is None else to_unix_ms("at", at)

    def __repr__(self) -> str:
        return f"ManualClock({self.now.isoformat()})"

    @property
    def now(self) -> datetime:
        """The time it shows, in UTC."""
        return _EPOCH + timedelta(milliseconds=self._now_ms)

    def unix_ms(self) -> int:
        """Return the time it shows, in Unix ms."""
        return self._now_ms

    def monotonic_ms(self) -> int:
        """Return the same: it never goes back."""
        return self._now_ms

    def advance(self, duration: Duration) -> None:
        """Move it forward, by seconds or a timedelta. What is due then runs at the next `drain`."""
        self._now_ms += to_ms("duration", duration)

    def move_to(self, at: datetime) -> None:
        """Move it forward to an instant. Raises `InvalidOptionError` for one that is past."""
        at_ms = to_unix_ms("at", at)
        if at_ms < self._now_ms:
            raise InvalidOptionError(
                "at", at, f"an instant from {self.now.isoformat()} on: a server's clock goes forward"
            )
        self._now_ms = at_ms

    def move_to_ms(self, at_ms: int) -> None:
        """Move it forward to an instant in Unix ms; a past one leaves it where it is."""
        self._now_ms = max(self._now_ms, at_ms)


class _NoJitter:
    """Falls so that every wait with a random part is as long as it can be."""

    __slots__ = ()

    def fraction(self) -> float:
        return 1.0 - 2**-53


NO_JITTER: Final[RandomSource] = _NoJitter()
"""Dice for back-offs: after the longest wait that a policy can mean, its job is due for certain."""
