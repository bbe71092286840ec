"""What becomes of ticks that nobody fired in time, because no worker ran or the server was away.

Which ticks of a due schedule to fire now, and when it is due next: the policy of fire_schedule (docs/wire.md).
"""

from dataclasses import dataclass
from enum import StrEnum
from itertools import islice, takewhile
from typing import Final, Self, assert_never

from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.timing.triggers import Cron, Every, Trigger

__all__ = [
    "DEFAULT_MISFIRE_POLICY",
    "MAX_CATCH_UP",
    "MAX_COUNTED_TICKS",
    "MAX_GRACE_MS",
    "FiringPlan",
    "MisfireMode",
    "MisfirePolicy",
    "plan_firing",
]


MAX_CATCH_UP: Final = 1000
"""The most ticks that are made up for at once."""

MAX_GRACE_MS: Final = 10**12
"""The longest grace, in ms."""


class MisfireMode(StrEnum):
    """The three policies, by their words on the wire."""

    SKIP = "skip"
    ONCE = "once"
    ALL = "all"


@dataclass(frozen=True, slots=True)
class MisfirePolicy:
    """A policy for missed ticks; the default is `once`. Raises `InvalidOptionError` for a number outside its range.

    The last tick that is due is not missed until the next one is due, so `once` has it fired, however late, and drops
    those before it. `skip` has it fired if it is no older than `grace_ms`, and drops it else. `all` has the last `most`
    fired, each as an occurrence of its own.
    """

    mode: MisfireMode = MisfireMode.ONCE
    grace_ms: int = 60_000
    max_catch_up: int = 100

    def __post_init__(self) -> None:
        if self.mode not in list(MisfireMode):
            raise InvalidOptionError("missed", self.mode, f"one of {', '.join(MisfireMode)}")
        object.__setattr__(self, "mode", MisfireMode(self.mode))
        check_number("grace_ms", self.grace_ms, minimum=0, maximum=MAX_GRACE_MS)
        check_number("most", self.max_catch_up, minimum=1, maximum=MAX_CATCH_UP)

    @classmethod
    def skip(cls, *, grace_ms: int = 60_000) -> Self:
        """Fire the last tick if it is no older than this; drop all others."""
        return cls(MisfireMode.SKIP, grace_ms=grace_ms)

    @classmethod
    def once(cls) -> Self:
        """Fire the last tick, however late it is; drop those before it."""
        return cls(MisfireMode.ONCE)

    @classmethod
    def all(cls, *, max_catch_up: int = 100) -> Self:
        """Fire the last so many ticks, oldest first; drop those before them."""
        return cls(MisfireMode.ALL, max_catch_up=max_catch_up)

    @property
    def max_ticks(self) -> int:
        """The most ticks that one look at the clock can have fired."""
        return self.max_catch_up if self.mode is MisfireMode.ALL else 1

    def should_fire(self, last_ms: int, now_ms: int) -> bool:
        """Whether the last tick that is due is fired now."""
        return self.mode is not MisfireMode.SKIP or now_ms - last_ms <= self.grace_ms


DEFAULT_MISFIRE_POLICY: Final = MisfirePolicy()
"""What holds unless something else is declared."""


MAX_COUNTED_TICKS: Final = 500
"""How many missed ticks of a cron text are counted one by one; more are known to be as many at least."""


@dataclass(frozen=True, slots=True)
class FiringPlan:
    """The `ticks` to fire, oldest first; how many are `dropped`, at least; and the next run, later than now."""

    ticks: tuple[int, ...]
    dropped: int
    next_ms: int


def plan_firing(timing: Trigger, missed: MisfirePolicy, *, due_ms: int, now_ms: int) -> FiringPlan:
    """Judge what is due of a schedule whose next run was to be at `due_ms`, which is not later than `now_ms`.

    `due_ms` is a tick, whatever the timing says of it: the rules of a zone can have changed since it was computed. A
    period counts from it, so the phase is kept.
    """
    assert due_ms <= now_ms, "nothing is due yet"
    match timing:
        case Every(period_ms=period_ms):
            count = (now_ms - due_ms) // period_ms + 1
            first = max(count - missed.max_ticks, 0)
            last = [due_ms + number * period_ms for number in range(first, count)]
            next_ms = due_ms + count * period_ms
        case Cron():
            last, count = _last_of(timing, due_ms, now_ms, missed.max_ticks)
            next_ms = next(timing.runs_after(now_ms))
        case _:
            assert_never(timing)
    ticks = tuple(last) if missed.should_fire(last[-1], now_ms) else ()
    return FiringPlan(ticks, count - len(ticks), next_ms)


def _last_of(timing: Cron, due_ms: int, now_ms: int, most: int) -> tuple[list[int], int]:
    """Return the last ticks that are due, at most so many, and how many are due, which are counted up to a bound."""
    found = list(islice(takewhile(lambda tick: tick <= now_ms, timing.runs_after(due_ms)), MAX_COUNTED_TICKS))
    if len(found) < MAX_COUNTED_TICKS:
        return [due_ms, *found][-most:], 1 + len(found)
    return timing.last_runs(due_ms, now_ms, most), 1 + MAX_COUNTED_TICKS
