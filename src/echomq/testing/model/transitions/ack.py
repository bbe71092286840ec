"""Transitions that end an attempt.

All of them check the fencing token. Except for `release`, they also accept a job that was reaped, as long as it has not
been claimed again.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.dead_letter import DeadLetter
from echomq.testing.model.lib.flows import Parent, load_parent
from echomq.testing.model.lib.history import add_receipt, append_history
from echomq.testing.model.lib.jobs import (
    STALE,
    Job,
    NoJob,
    due_at,
    increment_metric,
    inspect_job,
    is_job_id,
    leave_active,
    load_job,
    make_ready,
)
from echomq.testing.model.lib.lanes import KeyNames
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.base import CorruptDataError
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = ["BODIES"]


def complete(space: Keyspace, call: CallArgs) -> Reply:
    """Complete a job. Replies 1, 0 if it is gone, or EMQSTALE."""
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return 0
    active = _active_if_owner(space, call, job)
    if active is None:
        return ErrorReply(STALE)
    _validate_metric(space, job.names, b"completed")
    script.track_freed_slots(active)
    completion = _PendingCompletion.of(active, job)
    _apply_completion(completion, call.integer("result_ttl_ms"), call.args["result"])
    script.flush()
    return 1


def _may_acknowledge(active: ZSet, job: Job, token: bytes) -> bool:
    """Return whether the token is current and the job is active, or reaped but not claimed again."""
    return job.has_token(token) and (job.validate_ready_set().id in active or job.is_ready)


def _active_if_owner(space: Keyspace, call: CallArgs, job: Job) -> ZSet | None:
    """Return the `active` set if the caller owns the job. A stale token is reported before any corruption."""
    if not job.has_token(call.args["token"]):
        return None
    active = space.zset(call.keys["active"])
    return active if _may_acknowledge(active, job, call.args["token"]) else None


@dataclass(frozen=True, slots=True)
class _PendingCompletion:
    """The validated keys that completing one job writes."""

    active: ZSet
    job: Job
    parent: Parent | None

    @classmethod
    def of(cls, active: ZSet, job: Job) -> "_PendingCompletion":
        return cls(active, job.validate_ready_set(), load_parent(job))


def _apply_completion(completion: _PendingCompletion, result_ttl_ms: int, result: bytes) -> None:
    """Delete a completed job, notify its parent and watchers, and store the result if requested."""
    job, space = completion.job, completion.job.space
    attempts, watchers = job.token, Watchers(job)
    leave_active(completion.active, job)
    if completion.parent is not None:
        completion.parent.completed(job, result or job.id)
    _delete_completed(job)
    increment_metric(space, job.names, b"completed")
    if result_ttl_ms > 0:
        # Overwrite whatever the key holds, so that an old or foreign value cannot block completion.
        key = job.names.subkey(job.id, b"result")
        space.delete(key)
        stored = space.hash(key)
        stored.set(b"result", result)
        stored.set(b"attempts", attempts)
        stored.set(b"completed_at", space.now_ms)
        stored.expire_in(result_ttl_ms)
    watchers.notify_completed(result)


def _delete_completed(job: Job) -> None:
    """Delete a job's row and subkeys. Two of them are never written without the `:dependencies` counter."""
    space, names = job.space, job.names
    space.delete(names.row(job.id))
    for suffix in (b"logs", b"lock", b"failed"):
        space.delete(names.subkey(job.id, suffix))
    if space.delete(names.subkey(job.id, b"dependencies")):
        for suffix in (b"processed", b"unsuccessful"):
            space.delete(names.subkey(job.id, suffix))


def _validate_metric(space: Keyspace, names: KeyNames, metric: bytes) -> None:
    """Raise `CorruptDataError` if a metric cannot be incremented. Batch transitions skip this check."""
    space.hash(names.key(b"metrics:" + metric)).require_int(b"count")


def complete_many(space: Keyspace, call: CallArgs) -> list[Reply]:
    """Complete several jobs independently. Replies `completed`, `gone`, `stale` or `broken` for each."""
    script, active = ScriptRun(space, call.names), space.zset(call.keys["active"])
    script.zset(b"pending")  # Validate before writing.
    with suppress(CorruptDataError):
        script.track_freed_slots(active)
    prepared: dict[bytes, _PendingCompletion | CorruptDataError] = {}
    for job, token, _ttl, _result in call.more_args:
        found = inspect_job(script, job)
        if isinstance(found, Job) and job not in prepared and found.has_token(token):
            try:
                if _may_acknowledge(active, found, token):
                    prepared[job] = _PendingCompletion.of(active, found)
            except CorruptDataError as error:
                prepared[job] = error
    replies: list[Reply] = [
        _complete_one(script, prepared.get(job), job, token, int(ttl or b"0"), result)
        for job, token, ttl, result in call.more_args
    ]
    script.flush()
    return replies


