"""Transitions that turn due schedules and repeatable jobs into jobs."""

from dataclasses import dataclass
from functools import partial
from math import inf, isfinite
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.timing import MAX_PERIOD_MS, Every, plan_firing
from echomq.testing.model.lib.jobs import corrupt_row_error, has_corrupt_row, is_job_id
from echomq.testing.model.lib.schedules import (
    TRIGGER_FIELDS,
    OccurrenceTarget,
    ScheduleRecord,
    format_next_run,
    insert_occurrences,
    load_schedule,
)
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, try_read
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

MAX_SKIPPED_REPEATABLES: Final = 100
"""Maximum number of invalid repeatable jobs that one call skips."""

_CORRUPT: Final = "the record is not a hash, or lacks a template or a valid interval"


def due_schedules(space: Keyspace, call: CallArgs) -> Reply:
    """List due schedules and drop index entries that have no record.

    Replies [due, now, next, [[name, score, …]…], [corrupt names], due repeatables].
    """
    index, records = space.zset(call.keys["schedules"]), call.keys["schedules"] + b":"
    remaining = index.pairs()
    if call.args["after_score"]:
        cursor = (float(call.args["after_score"]), call.args["after_name"])
        remaining = tuple(pair for pair in remaining if (pair[1], pair[0]) > cursor)
    candidates = [(name, score) for name, score in remaining[: call.limit("limit")] if score <= space.now_ms]
    after = remaining[len(candidates) : len(candidates) + 1]
    due: list[Reply] = []
    corrupt: list[Reply] = []
    for name, score in candidates:
        record, error = try_read(partial(load_schedule, space, records + name))
        if record is not None:
            fields = (*TRIGGER_FIELDS, b"missed", b"grace_ms", b"most")
            due.append([name, format_next_run(score), *(record.row.get(field) or b"" for field in fields)])
        elif error is None:
            index.remove(name)
        else:
            index.add(name, inf)
            corrupt.append(name)
    after_text = format_next_run(after[0][1]) if after else b""
    return [b"due", b"%d" % space.now_ms, after_text, due, corrupt, _repeats_due(space, call.keys["repeat"])]


def _repeats_due(space: Keyspace, key: bytes) -> int:
    repeats, error = try_read(partial(space.zset, key))
    return 1 if error is not None or repeats is None else sum(score <= space.now_ms for _, score in repeats.pairs())


def fire_schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Enqueue a schedule's due occurrences and advance its next run.

    Replies [fired, next, dropped, [[id, tick, outcome]…]], [gone], [moved] or [early, now].
    """
    script, name, due_ms = ScriptRun(space, call.names), call.args["name"], call.integer("due_ms")
    record, index = load_schedule(space, call.keys["record"]), space.zset(call.keys["schedules"])
    if record is None:
        index.remove(name)
        return [b"gone"]
    if index.score(name) != due_ms:
        return [b"moved"]
    if due_ms > space.now_ms:
        return [b"early", b"%d" % space.now_ms]
    planned = _cron_ticks(call) if record.trigger is None else _interval_ticks(space, call, record, record.trigger)
    if isinstance(planned, ErrorReply):
        return planned
    ticks, next_ms, missed_ticks = planned
    if any(tick > space.now_ms for tick in ticks):
        return [b"early", b"%d" % space.now_ms]
    pairs = [(job, tick) for (job, _), tick in zip(call.more_args, ticks, strict=False)]
    for job, _ in pairs:
        if not is_job_id(job):
            return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    target = _target(script, record)
    outcomes = _outcomes(script, record, pairs, target)
    inserted = [pair for pair, outcome in zip(pairs, outcomes, strict=True) if outcome in (b"enqueued", b"dead")]
    if inserted:
        target.validate(script)
    insert_occurrences(script, name, record, target, inserted)
    index.add(name, next_ms)
    dropped = missed_ticks + len(pairs) - len(inserted)
    if dropped:
        record.count(b"dropped", dropped)
    script.flush()
    occurrences: list[Reply] = [
        [job, b"%d" % tick, outcome] for (job, tick), outcome in zip(pairs, outcomes, strict=True)
    ]
    return [b"fired", b"%d" % next_ms, b"%d" % missed_ticks, occurrences]


def _interval_ticks(
    space: Keyspace, call: CallArgs, record: ScheduleRecord, trigger: Every
) -> tuple[list[int], int, int] | ErrorReply:
    """Return an interval schedule's ticks (at most one per supplied id), next run and dropped tick count."""
    if call.args["next_ms"] or call.args["dropped"]:
        return ErrorReply("ERR next_ms and dropped must be empty for a period")
    plan = plan_firing(trigger, record.misfire, due_ms=call.integer("due_ms"), now_ms=space.now_ms)
    count = len(call.more_args)
    next_ms = plan.ticks[count] if count < len(plan.ticks) else plan.next_ms
    return list(plan.ticks[:count]), next_ms, plan.dropped


def _cron_ticks(call: CallArgs) -> tuple[list[int], int, int] | ErrorReply:
    """Validate and return the ticks, next run and dropped count that the caller computed from a cron expression."""
    ticks = [int(tick) for _, tick in call.more_args]
    due_ms, next_ms, missed_ticks = call.integer("due_ms"), call.integer("next_ms"), call.integer("dropped")
    if any(later <= earlier for earlier, later in zip([due_ms - 1, *ticks], ticks, strict=False)):
        return ErrorReply("ERR ticks must be in ascending order and not before due_ms")
    if next_ms <= max([due_ms, *ticks]):
        return ErrorReply("ERR next_ms must be later than due_ms and each tick")
    return ticks, next_ms, missed_ticks


