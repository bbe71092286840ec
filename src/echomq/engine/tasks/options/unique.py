"""`Unique`: when two jobs of a task count as duplicates, and for how long.

When it enqueues a unique job, the producer hashes the task, the lane and the arguments into a *unique key*. The server
drops the job if another job holds that key.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal
from uuid import UUID

import msgspec

from echomq._utils.text import format_duration_ms
from echomq._utils.validation import Duration, to_ms, to_plain_number
from echomq.engine.tasks.options.naming import check_task_name
from echomq.errors import InvalidOptionError
from echomq.protocol import UniqueKey, UniqueRule
from echomq.protocol.enqueue.calls import MAX_HOLD_MS
from echomq.serialization.encryption import Keyring


@dataclass(frozen=True, slots=True, kw_only=True)
class Unique:
    """Drop a job if an equivalent one exists, and return the existing job's handle. `unique=True` means `Unique()`.

    Jobs are equivalent if they have the same task, queue, lane and arguments. The enqueue option `unique_key` replaces
    the arguments in that comparison. A job that is dead or was deleted never blocks another one. A duplicate can bring
    the existing job forward and raise its priority. Durations are seconds or a timedelta.

    A debounced duplicate also replaces the job's headers, timeout, expiry and `max_attempts`. If its call has `delay`
    or `at`, that option sets the start instead of `debounce`. A schedule's jobs do not wait for `debounce`.

    If you cancel a running job and enqueue the same call again, the new job starts once the cancelled job has stopped.

    On a sharded queue, the schedule of a unique task needs a lane. If a unique job on such a queue has a limit but no
    lane, the compared arguments must include the limit's key.

    Attributes:
        by: The names of the arguments to compare. Defaults to all of them. An empty list compares none.
        until: How long a job blocks its duplicates: until it has `"finished"`, including its retries, or until it has
            first `"started"`. Defaults to `"finished"`, or to `"started"` with `debounce`.
        period: Also block duplicates for this long after the job was enqueued, even if it has completed.
        debounce: Delay the job by this long. Until it starts, a duplicate replaces its arguments and resets the delay.
            Once the job has started, a duplicate is a new job, which waits for the running attempt and replaces any
            retries of the earlier job.
        max_delay: With `debounce`, the longest total delay. Defaults to no limit.
        name: Stands for the task in the comparison, so that jobs from before and after a rename are duplicates.
            Defaults to the task's name. A task with `aliases` must set it.

    Raises:
        InvalidOptionError: A value is invalid, or contradicts another one.
    """

    by: Sequence[str] | None = None
    until: Literal["started", "finished"] | None = None
    period: Duration | None = None
    debounce: Duration | None = None
    max_delay: Duration | None = None
    name: str | None = None

    period_ms: int | None = field(init=False, repr=False)
    debounce_ms: int | None = field(init=False, repr=False)
    max_delay_ms: int | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if self.by is not None:
            if not isinstance(self.by, list | tuple) or not all(isinstance(name, str) for name in self.by):
                raise InvalidOptionError("by", self.by, 'a list of parameter names, such as ["user_id"]')
            object.__setattr__(self, "by", tuple(self.by))
        if self.until not in (None, "started", "finished"):
            raise InvalidOptionError("until", self.until, "'started' or 'finished'")
        for name in ("period", "debounce", "max_delay"):
            object.__setattr__(self, f"{name}_ms", _hold_ms(name, getattr(self, name)))
        if self.name is not None:
            check_task_name(self.name)
        self._check_debounce()

    def _check_debounce(self) -> None:
        if self.debounce_ms is None:
            if self.max_delay is not None:
                raise InvalidOptionError("max_delay", self.max_delay, "omitted unless `debounce` is set")
            return
        hint = "A job that has started cannot take new arguments, so the latest ones would be lost."
        if self.until == "finished":
            raise InvalidOptionError("until", self.until, "omitted when `debounce` is set", hint=hint)
        if self.period is not None:
            raise InvalidOptionError("period", self.period, "omitted when `debounce` is set", hint=hint)
        if self.max_delay_ms is not None and self.max_delay_ms < self.debounce_ms:
            raise InvalidOptionError(
                "max_delay", self.max_delay, f"at least `debounce` ({format_duration_ms(self.debounce_ms)})"
            )


def build_unique_key(unique: Unique, task: str, lane: str | None, identity: str | bytes, keyring: Keyring) -> UniqueKey:
    """Return the unique key of a job. `identity` is the option `unique_key`, or the arguments in canonical form."""
    digest = hashlib.sha256(msgspec.msgpack.encode([unique.name or task, lane, identity])).hexdigest()[:32]
    rule = UniqueRule(unique.until or "finished") if unique.debounce_ms is None else UniqueRule.DEBOUNCE
    # With encryption, the server only gets a keyed hash. The plain digest stays in the client, to choose a shard.
    return UniqueKey(keyring.hash(digest), rule, unique.period_ms or 0, unique.max_delay_ms, plain_id=digest)


def check_unique(value: object) -> Unique | None:
    """Validate the `unique` option."""
    if isinstance(value, Unique):
        return value
    if value is not None and not isinstance(value, bool):
        hint = "To choose the key, use `task.options(unique_key=...)`." if isinstance(value, str) else ""
        raise InvalidOptionError("unique", value, "True, False or a `Unique(...)`", hint=hint)
    return Unique() if value else None


def check_unique_key(value: object) -> str | None:
    """Validate the `unique_key` option, and return it as a string."""
    if value is None:
        return None
    if type(value) not in (str, int):
        value = to_plain_number(value)
    if isinstance(value, bool) or not isinstance(value, str | int | UUID) or value == "":
        raise InvalidOptionError("unique_key", value, "a non-empty string, an integer or a UUID")
    return str(value).encode(errors="backslashreplace").decode()


def _hold_ms(name: str, value: Duration | None) -> int | None:
    if value is None:
        return None
    if (duration_ms := to_ms(name, value, minimum=1)) > MAX_HOLD_MS:
        raise InvalidOptionError(name, value, "at most 31 years")
    return duration_ms
