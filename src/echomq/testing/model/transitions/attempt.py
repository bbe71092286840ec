"""Transitions used while a job runs: lease renewal, checkpoints, progress and logs."""

import json
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.validation import MAX_CHECKPOINT_BYTES, MAX_PROGRESS_BYTES
from echomq.testing.model.lib.jobs import (
    STALE,
    Job,
    NoJob,
    as_text,
    check_write_access,
    describe_jobs,
    inspect_job,
    load_job,
)
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

MAX_PUBLISHED_LINE_BYTES: Final = 4096
"""Longer log lines are stored, but left out of the published event."""


def extend(space: Keyspace, call: CallArgs) -> Reply:
    """Extend an active job's lease. Replies 1, -1 if it is gone, or EMQSTALE, also if it was already reaped."""
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return -1
    if not job.has_token(call.args["token"]) or job.id not in (active := space.zset(call.keys["active"])):
        return ErrorReply(STALE)
    active.add(job.id, space.now_ms + call.integer("lease_ms"))
    return 1


def extend_many(space: Keyspace, call: CallArgs) -> Reply:
    """Extend several leases to a common deadline, and return the ids that could not be extended."""
    script, active = ScriptRun(space, call.names), space.zset(call.keys["active"])
    until = space.now_ms + call.integer("lease_ms")
    found = {job_id: inspect_job(script, job_id) for job_id, _ in call.more_args}
    not_extended = []
    for job_id, token in call.more_args:
        job = found[job_id]
        if isinstance(job, NoJob) or not job.has_token(token) or job_id not in active:
            not_extended.append(job_id)
        else:
            active.add(job_id, until)
    return not_extended


def mark_started(space: Keyspace, call: CallArgs) -> Reply:
    """Mark an attempt as started, so that it counts. Replies [begun], [stale] or [gone]."""
    job = load_job(ScriptRun(space, call.names), call.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(call.args["token"]) or job.id not in space.zset(call.keys["active"]):
        return [b"stale"]
    job.row.remove(b"lapsed")
    job.row.remove(b"prefetched")
    return [b"begun"]


def get_attempt_info(space: Keyspace, call: CallArgs) -> Reply:
    """Return the checkpoint, cancellation request and attempt counters of each job."""
    return describe_jobs(space, call, lambda job: (_attempt_info(job), _attempt_info_bytes(job)))


def _attempt_info_bytes(job: Job) -> int:
    return sum(len(job.row.get(field) or b"") for field in (b"checkpoint", b"failures"))


def _attempt_info(job: Job) -> Reply:
    uncounted, expired_attempt, not_started, crashes = (
        b"%d" % job.row.get_int(field) for field in (b"unspent", b"lapsed", b"unbegun", b"crashes")
    )
    limit = b"%d" % job.row.get_int(b"max_attempts") if b"max_attempts" in job.row else None
    awaited = job.row.get(b"awaited")
    return [
        uncounted,
        job.row.get(b"checkpoint"),
        job.row.get(b"cancel"),
        _unknown_task_deferrals(job),
        expired_attempt,
        not_started,
        crashes,
        job.row.get(b"failures"),
        *([limit, awaited] if awaited is not None else [] if limit is None else [limit]),
    ]


def _unknown_task_deferrals(job: Job) -> bytes:
    """Return how many consecutive attempts, ending with the previous one, deferred the job as an unknown task."""
    times, _, token = (job.row.get(b"unknown") or b"").partition(b" ")
    last = parse_int(token)
    is_consecutive = last is not None and parse_int(times) is not None and parse_int(job.token) == last + 1
    return times if is_consecutive and times.isdigit() and token.isdigit() else b"0"


def save_checkpoint(space: Keyspace, call: CallArgs) -> Reply:
    """Store a checkpoint for later attempts. Fenced like `complete`. Replies [saved], [stale] or [gone]."""
    checkpoint = call.args["checkpoint"]
    if len(checkpoint) > MAX_CHECKPOINT_BYTES:
        return ErrorReply(f"ERR the checkpoint has {len(checkpoint)} bytes and the limit is {MAX_CHECKPOINT_BYTES}")
    job = load_job(ScriptRun(space, call.names), call.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(call.args["token"]):
        return [b"stale"]
    ready = call.names.key(b"pending") if job.group is None else call.names.lane(job.group)
    if job.id not in space.zset(call.keys["active"]) and job.id not in space.zset(ready):
        return [b"stale"]
    job.row.set(b"checkpoint", checkpoint)
    return [b"saved"]


def update_progress(space: Keyspace, call: CallArgs) -> Reply:
    """Store and publish a job's progress. Replies 1, -1 if the job is gone, or EMQSTALE."""
    job, progress = call.args["id"], call.args["progress"]
    if len(progress) > MAX_PROGRESS_BYTES:
        return ErrorReply(f"ERR the progress has {len(progress)} bytes and the limit is {MAX_PROGRESS_BYTES}")
    row = space.hash(call.keys["job"])
    rejection = check_write_access(row, call)
    if rejection is not None:
        return rejection
    row.set(b"progress", progress)
    _publish(space, call, {"event": "progress", "job": as_text(job), "progress": as_text(progress)})
    return 1


def _publish(space: Keyspace, call: CallArgs, event: dict[str, str]) -> None:
    message = json.dumps(event, ensure_ascii=False, separators=(",", ":"))
    space.publish(call.names.key(b"events"), message.encode())


def add_log(space: Keyspace, call: CallArgs) -> Reply:
    """Append and publish a log line, keeping the last `keep`. Replies the line count, -1 if gone, or EMQSTALE."""
    row, lines = space.hash(call.keys["job"]), space.list(call.keys["logs"])
    rejection = check_write_access(row, call)
    if rejection is not None:
        return rejection
    line = call.args["line"]
    length = lines.push(line)
    if call.args["keep"]:
        keep = call.integer("keep")
        lines.keep_last(keep)
        length = min(keep, length)
    job = call.keys["job"].removeprefix(call.names.row(b""))
    extra = {"line": as_text(line)} if len(line) <= MAX_PUBLISHED_LINE_BYTES else {}
    _publish(space, call, {"event": "log", "job": as_text(job), **extra})
    return length


BODIES: Final[Bodies] = {
    "extend": extend,
    "extend_many": extend_many,
    "mark_started": mark_started,
    "get_attempt_info": get_attempt_info,
    "save_checkpoint": save_checkpoint,
    "update_progress": update_progress,
    "add_log": add_log,
}
