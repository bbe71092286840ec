"""Loading schedule records and inserting their occurrences."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from echomq.protocol import UniqueKey
from echomq.protocol.schedules.decoding import parse_unique_key
from echomq.protocol.timing import MAX_CATCH_UP, MAX_PERIOD_MS, Every, MisfireMode, MisfirePolicy
from echomq.protocol.timing.misfire import MAX_GRACE_MS
from echomq.protocol.timing.triggers import MAX_PHASE_MS
from echomq.testing.model.lib.jobs import stored_priority
from echomq.testing.model.lib.lanes import ReadySet
from echomq.testing.model.lib.script import ScriptRun, try_read
from echomq.testing.model.lib.unique import DedupKey
from echomq.testing.model.store.base import CorruptDataError, NotAnIntegerError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash

__all__ = [
    "DECLARED_FIELDS",
    "FIELDS",
    "TRIGGER_FIELDS",
    "OccurrenceTarget",
    "ScheduleRecord",
    "format_next_run",
    "insert_occurrences",
    "load_schedule",
]


TRIGGER_FIELDS: Final = (b"every_ms", b"phase_ms", b"cron", b"zone", b"skipped", b"repeated")
"""The fields that define a schedule's trigger."""

DECLARED_FIELDS: Final = (
    *TRIGGER_FIELDS,
    b"template",
    b"group",
    b"max_attempts",
    b"priority",
    b"missed",
    b"grace_ms",
    b"most",
    b"overlap",
    b"source",
    b"unique",
)
"""The fields set by `register_schedule`."""

FIELDS: Final = (
    *DECLARED_FIELDS,
    b"paused",
    b"fires",
    b"dropped",
    b"last_id",
    b"last_tick",
    b"last_at",
    b"declared_at",
)
"""All fields, in reply order."""

MAX_ATTEMPTS_LIMIT: Final = 10**15 - 1


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A validated schedule record. `timing` is None for cron schedules, whose ticks the client computes."""

    row: Hash
    trigger: Every | None
    misfire: MisfirePolicy
    unique: UniqueKey | None

    @property
    def group(self) -> bytes | None:
        """The lane of the schedule's jobs, or None for the flat set."""
        return self.row.get(b"group")

    @property
    def overlaps(self) -> bool:
        """Whether to enqueue an occurrence while the previous one is unfinished."""
        return self.row.get(b"overlap") != b"skip"

    def find_holder(self, script: ScriptRun) -> bytes | None:
        """Return the job that holds the schedule's unique key, if any. Raises `KeyTypeError` for a corrupt index."""
        if self.unique is None:
            return None
        script.zset(b"unique")  # Validate before writing.
        key = DedupKey(script.space, script.names, self.unique.dedup_id.encode())
        return try_read(partial(key.holder, self.unique.rule.encode()))[0]

    def count(self, field: bytes, by: int) -> None:
        """Increment a counter field, treating an invalid value as 0."""
        self.row.set(field, self.row.get_int(field) + by)


def load_schedule(space: Keyspace, key: bytes) -> ScheduleRecord | None:
    """Load a schedule record, or return None if it does not exist. Raises `CorruptDataError` if it is invalid."""
    row = space.hash(key)
    if not any(field in row for field in FIELDS):
        return None
    period = _read_int(row, key, b"every_ms", 1, MAX_PERIOD_MS)
    phase = _read_int(row, key, b"phase_ms", 0, MAX_PHASE_MS, required=period is not None)
    _read_int(row, key, b"max_attempts", 1, MAX_ATTEMPTS_LIMIT)
    grace = _read_int(row, key, b"grace_ms", 0, MAX_GRACE_MS, required=True)
    maximum = _read_int(row, key, b"most", 1, MAX_CATCH_UP, required=True)
    mode, overlap = row.get(b"missed") or b"", row.get(b"overlap")
    if mode.decode("utf-8", "replace") not in list(MisfireMode) or overlap not in (b"allow", b"skip"):
        raise CorruptDataError(b"ERR the record %b has an invalid policy" % key)
    if b"template" not in row or (period is None and (b"cron" not in row or b"zone" not in row)):
        raise CorruptDataError(b"ERR the record %b has no template or no trigger" % key)
    unique = parse_unique_key(row.get(b"unique") or b"")
    if unique is None and b"unique" in row:
        raise CorruptDataError(b"ERR the record %b has an invalid unique key" % key)
    assert grace is not None
    assert maximum is not None
    return ScheduleRecord(
        row=row,
        trigger=None if period is None else Every.from_ms(period, phase),
        misfire=MisfirePolicy(MisfireMode(mode.decode()), grace, maximum),
        unique=unique,
    )


