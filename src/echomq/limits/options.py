"""Rates, and the limits that an application declares for its queues and tasks."""

import hashlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Self, TypedDict

from msgspec import Struct

from echomq._utils.paths import parse_path
from echomq._utils.validation import Duration, check_number, check_parameter_names, to_ms
from echomq.engine.tasks.options.naming import check_task_name
from echomq.errors import InvalidOptionError, ValidationError
from echomq.protocol.declarations.calls import digest
from echomq.protocol.declarations.records import Declared
from echomq.protocol.gates.records import MAX_GATE_CONCURRENCY
from echomq.protocol.keys import LaneName, lane_name
from echomq.protocol.limits.records import UNLIMITED, Unlimited
from echomq.protocol.validation import MAX_CONCURRENCY_LIMIT
from echomq.serialization.encryption import Keyring

_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_UNIT_NAMES: Final = {"sec": "s", "second": "s", "min": "m", "minute": "m", "hour": "h", "day": "d"}
_RATE_PATTERN: Final = re.compile(r"(\d{1,15}) */ *(\d{1,15})? *([a-z]+)(?:,? +burst[ =](\d{1,15}))?", re.ASCII)

BY_NAME_ERROR: Final = "refused: the job was enqueued by name, which bypasses its task's `limit` or `unique`."
BY_NAME_HINT: Final = "Import the task, or define one with the same name, parameters and options."

MAX_BURST: Final = 100_000
MAX_RATE_COUNT: Final = 1_000_000
MAX_RATE_PERIOD_MS: Final = 31 * _UNITS_MS["d"]


@dataclass(frozen=True, slots=True)
class Rate:
    """How many jobs may start in a period. Wherever a rate is expected, a string such as "30/m" works too.

    Attributes:
        count: The number of jobs, from 1 to 1,000,000.
        per: The period, in seconds or as a timedelta, up to 31 days.
        burst: How many jobs may start at once after a quiet time, up to 100,000. A period can then have up to
            `count + burst - 1` jobs. By default, jobs are spread evenly and no period has more than `count`.

    Raises:
        InvalidOptionError: A value is out of range.
    """

    count: int
    per: Duration = 1.0
    burst: int | None = None

    def __post_init__(self) -> None:
        check_number("count", self.count, minimum=1, maximum=MAX_RATE_COUNT)
        if self.burst is not None:
            check_number("burst", self.burst, minimum=1, maximum=MAX_BURST)
        period_ms = to_ms("per", self.per, minimum=1)
        if period_ms > MAX_RATE_PERIOD_MS:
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
            return cls(int(match[1]), int(match[2] or 1) * unit_ms / 1000, None if match[4] is None else int(match[4]))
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
        return text if self.burst is None else f"{text} burst {self.burst}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limit:
    """Limits how many jobs of a task run at once, how often they start, or in which order, over all workers of a queue.

    A job that may not start yet is `blocked`. It uses no attempt and no worker, and does not delay other jobs.

    Example:
        ```py
        @app.task(limit=Limit(concurrency=1, key="order_id"))
        def ship(order_id: int) -> None: ...
        ```

    Attributes:
        concurrency: The maximum number of running jobs, up to 1,000.
        rate: How often jobs may start, as a `Rate` or a string such as "30/m".
        key: Apply the limit to each value of this argument separately. A path such as "order.id" selects a part of an
            argument, and a list combines several. By default, all jobs of the task share the limit.
        per_lane: Apply the limit to each lane separately.
        ordered: Run one job at a time, in the order in which they were enqueued. A job waits until the previous one
            has finished, including its delay and its retries.
        on_dead: What a dead job does to its successors in that order: `"block"` them until it is retried or deleted,
            or let them `"skip"` it.
        name: Tasks whose limits have the same name share them, and need the same queue. Defaults to the task's name.

    Raises:
        ValidationError: A value is invalid, or contradicts another one.
    """

    concurrency: int | None = None
    rate: Rate | str | None = None
    key: str | Sequence[str] | None = None
    per_lane: bool = False
    ordered: bool = False
    on_dead: Literal["block", "skip"] = "block"
    name: str | None = None

    paths: tuple[tuple[str, ...], ...] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if self.concurrency is None and self.rate is None and not self.ordered:
            key = "" if self.key is None else f", key={self.key!r}"
            hint = f"For example: Limit(concurrency=1{key})"
            raise InvalidOptionError("concurrency", None, "set unless the limit has `rate` or `ordered`", hint=hint)
        limits = check_task_limits({"concurrency": self.concurrency, "rate": self.rate})
        object.__setattr__(self, "rate", limits["rate"])
        keys = [self.key] if isinstance(self.key, str) else [] if self.key is None else self.key
        if not isinstance(keys, list | tuple):
            raise InvalidOptionError("key", self.key, 'the name of an argument, such as "order_id", or a list of names')
        object.__setattr__(self, "paths", tuple(map(parse_path, keys)))
        object.__setattr__(self, "key", tuple(keys) or None)
        if self.ordered and self.concurrency not in (None, 1):
            raise InvalidOptionError("concurrency", self.concurrency, "1 or omitted when `ordered` is set")
        if self.on_dead not in ("block", "skip") or (self.on_dead == "skip" and not self.ordered):
            raise InvalidOptionError("on_dead", self.on_dead, "'block' or 'skip', together with `ordered=True`")
        if self.name is not None:
            check_task_name(self.name)

    @property
    def parameters(self) -> frozenset[str]:
        """The names of the parameters that `key` uses. Internal."""
        return frozenset(path[0] for path in self.paths)

    def check_parameters(self, task: str, names: Sequence[str]) -> None:
        """Raise `InvalidOptionError` unless `key` only uses some of these parameter names. Internal."""
        check_parameter_names("key", (path[0] for path in self.paths), task, names)

    def gate(self, task: str, lane: str | None, key: bytes) -> str:
        """Return the name of a job's gate, given its canonical key, which is hashed: it may be a secret. Internal."""
        name = f"{self.name or task}:{hashlib.sha256(key).hexdigest()[:24] if self.paths else ''}"
        return f"{name}:{lane}" if self.per_lane and lane is not None else name


