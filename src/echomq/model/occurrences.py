"""How occurrences of a schedule are inserted: jobs like any others, with two fields more."""

from collections.abc import Sequence
from dataclasses import dataclass

from echomq.model.keyspace import CorruptDataError
from echomq.model.lanes import ReadySet
from echomq.model.schedule_records import ScheduleRecord
from echomq.model.script import Script

__all__ = ["OccurrenceTarget", "insert_occurrences"]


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
