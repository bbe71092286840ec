"""Read-only transitions on jobs and counters."""

from math import isfinite
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.jobs import Job, describe_jobs, ready_since
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, concurrency_limit, try_read
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

_SETS: Final = (("pending", b"pending"), ("active", b"active"), ("schedule", b"scheduled"), ("dead", b"dead"))
"""The sets that `get_state` searches, in order, and the state that each implies."""


def browse(space: Keyspace, call: CallArgs) -> Reply:
    """Return a page of a set, starting strictly after the cursor. Replies [[id, score]…]."""
    pairs = [(score, member) for member, score in space.zset(call.keys["set"]).pairs()]
    newest_first = call.args["newest_first"] == b"1"
    if newest_first:
        pairs.reverse()
    if call.args["after_score"]:
        cursor = (float(call.args["after_score"]), call.args["after_id"])
        pairs = [pair for pair in pairs if (pair < cursor if newest_first else pair > cursor)]
    return [[member, _score_text(score)] for score, member in pairs[: call.limit("limit")]]


def _score_text(score: float) -> bytes:
    """Format a score like the server; 17 digits represent any double exactly."""
    return b"%d" % int(score) if isfinite(score) and score == int(score) else b"%.17g" % score


def get_position(space: Keyspace, call: CallArgs) -> Reply:
    """Return a job's rank and score in a set. Replies [position, ahead, score, lower scores] or [gone]."""
    pairs = space.zset(call.keys["set"]).pairs()
    for ahead, (member, score) in enumerate(pairs):
        if member == call.args["id"]:
            return [b"position", ahead, _score_text(score), sum(other < score for _, other in pairs)]
    return [b"gone"]


def overview(space: Keyspace, call: CallArgs) -> Reply:
    """Return a queue's settings and sizes. Replies [overview, now, paused, concurrency, since, [count…], startable]."""
    names, now_ms = call.names, space.now_ms

    def members(name: bytes) -> tuple[tuple[bytes, float], ...]:
        return try_read(lambda: space.zset(names.key(name)).pairs())[0] or ()

    def due(name: bytes) -> list[float]:
        return [score for _, score in members(name) if score <= now_ms]

    def total(name: bytes) -> int:
        return try_read(lambda: space.hash(names.key(b"metrics:" + name)).get_int(b"count"))[0] or 0

    times = [int(score) for score in due(b"active") + due(b"schedule") if score >= 1]
    if (since := ready_since(space, names, members(b"pending"), 100)) is not None:
        times.append(since)
    paused, _ = try_read(lambda: b"paused" in space.hash(names.key(b"meta")))
    sizes = [
        len(members(b"pending")),
        len(members(b"active")),
        len(due(b"active")),
        len(members(b"schedule")),
        len(due(b"schedule")),
        len(members(b"dead")),
        total(b"completed"),
        total(b"failed"),
        len(members(b"lanes")),
        len(due(b"schedules") + due(b"repeat")),
    ]
    limit = concurrency_limit(space, names)
    throttle = ScriptRun(space, names).queue_throttle()
    startable = b"" if throttle is None else throttle.startable
    return [b"overview", now_ms, int(bool(paused)), limit or b"", min(times, default=b""), sizes, startable]


def counts(space: Keyspace, call: CallArgs) -> Reply:
    """Return the sizes of the requested sets, followed by the requested metric counters."""
    names = call.names
    sizes = [len(space.zset(key)) for key in call.more_keys]
    return sizes + [space.hash(names.key(b"metrics:" + name)).get_int(b"count") for (name,) in call.more_args]


def get_job(space: Keyspace, call: CallArgs) -> Reply:
    """Return a job's row as a flat list of fields and values."""
    return [text for pair in space.hash(call.keys["job"]).pairs() for text in pair]


def get_state(space: Keyspace, call: CallArgs) -> Reply:
    """Return a job's state from the set or lane that contains it, falling back to its row."""
    job_id = call.args["id"]
    for name, state in _SETS:
        if job_id in space.zset(call.keys[name]):
            return state
    row = space.hash(call.keys["job"])
    group, row_state = row.get(b"group"), row.get(b"state")
    if row_state is None:
        return b"absent"
    if group is not None and job_id in space.zset(call.names.lane(group)):
        return b"pending"
    return row_state if row_state == b"awaiting_children" else b"unknown"


def get_summaries(space: Keyspace, call: CallArgs) -> Reply:
    """Return a size-limited summary of each job, for listings."""
    error_bytes, payload_bytes = call.integer("error_bytes"), call.integer("payload_bytes")

    def describe(job: Job) -> tuple[Reply, int]:
        row = job.row
        died_at, error = row.get(b"died_at"), row.get(b"last_error")
        payload = row.get(b"payload") if payload_bytes else None
        summary: Reply = [
            b"0" if parse_int(job.token) is None else job.token,
            job.group,
            None if died_at is None or parse_int(died_at) is None else died_at,
            None if error is None else error[:error_bytes],
            None if payload is None or len(payload) > payload_bytes else payload,
        ]
        return summary, len(error or b"") + len(payload or b"")

    return describe_jobs(space, call, describe)


def logs(space: Keyspace, call: CallArgs) -> Reply:
    """Return a range of a job's log. Replies [logs, total, [lines]] or [gone]."""
    row, lines = space.hash(call.keys["job"]), space.list(call.keys["logs"])
    if b"attempts" not in row:
        return [b"gone"]
    return [b"logs", len(lines), list(lines.slice(call.integer("start"), call.limit("count")))]


def metrics(space: Keyspace, call: CallArgs) -> Reply:
    """Return a metric's counter and the length of its time series."""
    return [space.hash(call.keys["metrics"]).get_int(b"count"), len(space.list(call.keys["data"]))]


BODIES: Final[Bodies] = {
    "browse": browse,
    "counts": counts,
    "get_job": get_job,
    "get_position": get_position,
    "get_state": get_state,
    "get_summaries": get_summaries,
    "logs": logs,
    "metrics": metrics,
    "overview": overview,
}
