"""The common test interface of the Lua scripts on a server, the same scripts in memory, and the C module."""

import copy
import dataclasses
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Protocol

import msgspec

from echomq.protocol.call import Call, Reply
from tests.support.state import DELAYS, HOUR, NEVER, State, map_field_times

__all__ = ["Body", "hours", "in_hours"]


class Body(Protocol):
    """One implementation of all transitions, with a database of its own.

    `start_ms` is the start of the test (hour 0) on this implementation's clock.
    """

    name: str
    start_ms: int

    def reply(self, call: Call[object]) -> Reply:
        """Run a call and return the raw reply. Errors are returned as `ErrorReply`."""
        ...

    def run_exact[Verdict](self, call: Call[Verdict]) -> Verdict:
        """Run a call and return its verdict, with timestamps in Unix ms."""
        ...

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        """Run a call and return its verdict, with times rounded to test hours."""
        ...

    def dump(self) -> State:
        """Return every key except the versions."""
        ...

    def load(self, state: State) -> None:
        """Add the keys of a state to the database; an existing key is replaced."""
        ...

    def delete(self, keys: Sequence[bytes]) -> None:
        """Delete these keys."""
        ...

    def reset(self) -> None:
        """Empty the database and reset the clock to hour 0."""
        ...

    def flush(self) -> None:
        """Delete every key except ``{emq}:version``."""
        ...

    def advance(self, span_hours: int) -> None:
        """Move the clock forward, or backward if the value is negative."""
        ...

    def at_ms(self, hour: int) -> int:
        """Convert a test hour to Unix ms on this implementation's clock."""
        ...

    def subscribe(self) -> None:
        """Start recording published messages."""
        ...

    def published(self) -> list[tuple[bytes, bytes]]:
        """Return the (channel, message) pairs published since the previous call."""
        ...


def hours(timestamp_ms: float, start_ms: float) -> int:
    """Round a timestamp to the nearest test hour. Infinity becomes `NEVER`."""
    return NEVER if timestamp_ms == inf else round((timestamp_ms - start_ms) / HOUR)


_TIMESTAMP_FIELDS = (
    "at_ms",
    "due_at_ms",
    "died_at_ms",
    "ready_at_ms",
    "completed_at_ms",
    "next_at_ms",
    "now_ms",
    "since_ms",
    "tick_ms",
    "phase_ms",
    "last_tick_ms",
    "last_at_ms",
    "declared_at_ms",
    "unfired_since_ms",
    "until_ms",
    "paused_until_ms",
    "limited_until_ms",
    "next_lane_ms",
    "created_at_ms",
    "finished_at_ms",
    "saved_at_ms",
    "recorded_at_ms",
)


def in_hours[Verdict](verdict: Verdict, start_ms: int) -> Verdict:
    """Recursively round the timestamps and durations of a verdict to hours."""
    if isinstance(verdict, tuple):
        return tuple(in_hours(part, start_ms) for part in verdict)  # type: ignore[return-value]  # same shape
    if isinstance(verdict, msgspec.Struct):
        names = list(verdict.__struct_fields__)
    elif dataclasses.is_dataclass(verdict) and not isinstance(verdict, type):
        names = [field.name for field in dataclasses.fields(verdict)]
    else:
        return verdict
    changed: dict[str, object] = {}
    for name in names:
        value = getattr(verdict, name)
        if name in _TIMESTAMP_FIELDS and value is not None:
            changed[name] = hours(value, start_ms)
        elif name == "extra":
            to_hours = partial(hours, start_ms=start_ms)
            changed[name] = {
                field: map_field_times(field, text, to_hours) for field, text in value.items() if field != DELAYS
            }
        elif name in ("retry_after_ms", "wait_ms", "duration_ms"):
            changed[name] = round(value / HOUR)
        else:
            changed[name] = in_hours(value, start_ms)
    if isinstance(verdict, msgspec.Struct):
        return msgspec.structs.replace(verdict, **changed)
    converted = copy.copy(verdict)  # dataclasses.replace() does not support the custom constructor of `Every`
    for name, value in changed.items():
        object.__setattr__(converted, name, value)
    return converted