def format_next_run(tick: float) -> bytes:
    """Format a next run for a reply: decimal ms, or empty if there is none."""
    return b"" if tick == inf else b"%d" % tick


def _read_int(row: Hash, key: bytes, field: bytes, minimum: int, maximum: int, *, required: bool = False) -> int | None:
    text = row.get(field)
    if text is None and not required:
        return None
    value = parse_int(text or b"")
    if value is None or not minimum <= value <= maximum:
        raise NotAnIntegerError(b"the field %b of %b" % (field, key))
    return value


@dataclass(frozen=True, slots=True)
class OccurrenceTarget:
    """Where occurrences go: `ready_set` (None means the flat set), or `dead` if `error` is set."""

    ready_set: ReadySet | None
    error: CorruptDataError | None = None

    def validate(self, script: ScriptRun) -> None:
        """Check the keys that `insert` writes. Raises `KeyTypeError`."""
        if self.error is not None:
            script.zset(b"dead")  # Validate before writing.
        elif self.ready_set is None:
            script.ready_set_for_insert(None)  # Validate before writing.

    def insert(
        self,
        script: ScriptRun,
        job: bytes,
        payload: bytes,
        group: bytes | None = None,
        max_attempts: bytes | None = None,
        priority: int = 0,
    ) -> None:
        """Insert a job that is ready to run, or dead."""
        row = script.space.hash(script.names.row(job))
        row.delete()  # Discard any partial row left by another client.
        if self.error is None:
            (self.ready_set or script.ready_set(None)).put(job, priority)
        else:
            script.zset(b"dead").add(job, 0)
        row.set(b"state", b"pending")
        row.set(b"attempts", 0)
        row.set(b"payload", payload)
        if group is not None:
            row.set(b"group", group)
        if max_attempts is not None:
            row.set(b"max_attempts", max_attempts)
        if priority:
            row.set(b"priority", priority)
        if self.error is not None:
            row.set(b"last_error", self.error.text)
            row.set(b"state", b"dead")
            row.set(b"died_at", script.space.now_ms)


def insert_occurrences(
    script: ScriptRun, name: bytes, record: ScheduleRecord, target: OccurrenceTarget, jobs: Sequence[tuple[bytes, int]]
) -> None:
    """Insert (id, tick) occurrences and update the schedule's statistics. The target must be validated first."""
    for job, tick in jobs:
        payload = record.row.get(b"template")
        assert payload is not None
        target.insert(script, job, payload, record.group, record.row.get(b"max_attempts"), stored_priority(record.row))
        row = script.space.hash(script.names.row(job))
        row.set(b"schedule", name)
        row.set(b"tick", tick)
        if (unique := record.unique) is not None and target.error is None:
            key = DedupKey(script.space, script.names, unique.dedup_id.encode())
            key.acquire(job, unique.rule.encode(), unique.period_ms, check_at_ms=script.space.now_ms)
    if jobs:
        record.count(b"fires", len(jobs))
        record.row.set(b"last_id", jobs[-1][0])
        record.row.set(b"last_tick", jobs[-1][1])
        record.row.set(b"last_at", script.space.now_ms)
