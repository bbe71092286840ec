"""Claiming from the flat set: claim, claim_many, is_paused (protocol 4.4, 4.5; docs/wire.md).

A claim looks at the heads of `pending` and decides before it takes anything, so a refusal consumes nothing (W2). Ghosts
are passed over inside the step, within a bound: "empty" means that there is nothing (W26). Jobs of a group, which other
speakers put here, go home to their lanes, so that no limit is passed (W8).
"""

from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.claiming import SkippedJobs, check_candidate, is_queue_paused, lease
from echomq.testing.model.lib.jobs import Job, NoJob, corrupt_row_error, inspect_job
from echomq.testing.model.lib.script import Bodies, CallArgs, Script, concurrency_limit
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = ["BODIES"]

MAX_CANDIDATES: Final = 1000
"""Maximum number of ids that `claim` examines."""

EXTRA_CANDIDATES: Final = 100
"""Extra ids that `claim_many` may examine, to get past ones that cannot be served."""


def is_paused(space: Keyspace, call: CallArgs) -> Reply:
    """Return the queue's `paused` field, or null."""
    return space.hash(call.keys["meta"]).get(b"paused")


def claim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease the oldest job of the flat set. Replies [id, payload, token], or [] if none is ready."""
    script = Script(space, call.names)
    pending, active = space.zset(call.keys["pending"]), space.zset(call.keys["active"])
    skipped, consumed = SkippedJobs(), list[bytes]()
    served: Job | None = None
    for job_id in pending.first_members(MAX_CANDIDATES):
        consumed.append(job_id)
        match inspect_job(script, job_id):
            case NoJob.CORRUPT:
                return corrupt_row_error(job_id)
            case Job() as job if job.group is None:
                job.row.require_int(b"attempts")
                served = job
                break
            case Job() as job:
                skipped.misplaced.append(job.validate_requeue())
    _remove_all(pending, consumed)
    reply: Reply = [] if served is None else lease(active, served, space.now_ms + call.integer("lease_ms"))
    skipped.relocate(script)
    script.flush()
    return reply


def claim_many(space: Keyspace, call: CallArgs) -> Reply:
    """Lease up to `size` jobs of the flat set with a common deadline.

    Replies [paused], or [status, remaining, [corrupt ids], [[id, payload, token]…]] with status `claimed` or `empty`.
    """
    script, size = Script(space, call.names), call.limit("size")
    if is_queue_paused(script):
        return [b"paused"]
    pending, active = space.zset(call.keys["pending"]), space.zset(call.keys["active"])
    maximum = concurrency_limit(space, call.names)
    capacity = size if maximum is None else min(size, maximum - len(active))
    skipped, consumed = SkippedJobs(), list[bytes]()
    jobs: list[Job] = []
    for job_id in pending.first_members(size + EXTRA_CANDIDATES):
        if len(jobs) >= capacity:
            break
        consumed.append(job_id)
        job = check_candidate(script, job_id, None, skipped)
        if job is not None:
            jobs.append(job)
    _remove_all(pending, consumed)
    until_ms = space.now_ms + call.integer("lease_ms")
    served: list[Reply] = [lease(active, job, until_ms) for job in jobs]
    skipped.relocate(script)
    script.flush()
    return [b"claimed" if served else b"empty", len(pending), [*skipped.corrupt_ids], served]


def _remove_all(pending: ZSet, consumed: list[bytes]) -> None:
    for job_id in consumed:
        pending.remove(job_id)


BODIES: Final[Bodies] = {"claim": claim, "claim_many": claim_many, "is_paused": is_paused}