def hash_gate(keyring: Keyring, gate: str) -> str:
    """Return the name that the server gets for a gate from `Limit.gate`."""
    if not keyring.key_ids:
        return gate
    name, digest, *lane = gate.split(":", 2)
    return ":".join([name, digest and keyring.hash(digest), *lane])


def declare_limited_task(name: str, by_name_queue: str = "") -> Declared:
    """Return the declaration of a limited or unique task, with the queue, if any, that accepts it by name."""
    return Declared(f"limited {name}", digest([by_name_queue]), by_name_queue)


LimitValue = int | Rate | Unlimited
"""The validated value of a limit."""

LimitChanges = Mapping[str, LimitValue | None]
"""New values by the name of the limit. None removes a limit."""


class LaneLimitOptions(TypedDict, total=False):
    """The limits of one lane, which replace the queue's defaults for lanes. "unlimited" exempts the lane from one.

    Attributes:
        concurrency: The maximum number of the lane's jobs that are active at once.
        rate: How often the lane's jobs may start.
        max_backlog: The number of the lane's pending and blocked jobs at which enqueueing fails or waits.
    """

    concurrency: int | Unlimited | None
    rate: Rate | str | None
    max_backlog: int | Unlimited | None


class LimitOptions(TypedDict, total=False):
    """The limits of a queue. Each applies to all workers together, and None means no limit.

    Attributes:
        concurrency: The maximum number of active jobs in the queue.
        rate: How often jobs may start in the queue, as a `Rate` or a string such as "30/m".
        max_backlog: The number of pending and blocked jobs in the queue at which enqueueing fails or waits.
        lane_concurrency: The maximum number of active jobs in each lane that has no limit of its own.
        lane_rate: How often jobs may start in each lane that has no rate of its own.
        lane_max_backlog: The backlog limit of each lane that has none of its own.
    """

    concurrency: int | None
    rate: Rate | str | None
    max_backlog: int | None
    lane_concurrency: int | None
    lane_rate: Rate | str | None
    lane_max_backlog: int | None


class TaskLimitOptions(TypedDict, total=False):
    """The limits that an operator sets for a task. They apply in addition to its own `Limit`. None means no limit.

    Attributes:
        concurrency: The maximum number of the task's jobs that run at once, up to 1,000.
        rate: How often its jobs may start, as a `Rate` or a string such as "30/m".
    """

    concurrency: int | None
    rate: Rate | str | None


def _check_count(name: str, value: int) -> int:
    return check_number(name, value, minimum=1, maximum=MAX_CONCURRENCY_LIMIT)


def _check_rate(name: str, value: Rate | str) -> Rate:
    return Rate.parse(value, name=name)


# Each kind of limit exists for a queue, as the default of its lanes (prefixed with `lane_`) and for one lane.
_CHECKS: Final[Mapping[str, Callable[[str, Any], int | Rate]]] = {
    "concurrency": _check_count,
    "rate": _check_rate,
    "max_backlog": _check_count,
}


def check_queue_limits(options: Mapping[str, object], *, shards: int = 1) -> LimitChanges:
    """Validate `LimitOptions` for a queue that has `shards` shards, or raise `InvalidOptionError`."""
    limits: dict[str, LimitValue | None] = {}
    for name, value in options.items():
        _check_name(name, LimitOptions)
        limit = limits[name] = None if value is None else _CHECKS[name.removeprefix("lane_")](name, value)
        if name in _CHECKS and isinstance(limit, int) and limit < shards:
            raise InvalidOptionError(name, value, f"at least {shards}, the number of shards")
    return limits


