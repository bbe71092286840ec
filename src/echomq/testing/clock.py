"""The clocks of an in-memory server and a fixed random source, for deterministic tests.

`ManualClock` only moves when the test advances it. `FollowingClock`, the default of `memory_app`, also follows a
library that freezes time, such as freezegun or time-machine. Nothing here depends on which library that is.
`FollowingClock` compares `datetime.now()` with the real monotonic clock: if the two have advanced by different amounts,
the test has moved the time.
"""

import asyncio
import contextlib
import importlib.util
import os
import tempfile
import time  # noqa: TID251 - finds the real clock
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from importlib.machinery import BuiltinImporter, ModuleSpec
from typing import Final

from msgspec import Struct

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource, RealClasses
from echomq._utils.locks import ForkSafeLock
from echomq._utils.validation import Duration, to_ms, to_unix_ms
from echomq.errors import InvalidOptionError

_EPOCH: Final = RealClasses.datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


def _find_real_monotonic() -> Callable[[], float]:
    """Return a function that reads the real `time.monotonic()`, even if time is frozen now or later."""
    # A second copy of the `time` module has none of the functions that a library has put into the first.
    copy = importlib.util.module_from_spec(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type]
    # Some versions of time-machine patch `monotonic` in every copy. `perf_counter` usually reads the same clock.
    is_same = time.get_clock_info("perf_counter").implementation == time.get_clock_info("monotonic").implementation
    function: Callable[[], float] = copy.perf_counter if is_same else copy.monotonic
    return function


_real_monotonic: Final = _find_real_monotonic()
if SYSTEM_CLOCK.source is time:  # If echomq was imported during a freeze, `SYSTEM_CLOCK` holds the frozen function.
    SYSTEM_CLOCK.monotonic = _real_monotonic

_MAX_DRIFT_MS: Final = 100
"""If the wall clock gains or loses more than this between two readings, the test has moved it."""

# If the wall clock is at least this far from the real time at the end of the setup, a library has already changed it.
_MAX_SETUP_MS: Final = 60_000
# How many moves back in time are remembered, in order to recognize a later return to the original time.
_MAX_BACKDATINGS: Final = 16

# A precise clock that returns the same time this often in a row is frozen. This check is skipped for a coarse clock.
_FROZEN_AFTER_READINGS: Final = 200
_IS_WALL_CLOCK_PRECISE: Final = time.get_clock_info("time").resolution <= 1e-6


