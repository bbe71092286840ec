"""What one attempt leaves to the next: its checkpoint, and whether somebody wants the job to end (docs/wire.md)."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.validation import MAX_CHECKPOINT_BYTES
from echomq.testing.model.lib.jobs import Job, describe_jobs, load_job
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def save_checkpoint(space: Keyspace, call: CallArgs) -> Reply:
    """Store a checkpoint for later attempts. Fenced like `complete`. Replies [saved], [stale] or [gone]."""
    checkpoint = call.args["checkpoint"]
    if len(checkpoint) > MAX_CHECKPOINT_BYTES:
        return ErrorReply(f"ERR the checkpoint has {len(checkpoint)} bytes and the limit is {MAX_CHECKPOINT_BYTES}")
    job = load_job(Script(space, call.names), call.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(call.args["token"]):
        return [b"stale"]
    ready = call.names.key(b"pending") if job.group is None else call.names.lane(job.group)
    if job.id not in space.zset(call.keys["active"]) and job.id not in space.zset(ready):
        return [b"stale"]
    job.row.set(b"checkpoint", checkpoint)
    return [b"saved"]


def mark_started(space: Keyspace, call: CallArgs) -> Reply:
    """Mark a job's final attempt as started, so that it counts. Replies [begun], [stale] or [gone]."""
    job = load_job(Script(space, call.names), call.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(call.args["token"]) or job.id not in space.zset(call.keys["active"]):
        return [b"stale"]
    job.row.remove(b"lapsed")
    return [b"begun"]


def get_attempt_info(space: Keyspace, call: CallArgs) -> Reply:
    """Return the checkpoint, cancellation request and attempt counters of each job."""
    return describe_jobs(space, call, lambda job: (_attempt_info(job), len(job.row.get(b"checkpoint") or b"")))


def _attempt_info(job: Job) -> Reply:
    uncounted, expired_attempt, not_started = (
        b"%d" % job.row.get_int(field) for field in (b"unspent", b"lapsed", b"unbegun")
    )
    return [
        uncounted,
        job.row.get(b"checkpoint"),
        job.row.get(b"cancel"),
        _unknown_task_deferrals(job),
        expired_attempt,
        not_started,
    ]


def _unknown_task_deferrals(job: Job) -> bytes:
    """Return how many consecutive attempts, ending with the previous one, deferred the job as an unknown task."""
    times, _, token = (job.row.get(b"unknown") or b"").partition(b" ")
    last = parse_int(token)
    is_consecutive = last is not None and parse_int(times) is not None and parse_int(job.token) == last + 1
    return times if is_consecutive and times.isdigit() and token.isdigit() else b"0"


BODIES: Final[Bodies] = {
    "save_checkpoint": save_checkpoint,
    "mark_started": mark_started,
    "get_attempt_info": get_attempt_info,
}
