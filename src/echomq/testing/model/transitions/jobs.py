"""Administrative transitions on jobs: cancel, remove, reprocess, reschedule and update."""

from collections.abc import Sequence
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.jobs.calls import MAX_REASON_BYTES
from echomq.testing.model.lib.flows import LocalParent, load_parent
from echomq.testing.model.lib.jobs import (
    DEFAULT_BATCH_SIZE,
    Job,
    NoJob,
    abandon_workflow,
    check_write_access,
    child_lost,
    delete_job,
    due_at,
    has_corrupt_row,
    ids_with_status,
    inspect_job,
    lane_error,
    load_job,
    make_ready,
    next_cursor,
    request_cancellation,
    requeue_dead,
)
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, try_read
from echomq.testing.model.lib.unique import release_key
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = ["BODIES"]


def cancel(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a waiting job, or request cancellation of an active one.

    Replies [cancelled], [asked], [dead], [gone] or [locked].
    """
    reason = call.args["reason"]
    if len(reason) > MAX_REASON_BYTES:
        return ErrorReply(f"ERR the reason has {len(reason)} bytes and the limit is {MAX_REASON_BYTES}")
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return [b"gone"]
    active = space.zset(call.keys["active"])
    if job.id in active:
        request_cancellation(job, reason)
        return [b"asked"]
    if job.id in space.zset(call.keys["dead"]):
        return [b"dead"]
    if _is_locked(script, job.id, active):
        return [b"locked"]
    sets = [space.zset(call.keys[name]) for name in ("schedule", "pending")]
    ready_set, parent = script.ready_set(job.group), load_parent(job)
    for zset in sets:
        zset.remove(job.id)
    ready_set.discard(job.id)
    if parent is not None and not (isinstance(parent, LocalParent) and parent.parent.id == job.id):
        parent.died(job, b"cancelled: " + reason, now_ms=space.now_ms)
    watchers = Watchers(job)
    release_key(space, call.names, job.id)
    abandon_workflow(space, call.names, job.id)
    delete_job(space, call.names, job.id)
    watchers.notify_removed()
    script.flush()
    return [b"cancelled"]


def _is_locked(script: ScriptRun, job_id: bytes, active: ZSet) -> bool:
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


def remove(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a job in any state. Replies 1, -1 if it is gone, or EMQLOCK if another client has locked it.

    A stored result or a partial row counts as the job and is deleted too. A ghost is dropped from the sets. If the
    job's lane is corrupt, its valid parts are still updated.
    """
    job_id, names, script = call.args["id"], call.names, ScriptRun(space, call.names)
    sets = {name: space.zset(call.keys[name]) for name in ("pending", "active", "schedule", "dead")}
    dedup_key = space.string(call.keys["dedup"]) if call.args["did"] else None
    if _is_locked(script, job_id, sets["active"]):
        return ErrorReply("EMQLOCK the job is held by a worker")
    try_read(lambda: script.track_freed_slots(sets["active"]))
    if not space.exists(names.row(job_id)) and not space.exists(names.subkey(job_id, b"result")):
        for zset in sets.values():
            zset.remove(job_id)
        script.flush()
        return -1
    leased = sets["active"].remove(job_id)
    group = None if has_corrupt_row(script, job_id) else space.hash(names.row(job_id)).get(b"group")
    if group is not None:
        lane = script.lane(group)
        lane.discard(job_id)
        lane.adjust_in_flight(-1 if leased else 0)
    for zset in sets.values():
        zset.remove(job_id)
    script.flush()
    if dedup_key is not None and dedup_key.get() == job_id:
        dedup_key.delete()
    job = inspect_job(script, job_id)
    watchers = Watchers(job) if isinstance(job, Job) else None
    child_lost(space, names, job_id, b"removed")
    release_key(space, names, job_id)
    abandon_workflow(space, names, job_id)
    delete_job(space, names, job_id)
    space.delete(names.subkey(job_id, b"result"))
    if watchers is not None:
        watchers.notify_removed()
    return 1


def reprocess(space: Keyspace, call: CallArgs) -> Reply:
    """Return a dead job to its ready set. Replies 1, -1 if it is gone, or EMQSTATE."""
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return -1
    dead = space.zset(call.keys["dead"])
    if job.id not in dead:
        return ErrorReply("EMQSTATE the job is not dead")
    job.validate_requeue()
    job.row.require_int(b"attempts")
    requeue_dead(dead, job, space.now_ms, reset_attempts=call.args["fresh"] == b"1")
    script.flush()
    return 1


def reprocess_many(space: Keyspace, call: CallArgs) -> Reply:
    """Requeue a batch of dead jobs, except corrupt and excluded ones. Replies [reprocessed, count, cursor]."""
    script, dead = ScriptRun(space, call.names), space.zset(call.keys["dead"])
    limit = call.limit("limit", default=DEFAULT_BATCH_SIZE)
    scanned = dead.after(call.args["after"], limit)
    excluded = call.args["spared"].split()
    script.ready_set(None)  # Validate before writing.
    found = [inspect_job(script, job_id) for job_id in scanned]
    valid = [
        entry for entry in found if isinstance(entry, Job) and _is_valid(entry) and not _is_excluded(entry, excluded)
    ]
    for job_id in ids_with_status(NoJob.GHOST, scanned, found):
        dead.remove(job_id)
    for job in valid:
        requeue_dead(dead, job, space.now_ms, reset_attempts=call.args["fresh"] == b"1")
    script.flush()
    return [b"reprocessed", len(valid), next_cursor(scanned, limit)]


def _is_valid(job: Job) -> bool:
    return parse_int(job.token) is not None and lane_error(job) is None


def _is_excluded(job: Job, prefixes: Sequence[bytes]) -> bool:
    return (job.row.get(b"last_error") or b"").partition(b":")[0] in prefixes


def reschedule(space: Keyspace, call: CallArgs) -> Reply:
    """Change a scheduled job's due time. Replies [scheduled, due ms], [gone] or [not_scheduled]."""
    if b"attempts" not in space.hash(call.keys["job"]):
        return [b"gone"]
    job_id, waiting = call.args["id"], space.zset(call.keys["schedule"])
    if job_id not in waiting:
        return [b"not_scheduled"]
    due, script = due_at(space, call), ScriptRun(space, call.names)
    if "wake" in call.keys:
        space.list(call.keys["wake"])  # Validate before writing.
    waiting.add(job_id, due)
    if "wake" in call.keys and waiting.first_members(1) == (job_id,):
        script.push_wakeups(wakeups=1)
    return [b"scheduled", b"%d" % due]


def promote_now(space: Keyspace, call: CallArgs) -> Reply:
    """Make a scheduled job ready immediately. Replies [promoted], [gone] or [not_scheduled]."""
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return [b"gone"]
    waiting = space.zset(call.keys["schedule"])
    if job.id not in waiting:
        return [b"not_scheduled"]
    job.validate_requeue()
    make_ready(job)
    job.row.set(b"ready_at", space.now_ms)
    waiting.remove(job.id)
    script.flush()
    return [b"promoted"]


def update_data(space: Keyspace, call: CallArgs) -> Reply:
    """Replace a job's payload. Replies 1, -1 if the job is gone, or EMQSTALE."""
    row = space.hash(call.keys["job"])
    rejection = check_write_access(row, call)
    if rejection is not None:
        return rejection
    row.set(b"payload", call.args["payload"])
    return 1


BODIES: Final[Bodies] = {
    "cancel": cancel,
    "remove": remove,
    "reprocess": reprocess,
    "reprocess_many": reprocess_many,
    "reschedule": reschedule,
    "promote_now": promote_now,
    "update_data": update_data,
}
