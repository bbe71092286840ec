"""Which ticks of a due schedule to fire now, and when it is due next: the policy of fire_schedule (docs/wire.md)."""

from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final, assert_never

from echomq.schedules.missed import MisfirePolicy
from echomq.schedules.timing import Cron, Every, Trigger

__all__ = ["MAX_COUNTED_TICKS", "FiringPlan", "plan_firing"]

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
