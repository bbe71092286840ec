"""The package's only sources of time and randomness, and conversion of protocol timestamps.

Code reads `SYSTEM_CLOCK` and `SYSTEM_RANDOM`, directly or as the default of a parameter, and a lint rule bans the
standard library's equivalents. `use_sources` can therefore run the whole package in virtual time and replay it exactly.

The local clock is only used for ids, backoff and client-side timeouts. Leases and due times use the server's clock.
"""

import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime, timedelta
from typing import Final, Protocol


class RealClasses:
    """The standard library's date classes, even while a test has frozen time.

    A library that freezes time may replace `date` and `datetime` with its own subclasses in the globals of every
    module, but leaves the attributes of a class alone. Use these attributes wherever the exact class matters.
    """

    date: Final[type[date]] = next(cls for cls in date.__mro__ if cls.__module__ == "datetime")
    datetime: Final[type[datetime]] = next(cls for cls in datetime.__mro__ if cls.__module__ == "datetime")


_EPOCH: Final = RealClasses.datetime(1970, 1, 1, tzinfo=UTC)


def from_unix_ms(unix_ms: int | None) -> datetime | None:
    """Convert a timestamp to UTC. Return None if it is missing or out of range, as one from another client can be."""
    try:
        return None if unix_ms is None else _EPOCH + timedelta(milliseconds=unix_ms)
    except OverflowError, ValueError:
        return None


def format_unix_ms(unix_ms: int | None) -> str:
    """Format a timestamp for a message. None stands for an unknown time in the future."""
    if unix_ms is None:
        return "later"
    moment = from_unix_ms(unix_ms)
    return f"{unix_ms} ms since 1970" if moment is None else f"{moment:%Y-%m-%d %H:%M:%S} UTC"


class Clock(Protocol):
    """A source of time. Internal."""

    def unix_ms(self) -> int:
        """Return the wall-clock time in Unix milliseconds."""
        ...

    def monotonic_ms(self) -> int:
        """Return monotonic time in milliseconds."""
        ...


class RandomSource(Protocol):
    """A source of randomness for jitter. Internal."""

    def fraction(self) -> float:
        """Return a random number in the range [0, 1)."""
        ...


class TimeSource(Protocol):
    """The functions of the `time` module that `SYSTEM_CLOCK` is built on."""

    def time_ns(self) -> int:
        """Return the wall-clock time in Unix nanoseconds."""
        ...

    def monotonic(self) -> float:
        """Return monotonic time in seconds, on the same scale as the event loop's time."""
        ...

    def sleep(self, seconds: float, /) -> None:
        """Block the calling thread."""
        ...


class _SystemClock:
    __slots__ = ("monotonic", "source")

    def __init__(self) -> None:
        self.use(time)

    def use(self, source: TimeSource) -> None:
        self.source = source
        # `monotonic` is called several times per job, so it is an attribute and not a wrapper method. Other modules
        # must not store `SYSTEM_CLOCK.monotonic` at import time, or they would miss a later change of the source.
        self.monotonic = source.monotonic

    def monotonic_ms(self) -> int:
        return int(self.monotonic() * 1000)

    def unix_ms(self) -> int:
        return self.source.time_ns() // 1_000_000

    def time(self) -> float:
        return self.source.time_ns() / 1e9

    def now(self) -> datetime:
        return _EPOCH + timedelta(microseconds=self.source.time_ns() // 1000)

    def sleep(self, seconds: float) -> None:
        # Looked up on each call, because gevent and eventlet may replace it after this module is imported.
        self.source.sleep(seconds)


class _SystemRandom:
    __slots__ = ("fraction", "source")

    def __init__(self) -> None:
        # Identifiers must differ between processes, even after a fork or an application's `random.seed()`.
        self.source: random.Random = random.SystemRandom()
        self.fraction: Callable[[], float] = random.random

    def below(self, limit: int) -> int:
        return self.source.randrange(limit)

    def token_hex(self, size: int) -> str:
        """Return an identifier of `size` random bytes. Use `secrets` for anything that grants access."""
        return self.source.randbytes(size).hex()


SYSTEM_CLOCK: Final = _SystemClock()
SYSTEM_RANDOM: Final = _SystemRandom()


class IdleTimer:
    """Measures whether `interval_ms` have passed since the last activity. Without an interval, it is never due."""

    def __init__(self, interval_ms: int | None) -> None:
        self._interval_s = math.inf if interval_ms is None else interval_ms / 1000
        self.restart()

    def restart(self) -> None:
        """Record an activity."""
        self._due_at = SYSTEM_CLOCK.monotonic() + self._interval_s

    @property
    def remaining_s(self) -> float:
        """The time until the timer is due, or 0 if it is."""
        return max(self._due_at - SYSTEM_CLOCK.monotonic(), 0)


@contextmanager
def use_sources(time_source: TimeSource, random_source: random.Random) -> Iterator[None]:
    """Replace time and randomness in the whole process. Enter this before connecting or creating a worker."""
    previous_time = SYSTEM_CLOCK.source
    previous_random = SYSTEM_RANDOM.source, SYSTEM_RANDOM.fraction
    SYSTEM_CLOCK.use(time_source)
    SYSTEM_RANDOM.source, SYSTEM_RANDOM.fraction = random_source, random_source.random
    try:
        yield
    finally:
        SYSTEM_CLOCK.use(previous_time)
        SYSTEM_RANDOM.source, SYSTEM_RANDOM.fraction = previous_random
