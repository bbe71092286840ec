"""What one attempt leaves to the next: its checkpoint, and whether somebody wants the job to end (docs/wire.md)."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.validation import MAX_CHECKPOINT_BYTES
from echomq.testing.model.lib.jobs import Job, describe_jobs, load_job
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def save_checkpoint(space: Keyspace, given: CallArgs) -> Reply:
    """Keep how far the attempt has come: [saved], [stale] or [gone]. Who holds the job is told as for complete."""
    checkpoint = given.args["checkpoint"]
    if len(checkpoint) > MAX_CHECKPOINT_BYTES:
        return ErrorReply(f"ERR the checkpoint has {len(checkpoint)} bytes and the limit is {MAX_CHECKPOINT_BYTES}")
    job = load_job(Script(space, given.names), given.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(given.args["token"]):
        return [b"stale"]
    ready = given.names.key(b"pending") if job.group is None else given.names.lane(job.group)
    if job.id not in space.zset(given.keys["active"]) and job.id not in space.zset(ready):
        return [b"stale"]
    job.row.set(b"checkpoint", checkpoint)
    return [b"saved"]


def mark_started(space: Keyspace, given: CallArgs) -> Reply:
    """Let the last attempt of a job count: [begun], [stale] or [gone]."""
    job = load_job(Script(space, given.names), given.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(given.args["token"]) or job.id not in space.zset(given.keys["active"]):
        return [b"stale"]
    job.row.remove(b"lapsed")
    return [b"begun"]


def get_attempt_info(space: Keyspace, given: CallArgs) -> Reply:
    """Return of each of the first ids what its attempts left."""
    return describe_jobs(space, given, lambda job: (_left_by_others(job), len(job.row.get(b"checkpoint") or b"")))


def _left_by_others(job: Job) -> Reply:
    unspent, lapsed, unbegun = (b"%d" % job.row.get_int(field) for field in (b"unspent", b"lapsed", b"unbegun"))
    return [unspent, job.row.get(b"checkpoint"), job.row.get(b"cancel"), _put_off(job), lapsed, unbegun]


def _put_off(job: Job) -> bytes:
    """Return how often in a row its task was not known, up to the last attempt; 0 when others had it since."""
    times, _, token = (job.row.get(b"unknown") or b"").partition(b" ")
    last = parse_int(token)
    goes_on = last is not None and parse_int(times) is not None and parse_int(job.token) == last + 1
    return times if goes_on and times.isdigit() and token.isdigit() else b"0"


BODIES: Final[Bodies] = {
    "save_checkpoint": save_checkpoint,
    "mark_started": mark_started,
    "get_attempt_info": get_attempt_info,
}
