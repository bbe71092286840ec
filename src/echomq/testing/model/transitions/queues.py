"""Verbs for a queue as a whole: pause, drain, obliterate, repair (protocol 4.18; docs/wire.md)."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.jobs import Job, delete_job, inspect_job, lane_error, make_ready
from echomq.testing.model.lib.lanes import KeyNames, Lane
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.store.base import KeyTypeError
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = ["BODIES"]


_SETS: Final = (b"active", b"pending", b"schedule", b"dead")


def pause(space: Keyspace, call: CallArgs) -> Reply:
    """Pause the queue. Active jobs keep running. Replies 1."""
    space.hash(call.keys["meta"]).set(b"paused", b"1")
    return 1


def drain(space: Keyspace, call: CallArgs) -> Reply:
    """Delete up to `limit` waiting jobs, oldest first, and return how many."""
    names, limit = call.names, call.limit("limit")
    sets = [space.zset(call.keys[name]) for name in ("pending", "schedule") if name in call.keys]
    drained = 0
    for zset in sets:
        for job_id in zset.first_members(limit - drained):
            zset.remove(job_id)
            delete_job(space, names, job_id)
            drained += 1
    return drained


def obliterate(space: Keyspace, call: CallArgs) -> Reply:
    """Delete one batch of the queue's keys. Replies 0 when finished, otherwise the cursor for the next call.

    Replies EMQSTATE if the queue is not paused, or has active jobs and `force` is not set. Every call empties the job
    sets first, so that jobs enqueued in the meantime leave no orphaned rows. `meta` is deleted last to keep the queue
    paused until the end.
    """
    names, meta = call.names, call.keys["meta"]
    if b"paused" not in space.hash(meta):
        return ErrorReply("EMQSTATE not paused")
    if call.args["force"] != b"force" and len(space.zset(names.key(b"active"))):
        return ErrorReply("EMQSTATE active jobs present")
    cursor = _obliterate_batch(space, call)
    if cursor is not None:
        return b"%d" % cursor
    for name in _SETS:
        space.delete(names.key(name))
    space.delete(meta)
    return 0


def _obliterate_batch(space: Keyspace, call: CallArgs) -> int | None:
    """Delete one batch and return the next cursor, or None when finished."""
    names = call.names
    current, budget = call.integer("cursor"), call.limit("budget")
    sets = [names.key(name) for name in _SETS]
    for key in sets:
        budget -= _delete_jobs(space, names, key, budget)
        if budget <= 0:
            return current
    cursor, found = space.scan(names.base, current, budget)
    to_delete = [key for key in found if key not in sets and key != call.keys["meta"]]
    for key in filter(names.is_lane, to_delete):
        budget -= _delete_jobs(space, names, key, budget)
        if budget <= 0:
            return current
    for key in to_delete:
        space.delete(key)
    return cursor or None


def _delete_jobs(space: Keyspace, names: KeyNames, key: bytes, budget: int) -> int:
    """Delete up to `budget` jobs of a set and return how many. A key of the wrong type counts as empty."""
    try:
        ready = space.zset(key)
    except KeyTypeError:
        return 0
    candidates = ready.first_members(budget)
    for job_id in candidates:
        ready.remove(job_id)
        delete_job(space, names, job_id)
    return len(candidates)


def repair(space: Keyspace, call: CallArgs) -> Reply:
    """Scan one batch of rows and restore jobs that are in no set. Replies [repaired, next cursor or 0, [ids]].

    Also corrects the ring and the `lanes` index for the lanes of the scanned jobs.
    """
    script, names = Script(space, call.names), call.names
    cursor, found = space.scan(names.rows, call.integer("cursor"), call.limit("budget"))
    candidates = [key[len(names.rows) :] for key in found if b":" not in key[len(names.rows) :]]
    jobs = [job for job in (inspect_job(script, job_id) for job_id in candidates) if isinstance(job, Job)]
    sets = [script.zset(name) for name in (b"pending", b"active", b"schedule", b"dead")]
    valid = [job for job in jobs if lane_error(job) is None]
    orphans = [job for job in valid if job.state != b"awaiting_children" and not _is_in_a_set(job, sets)]
    for group in dict.fromkeys(job.group for job in valid if job.group is not None):
        _read_membership(script, script.lane(group))
    dead = sets[-1]
    for job in orphans:
        if job.state == b"dead":
            dead.add(job.id, 0)
        else:
            make_ready(job)
    script.flush()
    return [b"repaired", b"%d" % cursor, [job.id for job in orphans]]


def _read_membership(script: Script, lane: Lane) -> None:
    """Read a lane's actual ring and index membership, so that flushing corrects it. Drops duplicate ring entries."""
    ring = script.space.list(script.names.key(b"ring"))
    times = ring.count(lane.group)
    ring.remove_last(lane.group, times - 1)
    lane.on_ring, lane.listed = times > 0, lane.group in script.zset(b"lanes")


def _is_in_a_set(job: Job, sets: list[ZSet]) -> bool:
    return any(job.id in zset for zset in sets) or job.is_ready


BODIES: Final[Bodies] = {
    "pause": pause,
    "drain": drain,
    "obliterate": obliterate,
    "repair": repair,
}
