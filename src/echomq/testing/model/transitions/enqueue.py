"""Transitions that add jobs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.backlog import Backlog
from echomq.testing.model.lib.jobs import corrupt_row_error, due_at, has_corrupt_row, is_job_id
from echomq.testing.model.lib.lanes import ReadySet
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash, ZSet

__all__ = ["BODIES"]


def enqueue(space: Keyspace, call: CallArgs) -> Reply:
    """Add a ready job. Replies 1, 0 for a duplicate, `full` at a backlog limit, or EMQKIND.

    If the call includes the `wake` key and that list is empty, one wake-up token is pushed.
    """
    script = ScriptRun(space, call.names)
    reply = _enqueue_one(script, call, lambda: _flat_set(script, call), b"pending", None)
    if reply == 1 and "wake" in call.keys:
        script.flush()
    return reply


class _Target(Protocol):
    """The set that receives a new job."""

    def put(self, job: bytes, priority: int) -> None: ...


def _flat_set(script: ScriptRun, call: CallArgs) -> ReadySet:
    return script.ready_set_for_insert(None) if "wake" in call.keys else script.ready_set(None)


def _enqueue_one(
    script: ScriptRun, call: CallArgs, target: Callable[[], _Target], state: bytes, group: bytes | None
) -> Reply:
    """Add one job. `target` is resolved lazily, so that a duplicate is reported even if the target is corrupt."""
    job = call.args["id"]
    if not is_job_id(job):
        return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    if has_corrupt_row(script, job):
        return corrupt_row_error(job)
    row = script.space.hash(call.keys["job"])
    if b"attempts" in row:
        return 0
    destination, backlog = target(), Backlog(script, 1)
    rejection = backlog.admit(group)
    backlog.save()
    if rejection is not None:
        return rejection
    _write_job(
        row, destination, job, state, call.args["payload"], call.args["max_attempts"], group, call.integer("priority")
    )
    return 1


def _write_job(
    row: Hash,
    target: _Target,
    job: bytes,
    state: bytes,
    payload: bytes,
    max_attempts: bytes,
    group: bytes | None,
    priority: int = 0,
) -> None:
    row.delete()  # Discard any partial row left by another client.
    target.put(job, priority)
    row.set(b"state", state)
    row.set(b"attempts", 0)
    row.set(b"payload", payload)
    if group is not None:
        row.set(b"group", group)
    if max_attempts:
        row.set(b"max_attempts", max_attempts)
    if priority:
        row.set(b"priority", priority)


def genqueue(space: Keyspace, call: CallArgs) -> Reply:
    """Add a ready job to a lane. Replies like `enqueue`.

    Without the `lanes` key, only the writes of the base protocol are performed.
    """
    script, group = ScriptRun(space, call.names), call.args["group"]
    reply = _enqueue_one(script, call, lambda: script.ready_set(group), b"pending", group)
    if reply == 1:
        script.flush(base_protocol="lanes" not in call.keys)
    return reply


def schedule(space: Keyspace, call: CallArgs) -> Reply:
    """Add a job that becomes ready later. Replies like `enqueue`.

    If the job is now the earliest scheduled one, a parked worker is woken so that it can shorten its wait.
    """
    script, due, wakes = ScriptRun(space, call.names), due_at(space, call), "wake" in call.keys

    def target() -> "_ScheduledSet":
        if wakes:
            space.list(call.keys["wake"])  # Validate before writing.
        return _ScheduledSet(space.zset(call.keys["schedule"]), due)

    reply = _enqueue_one(script, call, target, b"scheduled", call.args["group"] or None)
    if reply == 1 and wakes and space.zset(call.keys["schedule"]).first_members(1) == (call.args["id"],):
        script.push_wakeups(wakeups=1)
    return reply


@dataclass(frozen=True, slots=True)
class _ScheduledSet:
    """Inserts jobs into the `schedule` set with a fixed due time."""

    waiting: ZSet
    due_ms: int

    def put(self, job: bytes, priority: int) -> None:
        self.waiting.add(job, self.due_ms)


def enqueue_many(space: Keyspace, call: CallArgs) -> Reply:
    """Add several jobs atomically. Replies 1 (added), 0 (duplicate) or `full` for each, in order.

    An invalid id, a corrupt row or a corrupt target lane rejects the whole batch.
    """
    script = ScriptRun(space, call.names)
    backlog = Backlog(script, len(call.more_args))
    new_ids: set[bytes] = set()
    replies: list[Reply] = []
    for job, _payload, _max_attempts, group, _priority in call.more_args:
        if not is_job_id(job):
            return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} is not a job id")
        if has_corrupt_row(script, job):
            return corrupt_row_error(job)
        if b"attempts" in space.hash(call.names.row(job)) or job in new_ids:
            replies.append(0)
            continue
        new_ids.add(job)
        replies.append(backlog.admit(group or None) or 1)
        if group or replies[-1] == 1:
            script.ready_set_for_insert(group or None)  # Validate before writing.
    backlog.save()
    for (job, payload, max_attempts, group, priority), reply in zip(call.more_args, replies, strict=True):
        if reply == 1:
            row = space.hash(call.names.row(job))
            target = script.ready_set(group or None)
            _write_job(row, target, job, b"pending", payload, max_attempts, group or None, int(priority or 0))
    script.flush()
    return replies


BODIES: Final[Bodies] = {"enqueue": enqueue, "genqueue": genqueue, "schedule": schedule, "enqueue_many": enqueue_many}
