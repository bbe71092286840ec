"""A manual clock and a fixed random source, for deterministic tests."""

from datetime import UTC, datetime, timedelta
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.validation import Duration, to_ms, to_unix_ms
from echomq.errors import InvalidOptionError

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class ManualClock:
    """The clock of an in-memory server. It only moves when the test advances it.

    It does not affect `datetime.now()` or `time.time()`.

    Args:
        at: The start time, as a timezone-aware datetime. Defaults to the current time.
    """

    __slots__ = ("_now_ms",)

    def __init__(self, at: datetime | None = None) -> None:
        self._now_ms = SYSTEM_CLOCK.unix_ms() if at is None else to_unix_ms("at", at)

    def __repr__(self) -> str:
        return f"ManualClock({self.now.isoformat()})"

    @property
    def now(self) -> datetime:
        """The simulated time, in UTC."""
        return _EPOCH + timedelta(milliseconds=self._now_ms)

    def unix_ms(self) -> int:
        """Return the simulated time in Unix milliseconds."""
        return self._now_ms

    def monotonic_ms(self) -> int:
        """Return the same value as `unix_ms`, which never decreases."""
        return self._now_ms

    def advance(self, duration: Duration) -> None:
        """Advance by seconds or a timedelta. Jobs that become due run at the next `drain`."""
        self._now_ms += to_ms("duration", duration)

    def move_to(self, at: datetime) -> None:
        """Advance to a timezone-aware datetime. Raises `InvalidOptionError` if it is earlier than `now`."""
        at_ms = to_unix_ms("at", at)
        if at_ms < self._now_ms:
            raise InvalidOptionError("at", at, f"{self.now.isoformat()} or later")
        self._now_ms = at_ms

    def move_to_ms(self, at_ms: int) -> None:
        """Advance to a time in Unix milliseconds. An earlier time has no effect."""
        self._now_ms = max(self._now_ms, at_ms)


class _NoJitter:
    """Returns the largest float below 1."""

    __slots__ = ()

    def fraction(self) -> float:
        return 1.0 - 2**-53


NO_JITTER: Final[RandomSource] = _NoJitter()
"""A random source that makes every backoff use its full delay."""
