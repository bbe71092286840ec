"""Comparable database snapshots, and a builder for expected states.

All timestamps and TTLs in a state are rounded to *hours since the start of the test*, and tests use leases and delays
of whole hours. The real time that a test takes disappears in the rounding, so comparisons do not depend on machine
speed.
"""

import copy
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Self

from echomq.protocol.call import Arg
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits.records import RateLimit

__all__ = [
    "HOUR",
    "NEVER",
    "TIME_FIELDS",
    "Entry",
    "Seed",
    "State",
    "Value",
    "is_time_scored",
    "is_watch",
    "make_job_id",
    "map_field_times",
    "map_watch_deadline",
    "to_bytes",
    "to_reply",
]

HOUR = 3_600_000
"""One hour in ms, the unit of time in contract tests."""

NEVER = 10**12
"""Represents an infinite score, such as the next run of a paused schedule."""

TIME_FIELDS = frozenset(
    {
        b"died_at",
        b"ready_at",
        b"completed_at",
        b"phase_ms",
        b"last_tick",
        b"last_at",
        b"declared_at",
        b"tick",
        b"paused_until",
        b"created_at",
        b"finished_at",
        b"retried_at",
        b"debounce_until",
        b"until",
    }
)
"""Hash fields that hold a timestamp."""

DELAYS = b"delays"
"""A field that repeats a job's due time for `rewind_times`. States leave it out, and tests of jumps cover it."""

_JOURNAL_RECORD = re.compile(rb"(\d+) ([a-z]+) (-?\d+) (-?\d+)(?:\+(\d+))? (.*)", re.DOTALL)

Value = bytes | Mapping[bytes, bytes] | tuple[bytes, ...] | frozenset[bytes] | Mapping[bytes, int]


@dataclass(frozen=True, slots=True)
class Entry:
    """One key: its type, its value, and the TTLs of the key and its fields in hours.

    The value of a stream alternates between offsets and chunks. It is loaded with 1 as the time in each id.
    """

    kind: str
    value: Value
    ttl: int | None = None
    field_ttls: tuple[tuple[bytes, int], ...] = ()


State = dict[bytes, Entry]


def is_time_scored(key: bytes) -> bool:
    """Return whether the scores of this sorted set are timestamps."""
    return (
        key.endswith(
            (
                b"}:active",
                b"}:cancelled",
                b"}:schedule",
                b"}:schedules",
                b"}:schedules_confirmed",
                b"}:schedules_unfired",
                b"}:repeat",
                b"}:throttled",
                b"}:gates",
                b"}:gate_pauses",
                b"}:gpauses",
                b"}:unique",
                b"}:expiries",
                b"}:outputs",
                b"}:outputs:written",
                b"}:tags:due",
                b"}:workflows:due",
            )
        )
        or b"}:gate:holders:" in key
        or key.startswith(
            (b"{emq}:markers", b"{emq}:nodes", b"{emq}:queues", b"{emq}:workers", b"{emq}:releases", b"{emq}:declarers")
        )
    )


def map_field_times(field: bytes, text: bytes, change: Callable[[int], int]) -> bytes:
    """Apply `change` to the valid timestamps in a hash field."""
    if field.startswith((b"step:", b"signal:")) and (record := _JOURNAL_RECORD.fullmatch(text)):
        number, kind, saved_at, due, duration, value = record.groups()
        due = b"%d" % change(int(due)) if kind in (b"sleep", b"wait") else due
        if whole_hours := round(int(duration or 0) / HOUR):  # The rest is the time that the test has taken.
            due += b"+%d" % (whole_hours * HOUR)
        return b"%b %b %d %b %b" % (number, kind, change(int(saved_at)), due, value)
    if field == b"output_end":
        return re.sub(rb"\d+(?=-\d+$)", b"1", text)  # As in `Entry`.
    is_timestamp = field in TIME_FIELDS and len(text) <= 15 and text.lstrip(b"-").isdigit()
    return b"%d" % change(int(text)) if is_timestamp else text


def is_watch(key: bytes) -> bool:
    """Return whether this string ends with a space and a deadline, as `watch` and the token buckets do."""
    return key.endswith((b"}:watch", b"}:bucket", b":period")) or any(
        part in key for part in (b"}:pause:", b"}:bucket:", b"}:gate:bucket:", b"}:gate:quota:")
    )


