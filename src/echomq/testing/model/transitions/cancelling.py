"""Taking a job back, and who may not: cancel, and the lock plane of another speaker (docs/wire.md; protocol 4.19)."""

import json
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.transitions.jobs import MAX_REASON_BYTES
from echomq.testing.model.lib.flows import LocalParent, load_parent
from echomq.testing.model.lib.jobs import Job, delete_job, has_corrupt_row, load_job
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet
from echomq.testing.model.transitions.data import as_text

__all__ = ["BODIES", "is_locked"]


def cancel(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a waiting job, or request cancellation of an active one.

    Replies [cancelled], [asked], [dead], [gone] or [locked].
    """
    reason = call.args["reason"]
    if len(reason) > MAX_REASON_BYTES:
        return ErrorReply(f"ERR the reason has {len(reason)} bytes and the limit is {MAX_REASON_BYTES}")
    script = Script(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return [b"gone"]
    active = space.zset(call.keys["active"])
    if job.id in active:
        _request_cancellation(job, reason)
        return [b"asked"]
    if job.id in space.zset(call.keys["dead"]):
        return [b"dead"]
    if is_locked(script, job.id, active):
        return [b"locked"]
    sets = [space.zset(call.keys[name]) for name in ("schedule", "pending")]
    ready_set, parent = script.ready_set(job.group), load_parent(job)
    for zset in sets:
        zset.remove(job.id)
    ready_set.discard(job.id)
    if parent is not None and not (isinstance(parent, LocalParent) and parent.parent.id == job.id):
        parent.died(job, b"cancelled: " + reason, now_ms=space.now_ms)
    watchers = Watchers(job)
    delete_job(space, call.names, job.id)
    watchers.notify_removed()
    script.flush()
    return [b"cancelled"]


def _request_cancellation(job: Job, reason: bytes) -> None:
    job.row.set(b"cancel", reason)
    event = {"event": "cancel", "job": as_text(job.id), "reason": as_text(reason)}
    message = json.dumps(event, ensure_ascii=False, separators=(",", ":"))
    job.space.publish(job.names.key(b"cancels"), message.encode())


def is_locked(script: Script, job_id: bytes, active: ZSet) -> bool:
    """Return whether another client implementation has locked the job.

    The `:lock` key always has a TTL. The `lock` field has none if the server lacks field TTLs or the client crashed
    before setting it. Such a field counts only while the lease is valid; otherwise a crashed worker's job could never
    be removed.
    """
    space, names = script.space, script.names
    if not space.exists(names.row(job_id)):
        return False
    if space.exists(names.subkey(job_id, b"lock")):
        return True
    if has_corrupt_row(script, job_id):
        return False
    row = space.hash(names.row(job_id))
    if b"lock" not in row:
        return False
    deadline = active.score(job_id)
    return row.field_expires(b"lock") or (deadline is not None and deadline > space.now_ms)


BODIES: Final[Bodies] = {"cancel": cancel}