class ManualClock:
    """The clock of an in-memory server. It only moves when the test advances it.

    It does not affect `datetime.now()` or `time.time()`. Only the default clock of `memory_app` also follows a library
    that freezes time.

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
        return _EPOCH + timedelta(milliseconds=self.unix_ms())

    def unix_ms(self) -> int:
        """Return the simulated time in Unix milliseconds."""
        return self._now_ms

    def monotonic_ms(self) -> int:
        """Return the same value as `unix_ms`."""
        return self.unix_ms()

    def advance(self, duration: Duration) -> None:
        """Advance by seconds or a timedelta. Jobs that become due run at the next `drain`."""
        self._now_ms = self.unix_ms() + to_ms("duration", duration)

    def move_to(self, at: datetime) -> None:
        """Advance to a timezone-aware datetime. Raises `InvalidOptionError` if it is earlier than `now`."""
        at_ms = to_unix_ms("at", at)
        if at_ms < self.unix_ms():
            raise InvalidOptionError("at", at, f"{self.now.isoformat()} or later")
        self._now_ms = at_ms

    def move_to_ms(self, at_ms: int) -> None:
        """Advance to a time in Unix milliseconds. An earlier time has no effect."""
        self._now_ms = max(self.unix_ms(), at_ms)


class _Reading(Struct, frozen=True):
    """The wall clock, as the test sees it, and the real monotonic clock just before and after the reading."""

    wall_ms: int
    is_frozen: bool
    started_ms: float
    ended_ms: float

    def was_moved_since(self, earlier: "_Reading") -> bool:
        """Return whether the test has changed the time, as opposed to time having passed."""
        gain_ms = self.wall_ms - earlier.wall_ms
        if self.is_frozen or earlier.is_frozen:
            return gain_ms != 0
        min_passed_ms, max_passed_ms = self.started_ms - earlier.ended_ms, self.ended_ms - earlier.started_ms
        return not min_passed_ms - _MAX_DRIFT_MS <= gain_ms <= max_passed_ms + _MAX_DRIFT_MS


def _read_wall_clock(earlier: _Reading | None) -> _Reading:
    # freezegun exempts some callers of `time.time()`, such as new threads, but no caller of `datetime.now()`.
    started_ms, now = _real_monotonic() * 1000, datetime.now(UTC)  # noqa: TID251
    wall_ms = max((now - _EPOCH) // _MILLISECOND, 0)
    if earlier is not None and earlier.is_frozen and earlier.wall_ms == wall_ms:
        return earlier
    return _Reading(wall_ms, _IS_WALL_CLOCK_PRECISE and _stays_at(now), started_ms, _real_monotonic() * 1000)


def _stays_at(now: datetime) -> bool:
    for _ in range(_FROZEN_AFTER_READINGS):  # noqa: SIM110 - a generator costs more than the readings
        if datetime.now(UTC) != now:  # noqa: TID251
            return False
    return True


def _is_real(reading: _Reading) -> bool:
    """Return whether no library has changed the time.

    The real time is read from a new file, because those libraries cannot change the time that the system gives a file.
    """
    with tempfile.TemporaryFile() as file:
        real_ms = os.fstat(file.fileno()).st_mtime * 1000
    return not reading.is_frozen and abs(reading.wall_ms - real_ms) < _MAX_SETUP_MS


class FollowingClock(ManualClock):
    """A manual clock that also moves when the test freezes, moves or unfreezes `datetime.now()`.

    The clock is set to the new time. If `advance` has put the clock ahead, a move forward does not take it back.
    """

    __slots__ = ("_backdated_from", "_lock", "_may_find_new_freeze", "_on_restart", "_reading")

    def __init__(self) -> None:
        self._lock = ForkSafeLock()
        self._reading = _read_wall_clock(None)
        self._now_ms = self._reading.wall_ms
        self._backdated_from: deque[_Reading] = deque(maxlen=_MAX_BACKDATINGS)
        self._may_find_new_freeze = False
        self._on_restart: Callable[[], None] = lambda: None

    def start_test(self, on_restart: Callable[[], None]) -> None:
        """Mark the end of the setup. From now on, call `on_restart` when the time changes without having passed.

        There are three such cases:

        - Time goes back.
        - Time returns to where it was before it went back, as at the end of `with freeze_time(last_month):`.
        - The test's first reading finds a new freeze. This happens with a decorator such as `@freeze_time`, which only
          freezes time after the fixtures are set up.
        """
        self._may_find_new_freeze, self._on_restart = _is_real(self._reading), on_restart

    def unix_ms(self) -> int:
        """Return the simulated time in Unix milliseconds."""
        with self._lock:
            earlier, is_new_freeze = self._reading, self._may_find_new_freeze
            reading = _read_wall_clock(earlier)
            self._reading, self._may_find_new_freeze = reading, False
            if not reading.was_moved_since(earlier):
                return self._now_ms
            has_returned = any(not reading.was_moved_since(each) for each in self._backdated_from)
            if went_back := reading.wall_ms < earlier.wall_ms:
                self._backdated_from.append(earlier)
            self._now_ms = reading.wall_ms if went_back else max(self._now_ms, reading.wall_ms)
        if went_back or has_returned or is_new_freeze:
            self._on_restart()
        return self._now_ms

    def catch_up(self, due_ms: int) -> None:
        """Advance to `datetime.now()` for a job that is enqueued with a due time, but not past that time.

        This clock stands still while real time passes, whereas tests compute due times from `datetime.now()`. Without
        this call, a job with `at=datetime.now(UTC) + timedelta(days=1)` would still wait after `run_for` a day.
        """
        if self.unix_ms() < due_ms:
            self.move_to_ms(min(due_ms, self._reading.wall_ms))


@contextlib.contextmanager
def keep_event_loops_running() -> Iterator[None]:
    """Give asyncio's event loops the real clock. With a frozen `time.monotonic()`, no timeout or sleep would end."""
    previous = vars(asyncio.BaseEventLoop)["time"]
    asyncio.BaseEventLoop.time = staticmethod(_real_monotonic)  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        asyncio.BaseEventLoop.time = previous  # type: ignore[method-assign]


class _NoJitter:
    """Returns the largest float below 1."""

    __slots__ = ()

    def fraction(self) -> float:
        return 1.0 - 2**-53


NO_JITTER: Final[RandomSource] = _NoJitter()
"""A random source that makes every backoff use its full delay."""