def check_task_limits(options: Mapping[str, Any], *, shards: int = 1) -> LimitChanges:
    """Validate `TaskLimitOptions` for a queue that has `shards` shards, or raise `InvalidOptionError`."""
    for name in options:
        _check_name(name, TaskLimitOptions)
    if options.get("concurrency") is not None:
        check_number("concurrency", options["concurrency"], minimum=1, maximum=MAX_GATE_CONCURRENCY)
    return check_queue_limits(options, shards=shards)


def check_lane_limits(lane: LaneName, options: Mapping[str, object]) -> LimitChanges:
    """Validate `LaneLimitOptions`, or raise `InvalidOptionError`."""
    limits: dict[str, LimitValue | None] = {}
    for name, value in options.items():
        _check_name(name, LaneLimitOptions)
        if value is None or value == UNLIMITED:
            limits[name] = None if value is None else UNLIMITED
        else:
            limits[name] = _CHECKS[name](f"{name} of lane {lane}", value)
    return limits


def _check_name(name: str, options: type) -> None:
    if name not in options.__annotations__:
        raise InvalidOptionError("the name of a limit", name, f"one of {', '.join(options.__annotations__)}")


def parse_limit(text: str) -> Any:
    """Convert an operator's input to the value of an option, without validating it."""
    text = text.strip()
    if text in ("none", "default"):
        return None
    return int(text) if re.fullmatch(r"-?[0-9]{1,20}", text) else text


class DeclaredLimits(Struct, frozen=True):
    """The validated arguments of `EchoMQ.limits`. Internal.

    Attributes:
        queue: The limits that are set, by their names in `LimitOptions`.
        lanes: The limits of each lane, by their names in `LaneLimitOptions`.
    """

    queue: Mapping[str, LimitValue]
    lanes: Mapping[str, Mapping[str, LimitValue]]

    @classmethod
    def from_options(
        cls, options: Mapping[str, object], lanes: Mapping[Any, Mapping[str, object]] | None = None, *, shards: int = 1
    ) -> Self:
        """Validate the limits of a queue that has `shards` shards, or raise a `ValidationError`."""
        if not isinstance(lanes, Mapping | None) or not all(isinstance(own, Mapping) for own in (lanes or {}).values()):
            raise InvalidOptionError("lanes", lanes, "a mapping such as {'acme': {'rate': '100/m'}}")
        for lane, own in (lanes or {}).items():
            if None in own.values():  # It could mean either the default or no limit.
                hint = "Omit a limit to use the default."
                raise InvalidOptionError(f"lanes[{lane!r}]", own, f"a mapping to limits or {UNLIMITED!r}", hint=hint)
        return cls(
            _without_none(check_queue_limits(options, shards=shards)),
            {lane_name(lane): _without_none(check_lane_limits(lane, own)) for lane, own in (lanes or {}).items()},
        )

    @property
    def affects_producers(self) -> bool:
        """Whether there is a backlog limit, which has to be stored before jobs are enqueued."""
        return any(name.endswith("max_backlog") for limits in (self.queue, *self.lanes.values()) for name in limits)

    def encode(self) -> bytes:
        """Return the stored form, which is equal for equal declarations."""
        fields = {"queue": self.queue, "lanes": self.lanes}
        return json.dumps(fields, default=str, sort_keys=True, separators=(",", ":")).encode()

    def to_declared(self, queue: str) -> Declared:
        """Return what a worker with these limits declares to the server."""
        return Declared(f"limits {queue}", digest([self.encode()]))

    @classmethod
    def decode(cls, stored: bytes) -> Self | None:
        """Invert `encode`. Return None if nothing is stored or this version cannot read it."""
        try:
            fields = json.loads(stored)
            return cls.from_options(fields["queue"], fields["lanes"])
        except (ValidationError, ValueError, LookupError, TypeError, AttributeError):
            return None

    def changes_since(self, previous: Self | None) -> tuple[LimitChanges, dict[str, LimitChanges]]:
        """Return the limits of the queue and of each lane that were added, changed or removed."""
        old = previous or DeclaredLimits({}, {})
        lanes = {lane: _diff(old.lanes.get(lane, {}), self.lanes.get(lane, {})) for lane in {**old.lanes, **self.lanes}}
        return _diff(old.queue, self.queue), {lane: changes for lane, changes in lanes.items() if changes}


def _without_none(limits: LimitChanges) -> dict[str, LimitValue]:
    return {name: value for name, value in limits.items() if value is not None}


def _diff(old: Mapping[str, LimitValue], new: Mapping[str, LimitValue]) -> LimitChanges:
    return {name: new.get(name) for name in {**old, **new} if old.get(name) != new.get(name)}
