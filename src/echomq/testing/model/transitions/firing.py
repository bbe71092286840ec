"""Schedules that are due: told, fired, and run by hand; and the repeatables of other speakers (docs/wire.md)."""

from dataclasses import dataclass
from functools import partial
from math import inf, isfinite
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.timing import MAX_PERIOD_MS, Every, plan_firing
from echomq.testing.model.lib.jobs import corrupt_row_error, has_corrupt_row
from echomq.testing.model.lib.schedules import (
    TIMING,
    OccurrenceTarget,
    ScheduleRecord,
    format_next_run,
    insert_occurrences,
    load_schedule,
)
from echomq.testing.model.lib.script import Bodies, CallArgs, Script, try_read
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.transitions.admission import is_job_id

__all__ = ["BODIES"]

PASSED_OVER_MAX: Final = 100
"""How many repeatables that cannot be fired are passed over."""


def run_schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Insert an occurrence now: [enqueued, tick], [duplicate], [gone], or EMQKIND."""
    script, name, job = Script(space, given.names), given.args["name"], given.args["id"]
    record = load_schedule(space, given.keys["record"])
    if not is_job_id(job):
        return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    if has_corrupt_row(script, job):
        return corrupt_row_error(job)
    if record is None:
        return [b"gone"]
    if b"attempts" in space.hash(given.keys["job"]):
        return [b"duplicate"]
    place = script.ready_set_for_insert(record.group)
    tick = given.number("tick", space.now_ms)
    insert_occurrences(script, name, record, OccurrenceTarget(place), [(job, tick)])
    script.flush()
    return [b"enqueued", b"%d" % tick]


def due_schedules(space: Keyspace, given: CallArgs) -> Reply:
    """Tell what is due: [due, now, next, [[name, score, …]…], [broken], repeats]. A place without a record goes."""
    places, records = space.zset(given.keys["schedules"]), given.keys["schedules"] + b":"
    left = places.pairs()
    if given.args["after_score"]:
        place = (float(given.args["after_score"]), given.args["after_name"])
        left = tuple(pair for pair in left if (pair[1], pair[0]) > place)
    heads = [(name, score) for name, score in left[: given.limit("limit")] if score <= space.now_ms]
    after = left[len(heads) : len(heads) + 1]
    due: list[Reply] = []
    broken: list[Reply] = []
    for name, score in heads:
        record, damage = try_read(partial(load_schedule, space, records + name))
        if record is not None:
            fields = (*TIMING, b"missed", b"grace_ms", b"most")
            due.append([name, format_next_run(score), *(record.row.get(field) or b"" for field in fields)])
        elif damage is None:
            places.remove(name)
        else:
            places.add(name, inf)
            broken.append(name)
    after_text = format_next_run(after[0][1]) if after else b""
    return [b"due", b"%d" % space.now_ms, after_text, due, broken, _repeats_due(space, given.keys["repeat"])]


def _repeats_due(space: Keyspace, key: bytes) -> int:
    repeats, damage = try_read(partial(space.zset, key))
    return 1 if damage is not None or repeats is None else sum(score <= space.now_ms for _, score in repeats.pairs())


def fire_schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Insert what is due and move on: [fired, next, dropped, [[id, tick, word]…]], or why nothing was done."""
    script, name, seen = Script(space, given.names), given.args["name"], given.number("due_ms")
    record, places = load_schedule(space, given.keys["record"]), space.zset(given.keys["schedules"])
    if record is None:
        places.remove(name)
        return [b"gone"]
    if places.score(name) != seen:
        return [b"moved"]
    if seen > space.now_ms:
        return [b"early", b"%d" % space.now_ms]
    judged = _ticks_of_text(given) if record.timing is None else _ticks_of_period(space, given, record, record.timing)
    if isinstance(judged, ErrorReply):
        return judged
    ticks, next_ms, misses = judged
    if any(tick > space.now_ms for tick in ticks):
        return [b"early", b"%d" % space.now_ms]
    pairs = [(job, tick) for (job, _), tick in zip(given.more_args, ticks, strict=False)]
    for job, _ in pairs:
        if not is_job_id(job):
            return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    target = _target(script, record)
    words = _words(script, record, pairs, target)
    inserted = [pair for pair, word in zip(pairs, words, strict=True) if word in (b"enqueued", b"dead")]
    if inserted:
        target.validate(script)
    insert_occurrences(script, name, record, target, inserted)
    places.add(name, next_ms)
    without = misses + len(pairs) - len(inserted)
    if without:
        record.count(b"dropped", without)
    script.flush()
    told: list[Reply] = [[job, b"%d" % tick, word] for (job, tick), word in zip(pairs, words, strict=True)]
    return [b"fired", b"%d" % next_ms, b"%d" % misses, told]


def _ticks_of_period(
    space: Keyspace, given: CallArgs, record: ScheduleRecord, timing: Every
) -> tuple[list[int], int, int] | ErrorReply:
    """Return the ticks to fire as far as there are ids, the next run, and how many ticks are dropped."""
    if given.args["next_ms"] or given.args["dropped"]:
        return ErrorReply("ERR next_ms and dropped must be empty for a period")
    made = plan_firing(timing, record.missed, due_ms=given.number("due_ms"), now_ms=space.now_ms)
    count = len(given.more_args)
    next_ms = made.ticks[count] if count < len(made.ticks) else made.next_ms
    return list(made.ticks[:count]), next_ms, made.dropped


