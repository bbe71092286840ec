"""Transitions that set and read rate limits, default lane limits and timed pauses."""

from math import floor
from typing import Final

from echomq.protocol.call import Reply
from echomq.protocol.limits.calls import MAX_PAUSE_MS
from echomq.testing.model.lib.lanes import Lane
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun
from echomq.testing.model.lib.throttle import EXPIRY_GRACE_MS, MAX_TIME_MS, Throttle, parse_rate
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash

__all__ = ["BODIES"]

MAX_ENDED_PAUSES: Final = 100
"""Maximum number of ended pauses that `pause_for` deletes."""


def set_limits(space: Keyspace, call: CallArgs) -> Reply:
    """Set the queue's rate limit and the defaults for lanes. Replies 1 if `recheck_lanes` is needed, otherwise 0."""
    script, meta = ScriptRun(space, call.names), space.hash(call.keys["meta"])
    defaults, throttled = space.hash(call.names.key(b"gdefaults")), script.zset(b"throttled")
    rate, values = call.args["rate"], {b"rate": call.args["lane_rate"], b"concurrency": call.args["lane_concurrency"]}
    space.hash(call.names.key(b"glimit"))  # Validate before writing.
    wakeups = script.estimate_servable() if _differs(meta, b"rate", rate) and b"paused" not in meta else 0
    if throttled and any(_differs(defaults, field, value) for field, value in values.items()):
        defaults.set(b"recheck", b"")
    _store(meta, b"rate", rate)
    for field, value in values.items():
        _store(defaults, field, value)
    script.mark_lane_limits()
    script.push_wakeups(wakeups=wakeups)
    return int(b"recheck" in defaults)


def _differs(settings: Hash, field: bytes, value: bytes) -> bool:
    return value not in (b"keep", settings.get(field) or b"")


def _store(settings: Hash, field: bytes, value: bytes) -> None:
    if not value:
        settings.remove(field)
    elif value != b"keep":
        settings.set(field, value)


def recheck_lanes(space: Keyspace, call: CallArgs) -> Reply:
    """Apply changed defaults to the next batch of lanes. Replies 1 if there may be more, otherwise 0."""
    script, defaults, limit = (
        ScriptRun(space, call.names),
        space.hash(call.names.key(b"gdefaults")),
        call.limit("limit"),
    )
    after = defaults.get(b"recheck")
    if after is None:
        return 0
    space.hash(call.names.key(b"glimit"))  # Validate before writing.
    groups = script.zset(b"lanes").after(after, limit)
    for group in groups:
        if group in script.zset(b"throttled"):
            script.lane(group)
    _store(defaults, b"recheck", groups[-1] if len(groups) == limit else b"")
    script.flush()
    script.mark_lane_limits()
    return int(len(groups) == limit)


def set_lane_limits(space: Keyspace, call: CallArgs) -> Reply:
    """Set a lane's own limits. Replies 1."""
    script, concurrency = ScriptRun(space, call.names), call.args["concurrency"]
    lane, rates = _require_lane(script, call.args["group"]), space.hash(call.names.key(b"grate"))
    _store(rates, lane.group, call.args["rate"])
    _store(space.hash(call.names.key(b"glimit")), lane.group, concurrency)
    if concurrency != b"keep":
        lane.limit = parse_int(concurrency)
    lane.throttle = script.lane_throttle(lane.group)
    script.flush()
    script.mark_lane_limits()
    return 1


def _require_lane(script: ScriptRun, group: bytes) -> Lane:
    """Load a lane, raising `CorruptDataError` if it cannot be throttled."""
    script.ready_set(group)
    script.zset(b"throttled")
    return script.lane(group)


def pause_for(space: Keyspace, call: CallArgs) -> Reply:
    """Extend or end the timed pause of a lane or the queue. Replies its end in Unix ms, or 0."""
    script, duration_ms, group = ScriptRun(space, call.names), call.integer("duration_ms"), call.args["group"]

    def extend(stored: float | None) -> int:
        current = floor(stored) if stored is not None and 0 < stored < MAX_TIME_MS else 0
        return max(space.now_ms + duration_ms, current) if duration_ms else 0

    if not group:
        meta = space.hash(call.keys["meta"])
        until_ms = extend(meta.get_int_or_none(b"paused_until"))
        resumes = not duration_ms and b"paused_until" in meta and b"paused" not in meta
        wakeups = script.estimate_servable() if resumes else 0
        _store(meta, b"paused_until", b"%d" % until_ms if until_ms else b"")
        script.push_wakeups(wakeups=wakeups)
        return until_ms

    lane, pauses = _require_lane(script, group), script.zset(b"gpauses")
    until_ms = extend(pauses.score(group))
    for name in (*pauses.up_to(space.now_ms, MAX_ENDED_PAUSES), group):
        pauses.remove(name)
    if until_ms:
        pauses.add(group, until_ms)
    if pauses:
        pauses.expire_in(int(min(max(pauses.pairs()[-1][1] - space.now_ms, 0), MAX_PAUSE_MS)) + EXPIRY_GRACE_MS)
    lane.throttle = script.lane_throttle(group)
    script.flush()
    script.mark_lane_limits()
    return until_ms


def get_limits(space: Keyspace, call: CallArgs) -> Reply:
    """Read limits. Replies [limits, now, queue, [lane concurrency, lane rate, throttled, next], [lane…]]."""
    script, meta = ScriptRun(space, call.names), space.hash(call.keys["meta"])
    queue = _describe(meta.get(b"concurrency"), _valid_rate(meta.get(b"rate")), script.queue_throttle())
    throttled = script.throttled
    defaults: list[Reply] = [b"", b"", 0, b""]
    if throttled is not None:
        first = next((floor(score) for _, score in throttled.pairs() if 0 <= score < MAX_TIME_MS), b"")
        rate = _valid_rate(script.setting(b"gdefaults", b"rate"))
        defaults = [script.default_lane_limit or b"", rate, len(throttled), first]
    lanes: list[Reply] = []
    for (group,) in call.more_args:
        own = script.setting(b"grate", group)
        rate = b"" if own is None else _valid_rate(own) or b"unlimited"
        throttle = None if throttled is None else script.lane_throttle(group)
        lanes.append(_describe(script.setting(b"glimit", group), rate, throttle))
    return [b"limits", space.now_ms, queue, defaults, lanes]


def _valid_rate(text: bytes | None) -> bytes:
    return text if text and parse_rate(text) else b""


def _describe(concurrency: bytes | None, rate: bytes, throttle: Throttle | None) -> list[Reply]:
    times = (None, None) if throttle is None else (throttle.paused_until, throttle.refill_at)
    return [max(parse_int(concurrency or b"") or 0, 0) or b"", rate, *(time or b"" for time in times)]


BODIES: Final[Bodies] = {
    "set_limits": set_limits,
    "recheck_lanes": recheck_lanes,
    "set_lane_limits": set_lane_limits,
    "pause_for": pause_for,
    "get_limits": get_limits,
}
