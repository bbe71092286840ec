"""The `limit` option of a task: `Limit`, `Rate`, and the names of limiters.

Jobs that share a limit name the same *limiter*. For example, with `Limit(concurrency=1, key="order_id")`, each order
has its own limiter. This module only validates the option and derives that name. `features/limits/` enforces the limit.
"""

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from inspect import Parameter
from typing import Any, Final, Literal, cast
from uuid import UUID

from echomq._utils.parsing import parse_count, parse_rate
from echomq._utils.paths import parse_path
from echomq._utils.text import DURATION_UNITS_MS, format_rate
from echomq._utils.validation import Duration, check_flag, check_number, check_type, to_ms
from echomq.engine.tasks.options.naming import check_task_name
from echomq.errors import InvalidOptionError
from echomq.protocol.gates.records import MAX_LIMITER_CONCURRENCY, Quota
from echomq.serialization.encryption import Keyring

MAX_BURST: Final = 100_000
MAX_RATE_COUNT: Final = 1_000_000
MAX_RATE_PERIOD_MS: Final = 31 * DURATION_UNITS_MS["d"]
_MAX_QUOTAS: Final = 4
_MAX_QUOTA_COUNT: Final = 10**12
_INTEGER: Final = "0|-?[1-9][0-9]{0,255}"


