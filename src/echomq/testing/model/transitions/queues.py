"""Administrative transitions on an entire queue."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.jobs import child_lost, delete_job
from echomq.testing.model.lib.lanes import KeyNames
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, concurrency_limit
from echomq.testing.model.lib.unique import release_key
from echomq.testing.model.store.base import KeyTypeError
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

_SETS: Final = (b"active", b"pending", b"schedule", b"dead")
_SIGNS_OF_USE: Final = (
    *_SETS,
    b"meta",
    b"ring",
    b"lanes",
    b"paused",
    b"glimit",
    b"gweight",
    b"gdefaults",
    b"grate",
    b"backlog",
    b"schedules",
    b"metrics:completed",
)


def pause(space: Keyspace, call: CallArgs) -> Reply:
    """Pause the queue. Active jobs keep running. Replies 1."""
    space.hash(call.keys["meta"]).set(b"paused", b"1")
    return 1


def resume(space: Keyspace, call: CallArgs) -> Reply:
    """Resume a paused queue. With the `base` key, also wake workers for the jobs that can run. Replies 1."""
    meta = space.hash(call.keys["meta"])
    if "base" not in call.keys:
        meta.remove(b"paused")
    elif b"paused" in meta:
        script = ScriptRun(space, call.names)
        servable = script.estimate_servable(concurrency_limit(space, call.names))
        meta.remove(b"paused")
        script.push_wakeups(wakeups=servable)
    return 1


def is_paused(space: Keyspace, call: CallArgs) -> Reply:
    """Return the queue's `paused` field, or null."""
    return space.hash(call.keys["meta"]).get(b"paused")


def set_concurrency(space: Keyspace, call: CallArgs) -> Reply:
    """Set or clear the queue's concurrency limit, and wake workers for the jobs that can now run. Replies 1."""
    script, meta = ScriptRun(space, call.names), space.hash(call.keys["meta"])
    maximum = call.integer("most") or None
    servable = 0 if b"paused" in meta else script.estimate_servable(maximum)
    if maximum is None:
        meta.remove(b"concurrency")
    else:
        meta.set(b"concurrency", maximum)
    script.push_wakeups(wakeups=servable)
    return 1


def shard_counts(space: Keyspace, call: CallArgs) -> Reply:
    """Replace the stored shard counts if they are as expected. Replies them, and whether the shard was in use."""
    meta = space.hash(call.keys["meta"])
    in_use = any(space.exists(call.names.key(name)) for name in _SIGNS_OF_USE)
    if call.args["counts"] and (meta.get(b"shards") or b"") == call.args["expected"]:
        meta.set(b"shards", call.args["counts"])
    return [meta.get(b"shards") or b"", int(in_use)]


def declared_limits(space: Keyspace, call: CallArgs) -> Reply:
    """Replace the stored declaration of limits if one is given, and reply it."""
    meta = space.hash(call.keys["meta"])
    if call.args["declaration"]:
        meta.set(b"declared", call.args["declaration"])
    return meta.get(b"declared") or b""


def drain(space: Keyspace, call: CallArgs) -> Reply:
    """Delete up to `limit` waiting jobs, oldest first, and return how many."""
    names, limit = call.names, call.limit("limit")
    sets = [space.zset(call.keys[name]) for name in ("pending", "schedule") if name in call.keys]
    drained = 0
    for zset in sets:
        for job_id in zset.first_members(limit - drained):
            zset.remove(job_id)
            child_lost(space, names, job_id, b"removed")
            release_key(space, names, job_id)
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


BODIES: Final[Bodies] = {
    "pause": pause,
    "resume": resume,
    "is_paused": is_paused,
    "declared_limits": declared_limits,
    "set_concurrency": set_concurrency,
    "shard_counts": shard_counts,
    "drain": drain,
    "obliterate": obliterate,
}