def _ticks_of_text(given: CallArgs) -> tuple[list[int], int, int] | ErrorReply:
    """Return what the caller has judged, if its instants can be."""
    ticks = [int(tick) for _, tick in given.more_args]
    seen, next_ms, misses = given.number("due_ms"), given.number("next_ms"), given.number("dropped")
    if any(later <= earlier for earlier, later in zip([seen - 1, *ticks], ticks, strict=False)):
        return ErrorReply("ERR ticks must ascend from due_ms on")
    if next_ms <= max([seen, *ticks]):
        return ErrorReply("ERR next_ms must be later than due_ms and each tick")
    return ticks, next_ms, misses


def _target(script: Script, record: ScheduleRecord) -> OccurrenceTarget:
    """Return where occurrences go: the flat set, the lane, or dead when the lane is damaged (rule 3)."""
    if record.group is None:
        return OccurrenceTarget(None)
    lane = script.lane(record.group)
    return OccurrenceTarget(None if lane.error else lane, lane.error)


def _words(
    script: Script, record: ScheduleRecord, pairs: list[tuple[bytes, int]], target: OccurrenceTarget
) -> list[bytes]:
    """Return what becomes of each occurrence, in order: one that does not overlap waits for the one before it."""
    last = record.row.get(b"last_id")
    is_held = not record.overlaps and last is not None and _runs_still(script, last)
    words: list[bytes] = []
    taken: set[bytes] = set()
    for job, _ in pairs:
        if is_held:
            words.append(b"overlap")
        elif job in taken or has_corrupt_row(script, job) or b"attempts" in script.space.hash(script.names.row(job)):
            words.append(b"duplicate")
        else:
            words.append(b"enqueued" if target.error is None else b"dead")
            taken.add(job)
            is_held = not record.overlaps and target.error is None
    return words


def _runs_still(script: Script, job: bytes) -> bool:
    """Whether a job waits or runs: it is one, and it is not dead."""
    if has_corrupt_row(script, job):
        return False
    row = script.space.hash(script.names.row(job))
    return b"attempts" in row and row.get(b"state") != b"dead"


# --- other speakers' repeatables ------------------------------------------------------------------------------------


def fire_repeats(space: Keyspace, given: CallArgs) -> Reply:
    """Fire what is due of the published repeatables: [fired, more, [[name, id]…], [broken]]."""
    script, places = Script(space, given.names), space.zset(given.keys["repeat"])
    ids = [job for (job,) in given.more_args]
    for job in ids:
        if not is_job_id(job):
            return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    free = [job for job in dict.fromkeys(ids) if _is_free(script, job)]
    window = len(free) + PASSED_OVER_MAX
    found = places.up_to(space.now_ms, window)
    due = {name: _repeatable(space, given.keys["repeat"] + b":" + name, places.score(name)) for name in found}
    sound = [name for name, what in due.items() if isinstance(what, _Repeatable)]
    # The first sound one that has no id ends the walk.
    end = found.index(sound[len(free)]) if len(sound) > len(free) else len(found)
    gone = [name for name in found[:end] if due[name] is None]
    broken: list[Reply] = [name for name in found[:end] if due[name] is _BROKEN]
    pairs = list(zip(sound, free, strict=False))
    target = OccurrenceTarget(None)
    if pairs:
        target.validate(script)
    for name, job in pairs:
        what = due[name]
        assert isinstance(what, _Repeatable)
        target.insert(script, job, what.template)
        places.add(name, what.next_ms(space.now_ms))
    for name in gone:
        places.remove(name)
    script.flush()
    more = end < len(found) or (len(found) == window and bool(pairs or gone))
    return [b"fired", int(more), [[name, job] for name, job in pairs], broken]


@dataclass(frozen=True, slots=True)
class _Repeatable:
    """A repeatable that can be fired. Another speaker can have given it any score."""

    score: float
    every_ms: int
    template: bytes

    def next_ms(self, now_ms: int) -> int:
        return round(self.score + ((now_ms - self.score) // self.every_ms + 1) * self.every_ms)


_BROKEN: Final = "its record is no hash, has no template, or no period that is one"


def _repeatable(space: Keyspace, key: bytes, score: float | None) -> _Repeatable | str | None:
    """Return what a name of `repeat` stands for: None when it has no record, `_BROKEN` when it cannot be fired."""
    record, damage = try_read(partial(space.hash, key))
    if record is None or damage is not None:
        return _BROKEN
    every, template = record.get(b"every_ms"), record.get(b"template")
    if every is None and template is None:
        return None
    period = parse_int(every or b"")
    if period is None or not 1 <= period <= MAX_PERIOD_MS or template is None or score is None or not isfinite(score):
        return _BROKEN
    return _Repeatable(score, period, template)


def _is_free(script: Script, job: bytes) -> bool:
    return not has_corrupt_row(script, job) and b"attempts" not in script.space.hash(script.names.row(job))


BODIES: Final[Bodies] = {
    "run_schedule": run_schedule,
    "due_schedules": due_schedules,
    "fire_schedule": fire_schedule,
    "fire_repeats": fire_repeats,
}