def _parse_quotas(name: str, value: object) -> list[Quota]:
    """Convert the option `quota` or `cost_quota`, and sort the result by period."""
    if value is None:
        return []
    by_period: dict[int, Quota] = {}
    for text in value if isinstance(value, list | tuple) else [value]:
        if not isinstance(text, str) or "burst" in text:
            expected = "a string such as '200000/m' or '1000/30d', without a burst, or a list"
            raise InvalidOptionError(name, text, expected)
        numerator, denominator, period_ms = parse_rate(name, text)
        count, remainder = divmod(numerator, denominator)
        if remainder or not (1 <= count <= _MAX_QUOTA_COUNT and 1 <= period_ms <= MAX_RATE_PERIOD_MS):
            expected = f"a whole count from 1 to {_MAX_QUOTA_COUNT} in a period of up to 31 days"
            raise InvalidOptionError(name, text, expected)
        if period_ms in by_period or len(by_period) == _MAX_QUOTAS:
            raise InvalidOptionError(name, value, f"at most {_MAX_QUOTAS} quotas, with different periods")
        by_period[period_ms] = Quota(count, period_ms, is_cost=name == "cost_quota")
    return [by_period[period_ms] for period_ms in sorted(by_period)]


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
        object.__setattr__(self, "count", check_number("count", self.count, minimum=1, maximum=MAX_RATE_COUNT))
        if self.burst is not None:
            object.__setattr__(self, "burst", check_number("burst", self.burst, minimum=1, maximum=MAX_BURST))
        period_ms = to_ms("per", self.per, minimum=1)
        if period_ms > MAX_RATE_PERIOD_MS:
            raise InvalidOptionError("per", self.per, "at most 31 days")
        object.__setattr__(self, "per", period_ms / 1000)  # So that equal durations compare equal.

    @classmethod
    def parse(cls, value: "Rate | str", *, name: str = "rate") -> "Rate":
        """Convert a string such as "30/m", "5/10s" or "100/h burst 20". The units are ms, s, m, h, d and w.

        A fractional count lengthens the period, so "0.5/s" is the same as "1/2s".

        Args:
            value: The string. A `Rate` is returned unchanged.
            name: The option name to use in error messages.

        Raises:
            InvalidOptionError: The value is not a valid rate.
        """
        if isinstance(value, Rate):
            return value
        check_type(name, value, str, "a Rate, or a string such as '30/m', '5/10s' or '100/h burst 20'")
        text, *burst = re.split(r"(?i),? burst[ =]", " ".join(value.split()), maxsplit=1)
        count, periods, period_ms = parse_rate(name, text)
        if periods > 1:
            from fractions import Fraction  # noqa: PLC0415 - slow to import

            # Rounding turns a computed count such as 0.3333333333333333 back into a third.
            count, periods = Fraction(count, periods).limit_denominator(MAX_RATE_COUNT).as_integer_ratio()
        try:
            return cls(count, periods * period_ms / 1000, parse_count("burst", burst[0]) if burst else None)
        except InvalidOptionError as error:
            part = "period" if error.name == "per" else error.name
            raise InvalidOptionError(name, value, f"a rate whose {part} is {error.expected}") from None

    @property
    def period_ms(self) -> int:
        """The period in milliseconds."""
        return to_ms("per", self.per)

    def __str__(self) -> str:
        text = format_rate(self.count, self.period_ms)
        return text if self.burst is None else f"{text} burst {self.burst}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limit:
    """Limits how many jobs of a task run at once, how often they start, or in which order, over all workers of a queue.

    A job that may not start yet is `blocked`. It uses no attempt and no worker, and does not delay other jobs. A job
    that one limit keeps from starting normally uses nothing of the other limits of its task, lane and queue. A job that
    has started counts against every rate and quota, even if it then raises `Snooze` or `RateLimited`.

    A changed limit also applies to the jobs that are already waiting. If old and new workers declare different rates,
    they stay within the higher rate together. If you remove a limit, its blocked jobs continue a minute after the last
    worker with the old code has stopped. Changing `key`, `name` or `per_lane`, or turning encryption on or off, makes
    new jobs ignore the pauses of keys. Workers of version 0.1.0 always ignore those pauses.

    Example:
        ```py
        @app.task(limit=Limit(concurrency=1, key="order_id"))
        def ship(order_id: int) -> None: ...
        ```

    Attributes:
        concurrency: The maximum number of running jobs, up to 1,000.
        rate: How often jobs may start, as a `Rate` or a string such as "30/m". It spreads them evenly.
        quota: How many jobs may start in any period, such as "500/m", or a list of up to four such quotas, with
            different periods of up to 31 days. Jobs start without delay until a quota is used up, unless lanes share
            the quota. A shared quota with a period over 2 seconds makes a fifth of its count available at once, or four
            fifths if its period is over 15 minutes, and releases the rest evenly. Every start counts, including a retry
            and the end of a durable wait.
        cost: The argument that has a job's cost, as an integer of at least 0. It can be a path, like `key`. The
            argument of a batch task's job is called `value`, as in "value.tokens". If the producer cannot check a cost,
            as for the result of another workflow node, the worker dead-letters a job whose cost can never fit.
        cost_quota: Like `quota`, but for the sum of the jobs' costs. A call that costs more than this is rejected.
        key: Apply the limit to each value of this argument separately. A path such as "order.id" selects a part of an
            argument, and a list combines several. By default, all jobs of the task share the limit.
        per_lane: Apply the limit to each lane separately, as for a quota that belongs to one tenant. Otherwise, lanes
            share the limit by their weights, even with `key`.
        ordered: Run one job at a time, in the order in which they were enqueued. A job waits until the previous one
            has finished, including its delay and its retries. A schedule's job takes its place when the schedule fires,
            and a workflow node when its dependencies have finished.
        on_dead: With `ordered`, what happens to the jobs behind a dead job. `"block"` makes them wait until the dead
            job is retried or deleted, and `"skip"` lets them run. A skipped job that is retried goes ahead of the jobs
            that are still waiting.
        name: Tasks whose limits have the same name share one limit, and must use the same queue. Their options
            must be the same, except for `key` and `cost`. Defaults to the task's name. A task with `aliases` must set
            it, so that jobs from before and after the rename share the limit.

    Raises:
        ValidationError: A value is invalid, or contradicts another one.
    """

    concurrency: int | None = None
    rate: Rate | str | None = None
    quota: str | Sequence[str] | None = None
    cost: str | None = None
    cost_quota: str | Sequence[str] | None = None
    key: str | Sequence[str] | None = None
    per_lane: bool = False
    ordered: bool = False
    on_dead: Literal["block", "skip"] = "block"
    name: str | None = None

    # Parsed forms: `paths` of `key`, such as (("order", "id"),), and `quotas` of `quota` and `cost_quota`.
    paths: tuple[tuple[str, ...], ...] = field(init=False, repr=False)
    quotas: tuple[Quota, ...] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        check_flag("ordered", self.ordered)
        check_flag("per_lane", self.per_lane)
        self._set_quotas()
        if self.concurrency is None and self.rate is None and not (self.quotas or self.ordered):
            key = "" if self.key is None else f", key={self.key!r}"
            hint = f"For example: Limit(concurrency=1{key})"
            raise InvalidOptionError(
                "concurrency", None, "set unless the limit has `rate`, a quota or `ordered`", hint=hint
            )
        if self.concurrency is not None:
            object.__setattr__(
                self,
                "concurrency",
                check_number("concurrency", self.concurrency, minimum=1, maximum=MAX_LIMITER_CONCURRENCY),
            )
        if isinstance(cast("object", self.rate), list | tuple):
            raise InvalidOptionError("rate", self.rate, "one rate", hint="For several periods, use `quota`.")
        if self.rate is not None:
            object.__setattr__(self, "rate", Rate.parse(self.rate))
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

    def _set_quotas(self) -> None:
        jobs, costs = _parse_quotas("quota", self.quota), _parse_quotas("cost_quota", self.cost_quota)
        object.__setattr__(self, "quota", tuple(map(str, jobs)) or None)
        object.__setattr__(self, "cost_quota", tuple(map(str, costs)) or None)
        object.__setattr__(self, "quotas", (*jobs, *costs))
        # `cost` and `cost_quota` must be set together.
        if (costs or self.cost is not None) and not (costs and isinstance(self.cost, str)):
            hint = 'For example: Limit(cost="tokens", cost_quota="200000/m")'
            raise InvalidOptionError(
                "cost", self.cost, "the name of an argument, together with `cost_quota`", hint=hint
            )
        if self.cost is not None:
            parse_path(self.cost)  # Rejects an invalid path.