def _target(script: ScriptRun, record: ScheduleRecord) -> OccurrenceTarget:
    """Return the destination of occurrences: the flat set, the lane, or `dead` if the lane is corrupt."""
    if record.group is None:
        return OccurrenceTarget(None)
    lane = script.lane(record.group)
    return OccurrenceTarget(None if lane.error else lane, lane.error)


def _outcomes(
    script: ScriptRun, record: ScheduleRecord, pairs: list[tuple[bytes, int]], target: OccurrenceTarget
) -> list[bytes]:
    """Return the outcome of each occurrence, applying the overlap policy."""
    last = record.row.get(b"last_id")
    is_blocked = not record.overlaps and last is not None and _is_unfinished(script, last)
    is_blocked |= record.find_holder(script) is not None
    outcomes: list[bytes] = []
    taken: set[bytes] = set()
    for job, _ in pairs:
        if is_blocked:
            outcomes.append(b"overlap")
        elif job in taken or has_corrupt_row(script, job) or b"attempts" in script.space.hash(script.names.row(job)):
            outcomes.append(b"duplicate")
        else:
            outcomes.append(b"enqueued" if target.error is None else b"dead")
            taken.add(job)
            is_blocked = (not record.overlaps or record.unique is not None) and target.error is None
    return outcomes


def _is_unfinished(script: ScriptRun, job: bytes) -> bool:
    """Return whether the job exists and is not dead."""
    if has_corrupt_row(script, job):
        return False
    row = script.space.hash(script.names.row(job))
    return b"attempts" in row and row.get(b"state") != b"dead"


def run_schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Enqueue an occurrence immediately. Replies [enqueued, tick], [duplicate, holder?], [gone] or EMQKIND."""
    script, name, job = ScriptRun(space, call.names), call.args["name"], call.args["id"]
    record = load_schedule(space, call.keys["record"])
    if not is_job_id(job):
        return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    if has_corrupt_row(script, job):
        return corrupt_row_error(job)
    if record is None:
        return [b"gone"]
    if b"attempts" in space.hash(call.keys["job"]):
        return [b"duplicate"]
    if (holder := record.find_holder(script)) is not None:
        return [b"duplicate", holder]
    cursor = script.ready_set_for_insert(record.group)
    tick = call.integer("tick", space.now_ms)
    insert_occurrences(script, name, record, OccurrenceTarget(cursor), [(job, tick)])
    script.flush()
    return [b"enqueued", b"%d" % tick]


def fire_repeats(space: Keyspace, call: CallArgs) -> Reply:
    """Fire due repeatable jobs registered by other clients. Replies [fired, more, [[name, id]…], [corrupt names]]."""
    script, index = ScriptRun(space, call.names), space.zset(call.keys["repeat"])
    ids = [job for (job,) in call.more_args]
    for job in ids:
        if not is_job_id(job):
            return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    free = [job for job in dict.fromkeys(ids) if _is_free(script, job)]
    window = len(free) + MAX_SKIPPED_REPEATABLES
    found = index.up_to(space.now_ms, window)
    due = {name: _repeatable(space, call.keys["repeat"] + b":" + name, index.score(name)) for name in found}
    valid = [name for name, entry in due.items() if isinstance(entry, _Repeatable)]
    # Stop at the first valid entry for which no id is left.
    end = found.index(valid[len(free)]) if len(valid) > len(free) else len(found)
    gone = [name for name in found[:end] if due[name] is None]
    corrupt: list[Reply] = [name for name in found[:end] if due[name] is _CORRUPT]
    pairs = list(zip(valid, free, strict=False))
    target = OccurrenceTarget(None)
    if pairs:
        target.validate(script)
    for name, job in pairs:
        entry = due[name]
        assert isinstance(entry, _Repeatable)
        target.insert(script, job, entry.template)
        index.add(name, entry.next_ms(space.now_ms))
    for name in gone:
        index.remove(name)
    script.flush()
    more = end < len(found) or (len(found) == window and bool(pairs or gone))
    return [b"fired", int(more), [[name, job] for name, job in pairs], corrupt]


@dataclass(frozen=True, slots=True)
class _Repeatable:
    """A valid repeatable job. Its score was written by another client and may be fractional."""

    score: float
    every_ms: int
    template: bytes

    def next_ms(self, now_ms: int) -> int:
        return round(self.score + ((now_ms - self.score) // self.every_ms + 1) * self.every_ms)


def _repeatable(space: Keyspace, key: bytes, score: float | None) -> _Repeatable | str | None:
    """Load a repeatable job. Returns None if it has no record and `_CORRUPT` if the record is invalid."""
    record, error = try_read(partial(space.hash, key))
    if record is None or error is not None:
        return _CORRUPT
    every, template = record.get(b"every_ms"), record.get(b"template")
    if every is None and template is None:
        return None
    period = parse_int(every or b"")
    if period is None or not 1 <= period <= MAX_PERIOD_MS or template is None or score is None or not isfinite(score):
        return _CORRUPT
    return _Repeatable(score, period, template)


def _is_free(script: ScriptRun, job: bytes) -> bool:
    return not has_corrupt_row(script, job) and b"attempts" not in script.space.hash(script.names.row(job))


BODIES: Final[Bodies] = {
    "due_schedules": due_schedules,
    "fire_schedule": fire_schedule,
    "run_schedule": run_schedule,
    "fire_repeats": fire_repeats,
}
