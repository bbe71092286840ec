"""A schedule's record in hand, judged (docs/wire.md, Schedules).

How occurrences of a schedule are inserted: jobs like any others, with two fields more.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from echomq.protocol.timing import MAX_CATCH_UP, MAX_PERIOD_MS, Every, MisfireMode, MisfirePolicy
from echomq.protocol.timing.misfire import MAX_GRACE_MS
from echomq.protocol.timing.triggers import MAX_PHASE_MS
from echomq.testing.model.lib.lanes import ReadySet
from echomq.testing.model.lib.script import Script
from echomq.testing.model.store.base import CorruptDataError, NotAnIntegerError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash

__all__ = [
    "DECLARED",
    "FIELDS",
    "TIMING",
    "OccurrenceTarget",
    "ScheduleRecord",
    "format_next_run",
    "insert_occurrences",
    "load_schedule",
]


TIMING: Final = (b"every_ms", b"phase_ms", b"cron", b"zone", b"skipped", b"repeated")
"""The fields that say when it is due."""

DECLARED: Final = (
    *TIMING,
    b"template",
    b"group",
    b"max_attempts",
    b"missed",
    b"grace_ms",
    b"most",
    b"overlap",
    b"source",
)
"""The fields that a program declares."""

FIELDS: Final = (*DECLARED, b"paused", b"fires", b"dropped", b"last_id", b"last_tick", b"last_at", b"declared_at")
"""All fields, in the order of the page."""

MAX_ATTEMPTS_LIMIT: Final = 10**15 - 1


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A sound record. `timing` is None for a cron text, whose ticks no script knows."""

    row: Hash
    timing: Every | None
    missed: MisfirePolicy

    @property
    def group(self) -> bytes | None:
        """The group of its occurrences, None for the flat set."""
        return self.row.get(b"group")

    @property
    def overlaps(self) -> bool:
        """Whether an occurrence is inserted while the last one waits or runs."""
        return self.row.get(b"overlap") != b"skip"

    def count(self, field: bytes, by: int) -> None:
        """Count a field up; what is no number is 0."""
        self.row.set(field, self.row.get_int(field) + by)


def load_schedule(space: Keyspace, key: bytes) -> ScheduleRecord | None:
    """Take a record in hand; None when there is none. Raises `CorruptDataError` for a broken one."""
    row = space.hash(key)
    if not any(field in row for field in FIELDS):
        return None
    period = _number(row, key, b"every_ms", 1, MAX_PERIOD_MS)
    phase = _number(row, key, b"phase_ms", 0, MAX_PHASE_MS, needed=period is not None)
    _number(row, key, b"max_attempts", 1, MAX_ATTEMPTS_LIMIT)
    grace = _number(row, key, b"grace_ms", 0, MAX_GRACE_MS, needed=True)
    most = _number(row, key, b"most", 1, MAX_CATCH_UP, needed=True)
    word, overlap = row.get(b"missed") or b"", row.get(b"overlap")
    if word.decode("utf-8", "replace") not in list(MisfireMode) or overlap not in (b"allow", b"skip"):
        raise CorruptDataError(b"ERR a field of %b is none of its words" % key)
    if b"template" not in row or (period is None and (b"cron" not in row or b"zone" not in row)):
        raise CorruptDataError(b"ERR the record %b has no template, or no timing" % key)
    assert grace is not None
    assert most is not None
    return ScheduleRecord(
        row=row,
        timing=None if period is None else Every(period, phase),
        missed=MisfirePolicy(MisfireMode(word.decode()), grace, most),
    )


def format_next_run(tick: float) -> bytes:
    """Return a next run as it is told: decimal text, empty for none."""
    return b"" if tick == inf else b"%d" % tick


def _number(row: Hash, key: bytes, field: bytes, least: int, most: int, *, needed: bool = False) -> int | None:
    text = row.get(field)
    if text is None and not needed:
        return None
    value = parse_int(text or b"")
    if value is None or not least <= value <= most:
        raise NotAnIntegerError(b"the field %b of %b" % (field, key))
    return value


@dataclass(frozen=True, slots=True)
class OccurrenceTarget:
    """Where jobs go: a place, None for the flat set, or dead when the lane has a damage (docs/wire.md, rule 3)."""

    ready_set: ReadySet | None
    error: CorruptDataError | None = None

    def validate(self, script: Script) -> None:
        """Look at what is going to be written. Raises `KeyTypeError`."""
        if self.error is not None:
            script.zset(b"dead")
        elif self.ready_set is None:
            script.ready_set_for_insert(None)

    def insert(
        self, script: Script, job: bytes, payload: bytes, group: bytes | None = None, cap: bytes | None = None
    ) -> None:
        """Insert a job that is ready to run, or dead."""
        row = script.space.hash(script.names.row(job))
        row.delete()  # a skeleton is no job (rule 2)
        if self.error is None:
            (self.ready_set or script.ready_set(None)).put(job)
        else:
            script.zset(b"dead").add(job, 0)
        row.set(b"state", b"pending")
        row.set(b"attempts", 0)
        row.set(b"payload", payload)
        if group is not None:
            row.set(b"group", group)
        if cap is not None:
            row.set(b"max_attempts", cap)
        if self.error is not None:
            row.set(b"last_error", self.error.text)
            row.set(b"state", b"dead")
            row.set(b"died_at", script.space.now_ms)


def insert_occurrences(
    script: Script, name: bytes, record: ScheduleRecord, target: OccurrenceTarget, jobs: Sequence[tuple[bytes, int]]
) -> None:
    """Insert occurrences, each an id and its tick, and note them in the record. The script has judged everything."""
    for job, tick in jobs:
        payload = record.row.get(b"template")
        assert payload is not None
        target.insert(script, job, payload, record.group, record.row.get(b"max_attempts"))
        row = script.space.hash(script.names.row(job))
        row.set(b"schedule", name)
        row.set(b"tick", tick)
    if jobs:
        record.count(b"fires", len(jobs))
        record.row.set(b"last_id", jobs[-1][0])
        record.row.set(b"last_tick", jobs[-1][1])
        record.row.set(b"last_at", script.space.now_ms)