def cost_parameters(limit: Limit) -> frozenset[str]:
    """Return the name of the parameter that `cost` uses, if any."""
    return frozenset(() if limit.cost is None else parse_path(limit.cost)[:1])


def key_parameters(limit: Limit) -> frozenset[str]:
    """Return the names of the parameters that `key` uses."""
    return frozenset(path[0] for path in limit.paths)


def normalize_id(value: object) -> object:
    """Return one value for all forms of an id that name the same lane: 7 for "7", and a UUID's string for the UUID.

    Without an annotation, nothing keeps one caller from passing a primary key, and another the same id from a URL.
    """
    if type(value) is str and re.fullmatch(_INTEGER, value):
        return int(value)
    return str(value) if isinstance(value, UUID) else value


def normalize_argument(parameter: Parameter, value: Any) -> object:
    """Apply `normalize_id` to the value of a parameter, or to each value in `*args` or `**kwargs`."""
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return [*map(normalize_id, value)]
    if parameter.kind is Parameter.VAR_KEYWORD:
        return {name: normalize_id(item) for name, item in value.items()}
    return normalize_id(value)


def limiter_name(limit: Limit, task: str, lane: str | None, key: bytes) -> str:
    """Return `<limit or task>:<digest of key>[:<lane>]`. `key` holds the values of the arguments in `Limit.key`."""
    name = f"{limit.name or task}:{hashlib.sha256(key).hexdigest()[:24] if limit.paths else ''}"
    # The second colon tells the server that the limit is per lane, so it is added even for a job without a lane.
    return f"{name}:{lane or ''}" if limit.per_lane else name


def hash_limiter(keyring: Keyring, limiter: str) -> str:
    """Hash the digest in a `limiter_name` with the application's encryption keys, if it has any.

    Otherwise, anyone who can read the server could find the value of the limit's key by hashing guesses.
    """
    if not keyring.key_ids:
        return limiter
    name, digest, *lane = limiter.split(":", 2)
    return ":".join([name, digest and keyring.hash(digest), *lane])
