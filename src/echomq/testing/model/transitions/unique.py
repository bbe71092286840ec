"""Transitions for unique jobs."""

from functools import partial
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.backlog import Backlog
from echomq.testing.model.lib.jobs import corrupt_row_error, due_at, has_corrupt_row, is_job_id
from echomq.testing.model.lib.lanes import ReadySet
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, try_read
from echomq.testing.model.lib.unique import DedupKey
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def enqueue_unique(space: Keyspace, call: CallArgs) -> Reply:
    """Add a job unless its key is held. Replies 1, 0 if the id exists, the id of the holder, `full` or EMQKIND."""
    script, job, rule = ScriptRun(space, call.names), call.args["id"], call.args["rule"]
    if rule not in (b"finished", b"started", b"debounce"):
        return ErrorReply("ERR rule must be finished, started or debounce")
    if not is_job_id(job):
        return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    if has_corrupt_row(script, job):
        return corrupt_row_error(job)
    if b"attempts" in space.hash(call.keys["job"]):
        return 0
    script.zset(b"unique")  # Validate before writing.
    script.zset(b"schedule")
    space.list(call.names.key(b"wake"))
    key = DedupKey(space, call.names, call.args["did"])
    due_ms = due_at(space, call) if call.args["mode"] else space.now_ms
    if (holder := key.holder(rule)) is not None:
        _merge_duplicate(script, call, holder, due_ms)
        return holder
    group = call.args["group"] or None
    ready_set, backlog = None if call.args["mode"] else script.ready_set(group), Backlog(script, 1)
    rejection = backlog.admit(group)
    backlog.save()
    if rejection is not None:
        return rejection
    key.acquire(job, rule, call.integer("period_ms"), check_at_ms=_create_job(script, call, ready_set, due_ms))
    return 1


def _create_job(script: ScriptRun, call: CallArgs, ready_set: ReadySet | None, due_ms: int) -> int:
    """Write the new job and return its due time."""
    job, row = call.args["id"], script.space.hash(call.keys["job"])
    row.delete()  # Discard any partial row left by another client.
    row.set(b"state", b"scheduled" if ready_set is None else b"pending")
    row.set(b"attempts", 0)
    row.set(b"payload", call.args["payload"])
    for name in ("group", "max_attempts"):
        if call.args[name]:
            row.set(name.encode(), call.args[name])
    if priority := call.integer("priority"):
        row.set(b"priority", priority)
    if call.args["max_delay_ms"]:
        deadline_ms = script.space.now_ms + call.integer("max_delay_ms")
        row.set(b"debounce_until", deadline_ms)
        due_ms = min(due_ms, deadline_ms)
    if ready_set is None:
        script.zset(b"schedule").add(job, due_ms)
        _wake_if_earliest(script, job)
    else:
        ready_set.put(job, priority)
        script.flush()
    return due_ms


def _merge_duplicate(script: ScriptRun, call: CallArgs, holder: bytes, due_ms: int) -> None:
    """Count a duplicate. When debouncing, give the holder its payload, attempt limit and due time."""
    row, scheduled = script.space.hash(call.names.row(holder)), script.zset(b"schedule")
    if b"attempts" in row:
        row.set(b"duplicates", row.get_int(b"duplicates") + 1)
    if call.args["rule"] != b"debounce" or row.get(b"attempts") != b"0":
        return
    row.set(b"payload", call.args["payload"])
    if call.args["max_attempts"]:
        row.set(b"max_attempts", call.args["max_attempts"])
    else:
        row.remove(b"max_attempts")
    if (old_due_ms := scheduled.score(holder)) is not None:
        due_ms = min(due_ms, row.get_int(b"debounce_until", due_ms))
        scheduled.add(holder, due_ms)
        if due_ms < old_due_ms:
            _wake_if_earliest(script, holder)


def _wake_if_earliest(script: ScriptRun, job: bytes) -> None:
    if script.zset(b"schedule").first_members(1) == (job,):
        script.push_wakeups(wakeups=1)


def sweep_unique(space: Keyspace, call: CallArgs) -> Reply:
    """Delete the keys in one batch that no job holds, and reply with the size of the batch."""
    index = space.zset(call.keys["unique"])
    due = index.up_to(space.now_ms, call.limit("limit", default=100))
    for did in due:
        key = DedupKey(space, call.names, did)
        if try_read(partial(key.holder, b"finished"))[0] is None:
            key.delete()
        else:
            index.add(did, space.now_ms + call.integer("recheck_ms"))
    return len(due)


BODIES: Final[Bodies] = {"enqueue_unique": enqueue_unique, "sweep_unique": sweep_unique}