def complete_recorded(space: Keyspace, call: CallArgs) -> Reply:
    """Like `complete_many`, and also write receipts and a batch of the history."""
    replies = complete_many(space, call)
    completed = [args for args, reply in zip(call.more_args, replies, strict=True) if reply == b"completed"]
    for job, token, ttl, _result in completed:
        if call.integer("receipt_ttl_ms") and not int(ttl or b"0"):
            add_receipt(space, call.names, job, token, call.integer("receipt_ttl_ms"))
    if completed and call.args["records"]:
        limits = {name: call.integer(name) for name in ("max_jobs", "max_bytes", "max_age_ms")}
        append_history(space, call.names, [args[0] for args in completed], call.args["records"], **limits)
    return replies


def _complete_one(
    script: ScriptRun,
    prepared: "_PendingCompletion | CorruptDataError | None",
    job: bytes,
    token: bytes,
    ttl_ms: int,
    result: bytes,
) -> bytes:
    found = inspect_job(script, job)
    if isinstance(found, NoJob):
        return b"broken" if found is NoJob.CORRUPT else b"gone"
    if not found.has_token(token):
        return b"stale"
    if isinstance(prepared, CorruptDataError):
        return b"broken"
    if prepared is None or not _may_acknowledge(prepared.active, prepared.job, token):
        return b"stale"
    _apply_completion(prepared, ttl_ms, result)
    return b"completed"


def retry(space: Keyspace, call: CallArgs) -> Reply:
    """Record a failed attempt. Replies `scheduled`, `dead` if no attempts are left, or EMQSTALE."""
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return ErrorReply("EMQSTALE job gone")
    active, error, max_attempts = _active_if_owner(space, call, job), call.args["reason"], call.integer("max_attempts")
    if active is None:
        return ErrorReply(STALE)
    if max_attempts == 0 or job.is_exhausted(max_attempts):
        _validate_metric(space, job.names, b"failed")
        dead_letter = DeadLetter.of(job)
        script.track_freed_slots(active)
        leave_active(active, job)
        dead_letter.apply(error)
        script.flush()
        return b"dead"
    script.track_freed_slots(active)
    waiting = space.zset(call.keys["schedule"])
    leave_active(active, job)
    job.row.set(b"last_error", error)
    job.row.set(b"state", b"scheduled")
    if call.args.get("crashed") == b"1":
        job.row.set(b"crashes", job.row.get_int(b"crashes") + 1)
    waiting.add(job.id, space.now_ms + call.integer("delay_ms"))
    script.flush()
    return b"scheduled"


def release(space: Keyspace, call: CallArgs) -> Reply:
    """Return an active job to its ready set without counting the attempt. Replies [released], [stale] or [gone]."""
    script = ScriptRun(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(call.args["token"]):
        return [b"stale"]
    active = space.zset(call.keys["active"])
    job.row.require_int(b"unspent")  # Validate before writing.
    job.validate_requeue()
    script.track_freed_slots(active)
    if job.id not in active:
        return [b"stale"]
    leave_active(active, job)
    job.row.increment(b"unspent", 1)
    if call.args["unbegun"] == b"1":
        job.row.set(b"unbegun", job.row.get_int(b"unbegun") + 1)
    make_ready(job)
    script.flush()
    return [b"released"]


def delay(space: Keyspace, call: CallArgs) -> Reply:
    """Move a claimed job to the `schedule` set. Replies 1, EMQSTALE or EMQKIND."""
    job_id = call.args["id"]
    if not is_job_id(job_id):
        return ErrorReply(f"EMQKIND {job_id.decode('utf-8', 'replace')} does not begin with JOB")
    script = ScriptRun(space, call.names)
    job = load_job(script, job_id)
    if job is None:
        return ErrorReply("EMQSTALE job gone")
    active = _active_if_owner(space, call, job)
    if active is None:
        return ErrorReply(STALE)
    waiting = space.zset(call.keys["schedule"])
    if call.args["unspent"] == b"1":
        job.row.require_int(b"unspent")  # Validate before writing.
    script.track_freed_slots(active)
    leave_active(active, job)
    if call.args["unspent"] == b"1":
        job.row.increment(b"unspent", 1)
    if call.args["unknown"]:
        job.row.set(b"unknown", b"%d %b" % (call.integer("unknown"), job.token))
    job.row.set(b"state", b"scheduled")
    waiting.add(job.id, due_at(space, call))
    script.flush()
    return 1


BODIES: Final[Bodies] = {
    "complete": complete,
    "complete_many": complete_many,
    "complete_recorded": complete_recorded,
    "retry": retry,
    "release": release,
    "delay": delay,
}
