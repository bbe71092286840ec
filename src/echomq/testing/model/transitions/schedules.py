"""Transitions that register, pause, resume, remove and list schedules."""

from dataclasses import dataclass
from math import inf
from typing import Final

from echomq.protocol.call import Reply
from echomq.protocol.timing import Every
from echomq.testing.model.lib.schedules import DECLARED_FIELDS, FIELDS, TRIGGER_FIELDS, format_next_run, load_schedule
from echomq.testing.model.lib.script import Bodies, CallArgs, try_read
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

MAX_CLOCK_STEP_MS: Final = 86_400_000
"""A larger step back corrects a wrong clock, so ticks may repeat."""

MAX_PAGE_TEMPLATE_BYTES: Final = 1 << 20
"""A page of `list_schedules` ends once its payload templates exceed this size."""


def register_schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Create or update a schedule.

    Replies [change, next run] with change `created`, `kept`, `updated` or `retimed`, or [now, server time] if the
    client must recompute the next cron tick.
    """
    name, row = call.args["name"], space.hash(call.keys["record"])
    index = space.zset(call.keys["schedules"])
    space.list(call.keys["wake"])  # Validate before writing.
    old = {field: row.get(field) or b"" for field in DECLARED_FIELDS}
    exists, current_run, paused = (
        any(field in row for field in (*DECLARED_FIELDS, b"paused")),
        index.score(name),
        b"paused" in row,
    )
    new = _new_fields(call, old)
    now_ms = _schedule_time(space, call)
    retimed, tick = _compute_next_run(now_ms, call, new, old, current_run if exists else None, paused=paused)
    if tick is None:
        return [b"now", b"%d" % now_ms]
    if new[b"every_ms"] and not new[b"phase_ms"]:
        new[b"phase_ms"] = b"%d" % (now_ms + int(new[b"every_ms"]) if paused else tick)
    is_unchanged = not retimed and new == old and b"template" in row
    if new[b"source"]:
        row.set(b"declared_at", b"%d" % space.now_ms)
    elif not is_unchanged:
        row.remove(b"declared_at")
    if is_unchanged:
        return [b"kept", format_next_run(tick)]
    for field, value in new.items():
        if value or field == b"template":
            row.set(field, value)
        else:
            row.remove(field)
    if retimed:
        _set_next_run(space, call, tick)
    return [b"created" if not exists else b"retimed" if retimed else b"updated", format_next_run(tick)]


@dataclass(frozen=True, slots=True)
class _CronHint:
    """The first cron tick after `after_ms`, as computed by the client. The server cannot evaluate cron expressions."""

    after_ms: int | None
    next_ms: int | None

    @classmethod
    def of(cls, call: CallArgs) -> "_CronHint":
        after, tick = call.args["after_ms"], call.args["next_ms"]
        return cls(int(after) if after else None, int(tick) if tick else None)

    def tick(self, now_ms: int) -> int | None:
        """Return the first tick after `now_ms`, or None if the client's reference time was too far off."""
        if self.after_ms is None or self.next_ms is None:
            return None
        return self.next_ms if self.after_ms <= now_ms < self.next_ms else None


def _schedule_time(space: Keyspace, call: CallArgs) -> int:
    """Return the time after which the next run is chosen: now, or the last run if the clock has gone back since."""
    last_ms = space.hash(call.keys["record"]).get_int(b"last_at")
    return last_ms if 0 < last_ms - space.now_ms <= MAX_CLOCK_STEP_MS else space.now_ms


