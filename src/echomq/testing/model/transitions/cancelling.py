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


def cancel(space: Keyspace, given: CallArgs) -> Reply:
    """Delete a job that waits, ask the holder of one that runs: [cancelled], [asked], [dead], [gone] or [locked]."""
    reason = given.args["reason"]
    if len(reason) > MAX_REASON_BYTES:
        return ErrorReply(f"ERR the reason has {len(reason)} bytes and the limit is {MAX_REASON_BYTES}")
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return [b"gone"]
    active = space.zset(given.keys["active"])
    if job.id in active:
        _ask(job, reason)
        return [b"asked"]
    if job.id in space.zset(given.keys["dead"]):
        return [b"dead"]
    if is_locked(script, job.id, active):
        return [b"locked"]
    sets = [space.zset(given.keys[name]) for name in ("schedule", "pending")]
    place, parent = script.ready_set(job.group), load_parent(job)
    for zset in sets:
        zset.remove(job.id)
    place.take_out(job.id)
    if parent is not None and not (isinstance(parent, LocalParent) and parent.parent.id == job.id):
        parent.died(job, b"cancelled: " + reason, now_ms=space.now_ms)
    watchers = Watchers(job)
    delete_job(space, given.names, job.id)
    watchers.told_of_removal()
    script.flush()
    return [b"cancelled"]


def _ask(job: Job, reason: bytes) -> None:
    job.row.set(b"cancel", reason)
    event = {"event": "cancel", "job": as_text(job.id), "reason": as_text(reason)}
    message = json.dumps(event, ensure_ascii=False, separators=(",", ":"))
    job.space.publish(job.names.key(b"cancels"), message.encode())


def is_locked(script: Script, job_id: bytes, active: ZSet) -> bool:
    """Whether the lock plane of another speaker holds the job.

    The string `:lock` always has a TTL. The field `lock` has none on servers without field TTLs, or after a crash
    between the two commands; without one it counts only while the lease runs, or the job of a dead worker could never
    be removed (W36).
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
    lease_ends = active.score(job_id)
    return row.field_expires(b"lock") or (lease_ends is not None and lease_ends > space.now_ms)


BODIES: Final[Bodies] = {"cancel": cancel}