def map_watch_deadline(text: bytes, change: Callable[[int], int]) -> bytes:
    """Apply `change` to the deadline in a `watch` value. Malformed values are returned unchanged."""
    name, _, until = re.sub(rb"^@\d+ ", b"", text).rpartition(b" ")  # A shared bucket begins with its last use.
    if not name or not 0 < len(until) <= 15 or not until.lstrip(b"-").isdigit():
        return text
    return b"%b %d" % (name, change(int(until)))


def make_job_id(number: int) -> JobId:
    """Return a deterministic job id. It dates from 2024-01-01, so it is older than any age used in tests."""
    return JobId.from_snowflake((number << 22) | (7 << 12))


class Seed:
    """A chainable builder for the state of one queue. `state()` returns the result.

    Placing a job (`pending`, `active`, ...) removes it from its previous set and keeps its other fields.

    The ring and the `lanes` index are derived from the jobs, with lanes in order of first mention. Set them explicitly,
    for example with `ring` or `live_lanes`, to describe a different order or an inconsistent state.
    """

    def __init__(self, keys: QueueKeys) -> None:
        self.keys = keys
        self.zsets: dict[bytes, dict[bytes, int]] = {}
        self.hashes: dict[bytes, dict[bytes, bytes]] = {}
        self.lists: dict[bytes, list[bytes]] = {}
        self.sets: dict[bytes, set[bytes]] = {}
        self.strings: dict[bytes, bytes] = {}
        self.streams: dict[bytes, tuple[bytes, ...]] = {}
        self.ttls: dict[bytes, int] = {}
        self.field_ttls: dict[bytes, dict[bytes, int]] = {}
        self.explicit_keys: set[bytes] = set()
        """The derived keys (`ring`, `lanes`) that were set explicitly."""

    def copy(self) -> "Seed":
        other = copy.copy(self)
        for name in ("zsets", "hashes", "lists", "sets", "strings", "streams", "ttls", "field_ttls", "explicit_keys"):
            setattr(other, name, copy.deepcopy(getattr(self, name)))
        return other

    def state(self) -> State:
        """Return the state, omitting empty collections as a server does."""
        found: State = {}
        found.update((key, self._entry("zset", key, dict(scores))) for key, scores in self.zsets.items() if scores)
        found.update((key, self._entry("hash", key, dict(pairs))) for key, pairs in self.hashes.items() if pairs)
        found.update((key, self._entry("list", key, tuple(lines))) for key, lines in self.lists.items() if lines)
        found.update((key, self._entry("set", key, frozenset(names))) for key, names in self.sets.items() if names)
        found.update((key, self._entry("stream", key, items)) for key, items in self.streams.items())
        found.update((key, self._entry("string", key, value)) for key, value in self.strings.items())
        keys = self.keys
        if {keys.group_defaults, keys.group_rate, keys.group_pauses, keys.throttled} & found.keys():
            found[keys.group_limit] = Entry("hash", {**self.hashes.get(keys.group_limit, {}), b"": b"1"})
        live, ring = self._live(), self._serviceable()
        if live and self.keys.lanes not in self.explicit_keys:
            found[self.keys.lanes] = Entry("zset", dict.fromkeys(live, 0))
        if ring and self.keys.ring not in self.explicit_keys:
            found[self.keys.ring] = Entry("list", ring)
        return found

    def _waiting(self) -> list[bytes]:
        """Return the lanes that have waiting jobs, in order of first mention."""
        prefix, suffix = self.keys.base + b"g:", b":pending"
        lanes = [key for key, jobs in self.zsets.items() if key.startswith(prefix) and key.endswith(suffix) and jobs]
        return [key[len(prefix) : -len(suffix)] for key in lanes]

    def _live(self) -> list[bytes]:
        in_flight = self.hashes.get(self.keys.group_active, {})
        return list(dict.fromkeys([*self._waiting(), *(group for group, count in in_flight.items() if count != b"0")]))

    def _serviceable(self) -> tuple[bytes, ...]:
        paused = self.sets.get(self.keys.paused, set())
        held = {*paused, *self.zsets.get(self.keys.throttled, ())}
        return tuple(group for group in self._waiting() if group not in held and self._is_below_limit(group))

    def _is_below_limit(self, group: bytes) -> bool:
        limit = self.hashes.get(self.keys.group_limit, {}).get(group, b"")
        act = self.hashes.get(self.keys.group_active, {}).get(group, b"0")
        return not limit.isdigit() or not act.isdigit() or int(act) < int(limit)

    def _mark_explicit(self, key: bytes) -> None:
        if key in (self.keys.ring, self.keys.lanes):
            self.explicit_keys.add(key)

    def _entry(self, kind: str, key: bytes, value: Value) -> Entry:
        return Entry(kind, value, self.ttls.get(key), tuple(sorted(self.field_ttls.get(key, {}).items())))

    # --- jobs -------------------------------------------------------------------------------------------------------

    def pending(self, job: JobId, attempts: Arg | None = None, **fields: Arg) -> Self:
        """Put the job in its lane, or in `pending` if it has no group, at the priority in its row."""
        self.remove_from_sets(job).row(job, state=b"pending", attempts=attempts, **fields)
        return self.member(self.ready_key(job), job, -int(self.hashes[self.keys.job(job)].get(b"priority", b"0")))

    def ready(self, job: JobId, attempts: Arg | None = None, **fields: Arg) -> Self:
        """Like `pending`, for a job that was promoted or reprocessed in hour 0."""
        return self.pending(job, attempts, **{"ready_at": 0, **fields})

    def active(self, job: JobId, attempts: Arg | None = None, *, expires: int, **fields: Arg) -> Self:
        """Lease the job until hour `expires`."""
        self.remove_from_sets(job).row(job, state=b"active", attempts=attempts, **fields)
        return self.member(self.keys.active, job, expires)

    def scheduled(self, job: JobId, attempts: Arg | None = None, *, due: int, **fields: Arg) -> Self:
        """Schedule the job for hour `due`."""
        self.remove_from_sets(job).row(job, state=b"scheduled", attempts=attempts, **fields)
        return self.member(self.keys.schedule, job, due)

    def tombstone(self, job: JobId, attempts: int = 0, reason: str = "", *, count: int = 1, **fields: Arg) -> Self:
        """Add what is left of a job that was cancelled while it waited. `count` is the queue's total."""
        index, error = self.keys.base + b"cancelled", f"cancelled: {reason}".removesuffix(": ").encode()
        key = b"%b:%b" % (index, job.encode())
        fields = {"task": b"", "unstarted_claims": 0, "died_at": 0, **fields}
        self.fields(key, state=b"dead", attempts=attempts, cancelled=attempts, last_error=error, **fields)
        self.ttls[key] = self.ttls[index] = 7 * 24
        return self.member(index, job, 7 * 24).fields(self.keys.base + b"metrics:cancelled", count=count)

    def dead(self, job: JobId, attempts: Arg | None = None, **fields: Arg) -> Self:
        """Put the job in `dead`."""
        self.remove_from_sets(job).row(job, state=b"dead", attempts=attempts, **fields)
        return self.member(self.keys.dead, job, 0)

    def awaiting_children(self, job: JobId, left: int, **fields: Arg) -> Self:
        """Make the job a flow parent with this many unfinished children."""
        return self.row(job, state=b"awaiting_children", **fields).remaining_children(job, left)

    def remaining_children(self, job: JobId, count: int) -> Self:
        """Set the number of unfinished children."""
        return self.string(self.keys.job(job) + b":dependencies", b"%d" % count)

    def row(self, job: JobId, *, attempts: Arg | None = None, **fields: Arg) -> Self:
        """Set fields of the job's row. A new row defaults to payload ``p`` and 0 attempts."""
        row = self.hashes.setdefault(self.keys.job(job), {b"payload": b"p", b"attempts": b"0"})
        if attempts is not None:
            row[b"attempts"] = to_bytes(attempts)
        for name, value in fields.items():
            row[name.encode()] = to_bytes(value)
        return self

    def fields(self, key: bytes, **fields: Arg) -> Self:
        """Set fields of a hash."""
        self._mark_explicit(key)
        for name, value in fields.items():
            self.hashes.setdefault(key, {})[name.encode()] = to_bytes(value)
        return self

    def without(self, key: bytes, *fields: bytes) -> Self:
        """Delete fields of a hash."""
        for field in fields:
            self.hashes.get(key, {}).pop(field, None)
        return self

    def remove_from_sets(self, job: JobId) -> Self:
        """Remove the job from every set and lane, but keep its row."""
        for members in self.zsets.values():
            members.pop(job.encode(), None)
        return self

    def delete_job(self, job: JobId) -> Self:
        """Delete the job, its row and its subkeys."""
        self.remove_from_sets(job)
        row = self.keys.job(job)
        for key in [row, *(row + b":" + s for s in _SUBKEYS)]:
            self.delete_key(key)
        return self

    def delete_key(self, key: bytes) -> Self:
        self._mark_explicit(key)
        for keys in (self.zsets, self.hashes, self.lists, self.sets, self.strings, self.ttls, self.field_ttls):
            keys.pop(key, None)
        return self

    def ready_key(self, job: JobId) -> bytes:
        group = self.hashes.get(self.keys.job(job), {}).get(b"group")
        return self.keys.pending if group is None else self.keys.lane(group.decode())

    # --- schedules --------------------------------------------------------------------------------------------------

    def schedule(self, name: str, *, due: int | None, **fields: Arg) -> Self:
        """Add or update a schedule that next runs at hour `due`; None leaves it out of the index.

        A new schedule defaults to an hourly interval, misfire policy `once` and payload ``p``.
        """
        record = self.keys.schedule_record(name)
        if record not in self.hashes:
            self.fields(record, template=b"p", missed=b"once", grace_ms=60_000, most=100, overlap=b"allow")
            if "cron" not in fields:
                self.fields(record, every_ms=HOUR, phase_ms=0)
        self.fields(record, **fields)
        if due is None:
            self.zsets.get(self.keys.schedules, {}).pop(name.encode(), None)
            return self
        return self.member(self.keys.schedules, name.encode(), due)

    def cron(self, name: str, *, due: int | None, **fields: Arg) -> Self:
        """Like `schedule`, with a cron trigger."""
        values = {"cron": b"0 * * * *", "zone": b"UTC", "skipped": b"cron", "repeated": b"cron", **fields}
        return self.schedule(name, due=due, **values)

    def repeat(self, name: str, *, due: int, every_ms: bytes | int = HOUR, template: bytes = b"p") -> Self:
        """Add a repeatable job of the base protocol."""
        self.fields(self.keys.repeatable(name.encode()), every_ms=every_ms, template=template)
        return self.member(self.keys.repeat, name.encode(), due)

    # --- other keys -------------------------------------------------------------------------------------------------

    def member(self, key: bytes, member: bytes | JobId, score: int) -> Self:
        self._mark_explicit(key)
        self.zsets.setdefault(key, {})[to_bytes(member)] = score
        return self

    def string(self, key: bytes, value: bytes | JobId, *, ttl: int | None = None) -> Self:
        self._mark_explicit(key)
        self.strings[key] = to_bytes(value)
        if ttl is not None:
            self.ttls[key] = ttl
        return self

    def list_items(self, key: bytes, *lines: bytes) -> Self:
        self._mark_explicit(key)
        self.lists[key] = list(lines)
        return self

    def output(
        self, job: JobId, *chunks: bytes, start: int = 0, due: int = 0, written: int = 0, is_done: bool = False
    ) -> Self:
        """Store a job's output as the writer `w` would, with a lifetime of an hour."""
        items, end, base = list[bytes](), start, self.keys.base
        for chunk in chunks:
            items += (b"%d" % (end := end + len(chunk) + 32), chunk)
        self.streams[self.keys.job_output(job)] = tuple(items)
        sizes = self.hashes.setdefault(base + b"outputs:sizes", {})
        sizes[job.encode()] = b"%d %d" % (end - start + (600 if end < 3200 else 5000), 0 if is_done else HOUR)
        sizes[b"total"] = b"%d" % sum(int(size.split()[0]) for name, size in sizes.items() if name != b"total")
        if self.keys.job(job) in self.hashes:
            self.fields(self.keys.job(job), output_end=b"w %d 1-%d" % (len(chunks), end))
        return self.member(base + b"outputs", job, due).member(base + b"outputs:written", job, written)

    def queued_wakeups(self, *counts: int) -> Self:
        """Set the `wake` list, in pop order."""
        return self.list_items(self.keys.wake, *(b"%d" % wakeups for wakeups in counts))

    def watched(self, timekeeper: str, *, until: int, ttl: int | None = None) -> Self:
        """Make `timekeeper` responsible for the deadline at hour `until`. The TTL defaults to `until` hours."""
        text = b"%b %d" % (timekeeper.encode(), until)
        return self.string(self.keys.watch, text, ttl=until if ttl is None else ttl)

    # --- lanes ------------------------------------------------------------------------------------------------------

    def ring(self, *groups: str) -> Self:
        """Set the ring explicitly."""
        return self.list_items(self.keys.ring, *(group.encode() for group in groups))

    def live_lanes(self, *groups: str) -> Self:
        """Set the `lanes` index explicitly."""
        self.delete_key(self.keys.lanes)
        for group in groups:
            self.member(self.keys.lanes, group.encode(), 0)
        return self

    def fresh_next(self, *groups: str) -> Self:
        """Set the lanes that must serve a fresh job next. The empty name is the flat set."""
        self.sets[self.keys.fresh_next] = {group.encode() for group in groups}
        return self

    def weight(self, group: str, weight: int) -> Self:
        return self.fields(self.keys.group_weight, **{group: weight})

    def throttled(self, group: str, *, until: int) -> Self:
        """Hold a lane off the ring until hour `until`, or with `NEVER` until one of its jobs ends."""
        return self.member(self.keys.throttled, group.encode(), until)

    def bucket(self, rate: RateLimit, *, full_at: int, group: str | None = None) -> Self:
        """Set the token bucket of the queue or a lane, as written in hour 0."""
        key = self.keys.bucket if group is None else self.keys.lane_bucket(group)
        return self.string(key, b"%b 0 %d" % (rate.encode(), full_at)).expires(key, full_at)

    def expires(self, key: bytes, at: int) -> Self:
        """List a key in `expiries`."""
        return self.member(self.keys.base + b"expiries", key.removeprefix(self.keys.base), at)

    def paused_lanes(self, *groups: str) -> Self:
        self.sets[self.keys.paused] = {group.encode() for group in groups}
        return self

    def in_flight(self, group: str, count: int | None) -> Self:
        """Set a lane's in-flight counter, or delete it if `count` is None."""
        counters = self.hashes.setdefault(self.keys.group_active, {})
        if count is None:
            counters.pop(group.encode(), None)
        else:
            counters[group.encode()] = b"%d" % count
        return self

    def limit(self, group: str, count: int) -> Self:
        self.hashes.setdefault(self.keys.group_limit, {})[group.encode()] = b"%d" % count
        return self

    def concurrency(self, maximum: int) -> Self:
        return self.fields(self.keys.meta, concurrency=maximum)

    def paused(self) -> Self:
        return self.fields(self.keys.meta, paused=b"1")

    def completed(self, count: int) -> Self:
        return self.fields(self.keys.metrics_completed, count=count)

    def failed(self, count: int) -> Self:
        return self.fields(self.keys.metrics_failed, count=count)

    def corrupt_row(self, job: JobId) -> Self:
        """Overwrite the job's row with a key of the wrong type."""
        self.delete_key(self.keys.job(job))
        return self.string(self.keys.job(job), b"foreign data")


_SUBKEYS = (b"logs", b"lock", b"dependencies", b"processed", b"failed", b"unsuccessful", b"result")


def to_reply(value: object) -> object:
    """Replace the job ids in an expected reply by the bytes that the server sends."""
    if isinstance(value, list):
        return [to_reply(item) for item in value]
    return value.encode() if isinstance(value, JobId) else value


def to_bytes(value: bytes | str | int) -> bytes:
    """Return a command argument as the server stores it."""
    return value if isinstance(value, bytes) else value.encode() if isinstance(value, str) else b"%d" % value
