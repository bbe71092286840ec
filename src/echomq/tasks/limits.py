"""Rates, and the limits that an application declares for its queues."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, Self, TypedDict

from echomq._utils.validation import Duration, check_number, to_ms
from echomq.errors import InvalidOptionError
from echomq.protocol.keys import LaneName, lane_name
from echomq.protocol.validation import MAX_CONCURRENCY_LIMIT

__all__ = ["UNLIMITED", "DeclaredLimits", "LaneLimitOptions", "LimitOptions", "LimitValue", "Rate", "Unlimited"]

Unlimited = Literal["unlimited"]
UNLIMITED: Final = "unlimited"
"""The limit of a lane that is exempt from its queue's default."""

_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_UNIT_NAMES: Final = {"sec": "s", "second": "s", "min": "m", "minute": "m", "hour": "h", "day": "d"}
_RATE_PATTERN: Final = re.compile(r"(\d{1,15}) */ *(\d{1,15})? *([a-z]+)(?:,? +burst[ =](\d{1,15}))?", re.ASCII)
_MAX_COUNT: Final = 1_000_000
_MAX_PERIOD_MS: Final = 31 * _UNITS_MS["d"]


@dataclass(frozen=True, slots=True)
class Rate:
    """How many jobs may start in a period. Wherever a rate is expected, a string such as "30/m" works too.

    Attributes:
        count: The number of jobs, from 1 to 1,000,000.
        per: The period, in seconds or as a timedelta, up to 31 days.
        burst: How many jobs may start at once after a quiet time.

    Raises:
        InvalidOptionError: A value is out of range.
    """

    count: int
    per: Duration = 1.0
    burst: int = 1

    def __post_init__(self) -> None:
        check_number("count", self.count, minimum=1, maximum=_MAX_COUNT)
        check_number("burst", self.burst, minimum=1, maximum=_MAX_COUNT)
        period_ms = to_ms("per", self.per, minimum=1)
        if period_ms > _MAX_PERIOD_MS:
            raise InvalidOptionError("per", self.per, "at most 31 days")
        object.__setattr__(self, "per", period_ms / 1000)  # So that equal durations compare equal.

    @classmethod
    def parse(cls, value: "Rate | str", *, name: str = "rate") -> "Rate":
        """Convert a string such as "30/m", "5/10s" or "100/h burst 20". The units are ms, s, m, h and d.

        Args:
            value: The string. A `Rate` is returned unchanged.
            name: The option name to use in error messages.

        Raises:
            InvalidOptionError: The value is not a valid rate.
        """
        if isinstance(value, Rate):
            return value
        match = _RATE_PATTERN.fullmatch(value.strip().lower()) if isinstance(value, str) else None
        unit = "" if match is None else match[3]
        unit_ms = _UNITS_MS.get(_UNIT_NAMES.get(unit.removesuffix("s"), unit))
        if match is None or unit_ms is None:
            raise InvalidOptionError(name, value, "a Rate, or a string such as '30/m', '5/10s' or '100/h burst 20'")
        try:
            return cls(int(match[1]), int(match[2] or 1) * unit_ms / 1000, int(match[4] or 1))
        except InvalidOptionError as error:
            part = "period" if error.name == "per" else error.name
            raise InvalidOptionError(name, value, f"a rate whose {part} is {error.expected}") from None

    @property
    def period_ms(self) -> int:
        """The period in milliseconds."""
        return to_ms("per", self.per)

    def __str__(self) -> str:
        unit, unit_ms = next((unit, ms) for unit, ms in _UNITS_MS.items() if self.period_ms % ms == 0)
        multiple = self.period_ms // unit_ms
        text = f"{self.count}/{multiple if multiple > 1 else ''}{unit}"
        return text if self.burst == 1 else f"{text} burst {self.burst}"


LimitValue = int | Rate | Unlimited
"""The validated value of a limit."""


class LaneLimitOptions(TypedDict, total=False):
    """The limits of one lane, which replace the queue's defaults for lanes. "unlimited" exempts the lane from one.

    Attributes:
        concurrency: The maximum number of the lane's jobs that are active at once.
        rate: How often the lane's jobs may start.
    """

    concurrency: int | Unlimited
    rate: Rate | str


class LimitOptions(TypedDict, total=False):
    """The limits of a queue. Each applies to all workers together, and None means no limit.

    Attributes:
        concurrency: The maximum number of active jobs in the queue.
        rate: How often jobs may start in the queue, as a `Rate` or a string such as "30/m".
        lane_concurrency: The maximum number of active jobs in each lane that has no limit of its own.
        lane_rate: How often jobs may start in each lane that has no rate of its own.
    """

    concurrency: int | None
    rate: Rate | str | None
    lane_concurrency: int | None
    lane_rate: Rate | str | None


def _check_count(name: str, value: int) -> int:
    return check_number(name, value, minimum=1, maximum=MAX_CONCURRENCY_LIMIT)


def _check_rate(name: str, value: Rate | str) -> Rate:
    return Rate.parse(value, name=name)


# Each kind of limit exists for a queue, as the default of its lanes (prefixed with `lane_`) and for one lane.
_CHECKS: Final[Mapping[str, Callable[[str, Any], int | Rate]]] = {"concurrency": _check_count, "rate": _check_rate}


@dataclass(frozen=True, slots=True)
class DeclaredLimits:
    """The validated arguments of `EchoMQ.limits`.

    Attributes:
        queue: The limits that are set, by their names in `LimitOptions`.
        lanes: The limits of each lane, by their names in `LaneLimitOptions`.
    """

    queue: Mapping[str, LimitValue]
    lanes: Mapping[str, Mapping[str, LimitValue]]

    @classmethod
    def from_options(
        cls, options: Mapping[str, object], lanes: Mapping[Any, LaneLimitOptions] | None = None, *, shards: int = 1
    ) -> Self:
        """Validate the limits of a queue that has `shards` shards, or raise a `ValidationError`."""
        queue: dict[str, LimitValue] = {}
        for name, value in options.items():
            if name not in LimitOptions.__annotations__:
                raise InvalidOptionError("the name of a limit", name, f"one of {_names(LimitOptions)}")
            if value is not None:
                limit = queue[name] = _CHECKS[name.removeprefix("lane_")](name, value)
                if name in _CHECKS and isinstance(limit, int) and limit < shards:
                    raise InvalidOptionError(name, value, f"at least {shards}, the number of shards")
        if not isinstance(lanes, Mapping | None):
            raise InvalidOptionError("lanes", lanes, "a mapping such as {'acme': {'rate': '100/m'}}")
        return cls(queue, {lane_name(lane): _check_lane(lane, limits) for lane, limits in (lanes or {}).items()})


def _check_lane(lane: LaneName, options: Mapping[str, object]) -> dict[str, LimitValue]:
    if not isinstance(options, Mapping) or not options.keys() <= LaneLimitOptions.__annotations__.keys():
        raise InvalidOptionError(f"lanes[{lane!r}]", options, f"a mapping with any of {_names(LaneLimitOptions)}")
    limits: dict[str, LimitValue] = {}
    for name, value in options.items():
        label = f"lanes[{lane!r}][{name!r}]"
        if value is None:
            raise InvalidOptionError(label, value, f"a limit or {UNLIMITED!r}", hint="Omit it to use the default.")
        limits[name] = UNLIMITED if value == UNLIMITED else _CHECKS[name](label, value)
    return limits


def _names(options: type) -> str:
    return ", ".join(options.__annotations__)
