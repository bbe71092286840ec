"""Schedules: declared, paused, resumed, removed, told (docs/wire.md, Schedules). Firing them is in `firing`."""

from dataclasses import dataclass
from math import inf
from typing import Final

from echomq.protocol.call import Reply
from echomq.protocol.timing import Every
from echomq.testing.model.lib.schedules import DECLARED, FIELDS, TIMING, format_next_run, load_schedule
from echomq.testing.model.lib.script import Bodies, CallArgs, try_read
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

TEMPLATE_BYTES_MAX: Final = 1 << 20
"""How many bytes of templates one page tells."""


# --- declaring ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Instants:
    """What the caller knows of the ticks of a cron text: the first one after an instant that it took for now."""

    after_ms: int | None
    next_ms: int | None

    @classmethod
    def of(cls, given: CallArgs) -> "_Instants":
        after, tick = given.args["after_ms"], given.args["next_ms"]
        return cls(int(after) if after else None, int(tick) if tick else None)

    def tick(self, now_ms: int) -> int | None:
        """Return the first tick after now, None when the caller does not know it."""
        if self.after_ms is None or self.next_ms is None:
            return None
        return self.next_ms if self.after_ms <= now_ms < self.next_ms else None


def register_schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Make a schedule what is declared: [created, kept, updated or retimed, next], or [now, now]."""
    name, row = given.args["name"], space.hash(given.keys["record"])
    places = space.zset(given.keys["schedules"])
    space.list(given.keys["wake"])
    was = {field: row.get(field) or b"" for field in DECLARED}
    is_there, stands, paused = (
        any(field in row for field in (*DECLARED, b"paused")),
        places.score(name),
        b"paused" in row,
    )
    new = _declared(given, was)
    anew, tick = _next(space.now_ms, given, new, was, stands if is_there else None, paused=paused)
    if tick is None:
        return [b"now", b"%d" % space.now_ms]
    if new[b"every_ms"] and not new[b"phase_ms"]:
        new[b"phase_ms"] = b"%d" % (space.now_ms + int(new[b"every_ms"]) if paused else tick)
    is_kept = not anew and new == was and b"template" in row
    if new[b"source"]:
        row.set(b"declared_at", b"%d" % space.now_ms)
    elif not is_kept:
        row.remove(b"declared_at")
    if is_kept:
        return [b"kept", format_next_run(tick)]
    for field, value in new.items():
        if value or field == b"template":
            row.set(field, value)
        else:
            row.remove(field)
    if anew:
        _place(space, given, tick)
    return [b"created" if not is_there else b"retimed" if anew else b"updated", format_next_run(tick)]


def _declared(given: CallArgs, was: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the fields as they are to be. Without a phase, a period that is the same keeps the one it has."""
    new = {field: given.args[field.decode()] for field in DECLARED}
    if new[b"every_ms"] and not new[b"phase_ms"] and new[b"every_ms"] == was[b"every_ms"]:
        new[b"phase_ms"] = was[b"phase_ms"] if parse_int(was[b"phase_ms"]) is not None else b""
    return new


def _next(
    now_ms: int,
    given: CallArgs,
    new: dict[bytes, bytes],
    was: dict[bytes, bytes],
    stands: float | None,
    *,
    paused: bool,
) -> tuple[bool, float | None]:
    """Return whether the next run is computed anew, and what it is; None when the caller has to tell it."""
    anew = stands is None or any(new[field] != was[field] for field in TIMING)
    if paused:
        return anew or stands != inf, inf
    if new[b"every_ms"]:
        period_ms = int(new[b"every_ms"])
        if anew or stands is None or stands - now_ms > period_ms:
            return True, _first_tick(now_ms, period_ms, parse_int(new[b"phase_ms"]))
        return False, stands
    if not anew and stands is not None and stands <= now_ms:
        return False, stands
    tick = _Instants.of(given).tick(now_ms)
    return anew or stands != tick, tick


def _first_tick(now_ms: int, period_ms: int, phase_ms: int | None) -> int:
    return now_ms + period_ms if phase_ms is None else next(Every(period_ms, phase_ms).runs_after(now_ms))


def _place(space: Keyspace, given: CallArgs, tick: float) -> None:
    """Give a schedule its next run; one that is the first now leaves a wake-up, so that somebody watches for it."""
    places = space.zset(given.keys["schedules"])
    places.add(given.args["name"], tick)
    if tick != inf and places.heads(1) == (given.args["name"],):
        wake = space.list(given.keys["wake"])
        if not len(wake):
            wake.push_head(b"1")


def remove_schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Delete a schedule, whatever its record holds: [removed] or [gone]."""
    stood = space.zset(given.keys["schedules"]).remove(given.args["name"])
    was_there = space.delete(given.keys["record"])
    return [b"removed" if stood or was_there else b"gone"]


def pause_schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Take the next run away until it is resumed: [paused] or [gone]."""
    row, places = space.hash(given.keys["record"]), space.zset(given.keys["schedules"])
    if not len(row):
        return [b"gone"]
    row.set(b"paused", b"1")
    places.add(given.args["name"], inf)
    return [b"paused"]


def resume_schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Go on with the first tick after now: [resumed, next], [gone] or [now, now]."""
    record, places = load_schedule(space, given.keys["record"]), space.zset(given.keys["schedules"])
    space.list(given.keys["wake"])
    if record is None:
        return [b"gone"]
    score = places.score(given.args["name"])
    if b"paused" not in record.row and score is not None and score != inf:
        return [b"resumed", format_next_run(score)]
    if isinstance(record.timing, Every):
        tick: int | None = next(record.timing.runs_after(space.now_ms))
    else:
        tick = _Instants.of(given).tick(space.now_ms)
    if tick is None:
        return [b"now", b"%d" % space.now_ms]
    record.row.remove(b"paused")
    _place(space, given, tick)
    return [b"resumed", b"%d" % tick]


# --- reading --------------------------------------------------------------------------------------------------------


def list_schedules(space: Keyspace, given: CallArgs) -> Reply:
    """Tell a page of the schedules, or one: [schedules, now, more, [[name, score, [field, value…]]…]]."""
    places, records, now = space.zset(given.keys["schedules"]), given.keys["schedules"] + b":", b"%d" % space.now_ms
    if name := given.args["name"]:
        score = places.score(name)
        told = [name, _score_text(inf if score is None else score), _told(space, records + name)]
        return [b"schedules", now, 0, [told] if space.exists(records + name) else []]
    left = places.pairs()
    if given.args["after_score"]:
        place = (float(given.args["after_score"]), given.args["after_name"])
        left = tuple(pair for pair in left if (pair[1], pair[0]) > place)
    page: list[Reply] = []
    told_bytes = 0
    for name, score in left[: given.limit("limit")]:
        fields = _told(space, records + name)
        told_bytes += len(fields[fields.index(b"template") + 1]) if b"template" in fields[::2] else 0
        if page and told_bytes > TEMPLATE_BYTES_MAX:
            break
        page.append([name, _score_text(score), [*fields]])
    return [b"schedules", now, int(len(page) < len(left)), page]


def _told(space: Keyspace, key: bytes) -> list[bytes]:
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
