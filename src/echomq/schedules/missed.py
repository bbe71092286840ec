"""What becomes of ticks that nobody fired in time, because no worker ran or the server was away."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

from echomq.errors import InvalidOptionError
from echomq.schedules._numbers import check_number

__all__ = ["DEFAULT_MISFIRE_POLICY", "MAX_CATCH_UP", "MAX_GRACE_MS", "MisfireMode", "MisfirePolicy"]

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
        object.__setattr__(self, "word", MisfireMode(self.mode))
        check_number("grace_ms", self.grace_ms, 0, MAX_GRACE_MS)
        check_number("most", self.max_catch_up, 1, MAX_CATCH_UP)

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