def _new_fields(call: CallArgs, old: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the new field values. An unchanged interval keeps its phase unless one is given."""
    new = {field: call.args[field.decode()] for field in DECLARED_FIELDS}
    new[b"priority"] = new[b"priority"] if call.integer("priority") else b""
    if new[b"every_ms"] and not new[b"phase_ms"] and new[b"every_ms"] == old[b"every_ms"]:
        new[b"phase_ms"] = old[b"phase_ms"] if parse_int(old[b"phase_ms"]) is not None else b""
    return new


def _compute_next_run(
    now_ms: int,
    call: CallArgs,
    new: dict[bytes, bytes],
    old: dict[bytes, bytes],
    current_run: float | None,
    *,
    paused: bool,
) -> tuple[bool, float | None]:
    """Return whether the next run changes, and its value (None if the client must recompute it)."""
    retimed = current_run is None or any(new[field] != old[field] for field in TRIGGER_FIELDS)
    if paused:
        return retimed or current_run != inf, inf
    if new[b"every_ms"]:
        period_ms = int(new[b"every_ms"])
        if retimed or current_run is None or current_run - now_ms > period_ms:
            return True, _first_tick(now_ms, period_ms, parse_int(new[b"phase_ms"]))
        return False, current_run
    if not retimed and current_run is not None and current_run <= now_ms:
        return False, current_run
    tick = _CronHint.of(call).tick(now_ms)
    return retimed or current_run != tick, tick


def _first_tick(now_ms: int, period_ms: int, phase_ms: int | None) -> int:
    return now_ms + period_ms if phase_ms is None else next(Every.from_ms(period_ms, phase_ms).runs_after(now_ms))


def _set_next_run(space: Keyspace, call: CallArgs, tick: float) -> None:
    """Store a schedule's next run. If it is now the earliest, wake a parked worker so that it shortens its wait."""
    index = space.zset(call.keys["schedules"])
    index.add(call.args["name"], tick)
    if tick != inf and index.first_members(1) == (call.args["name"],):
        wake = space.list(call.keys["wake"])
        if not len(wake):
            wake.push_head(b"1")


def remove_schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a schedule, even if its record is corrupt. Replies [removed] or [gone]."""
    was_indexed = space.zset(call.keys["schedules"]).remove(call.args["name"])
    had_record = space.delete(call.keys["record"])
    return [b"removed" if was_indexed or had_record else b"gone"]


def pause_schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Pause a schedule by clearing its next run. Replies [paused] or [gone]."""
    row, index = space.hash(call.keys["record"]), space.zset(call.keys["schedules"])
    if not len(row):
        return [b"gone"]
    row.set(b"paused", b"1")
    index.add(call.args["name"], inf)
    return [b"paused"]


def resume_schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Resume a schedule from its next future tick. Replies [resumed, next run], [gone] or [now, server time]."""
    record, index = load_schedule(space, call.keys["record"]), space.zset(call.keys["schedules"])
    space.list(call.keys["wake"])  # Validate before writing.
    if record is None:
        return [b"gone"]
    score = index.score(call.args["name"])
    if b"paused" not in record.row and score is not None and score != inf:
        return [b"resumed", format_next_run(score)]
    now_ms = _schedule_time(space, call)
    if isinstance(record.trigger, Every):
        tick: int | None = next(record.trigger.runs_after(now_ms))
    else:
        tick = _CronHint.of(call).tick(now_ms)
    if tick is None:
        return [b"now", b"%d" % now_ms]
    record.row.remove(b"paused")
    _set_next_run(space, call, tick)
    return [b"resumed", b"%d" % tick]


def list_schedules(space: Keyspace, call: CallArgs) -> Reply:
    """List a page of schedules, or one by name. Replies [schedules, now, more, [[name, score, [field, value…]]…]]."""
    index, records, now = space.zset(call.keys["schedules"]), call.keys["schedules"] + b":", b"%d" % space.now_ms
    if name := call.args["name"]:
        score = index.score(name)
        entry = [name, _score_text(inf if score is None else score), _read_fields(space, records + name)]
        return [b"schedules", now, 0, [entry] if space.exists(records + name) else []]
    remaining = index.pairs()
    if call.args["after_score"]:
        cursor = (float(call.args["after_score"]), call.args["after_name"])
        remaining = tuple(pair for pair in remaining if (pair[1], pair[0]) > cursor)
    page: list[Reply] = []
    template_bytes = 0
    for name, score in remaining[: call.limit("limit")]:
        fields = _read_fields(space, records + name)
        template_bytes += len(fields[fields.index(b"template") + 1]) if b"template" in fields[::2] else 0
        if page and template_bytes > MAX_PAGE_TEMPLATE_BYTES:
            break
        page.append([name, _score_text(score), [*fields]])
    return [b"schedules", now, int(len(page) < len(remaining)), page]


def _read_fields(space: Keyspace, key: bytes) -> list[bytes]:
    row, _ = try_read(lambda: space.hash(key))
    fields = {} if row is None else {field: row.get(field) for field in FIELDS}
    return [part for field, value in fields.items() if value is not None for part in (field, value)]


def _score_text(score: float) -> bytes:
    return b"inf" if score == inf else b"%d" % score


BODIES: Final[Bodies] = {
    "register_schedule": register_schedule,
    "remove_schedule": remove_schedule,
    "pause_schedule": pause_schedule,
    "resume_schedule": resume_schedule,
    "list_schedules": list_schedules,
}
