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

HEADS_MAX: Final = 1000
"""How many heads one claim looks at."""

SPARE_HEADS: Final = 100
"""How many heads claim_many looks at beyond those it may serve, for what cannot be served."""


def is_paused(space: Keyspace, given: CallArgs) -> Reply:
    """Return the field `paused`, or null: the pause gate as a beat of its own (protocol 0)."""
    return space.hash(given.keys["meta"]).get(b"paused")


def claim(space: Keyspace, given: CallArgs) -> Reply:
    """Lease the first job: [id, payload, token], or [] when nothing is ready."""
    script = Script(space, given.names)
    pending, active = space.zset(given.keys["pending"]), space.zset(given.keys["active"])
    passed, gone = SkippedJobs(), list[bytes]()
    served: Job | None = None
    for head in pending.heads(HEADS_MAX):
        gone.append(head)
        match inspect_job(script, head):
            case NoJob.CORRUPT:
                return corrupt_row_error(head)
            case Job() as job if job.group is None:
                job.row.require_int(b"attempts")
                served = job
                break
            case Job() as job:
                passed.misplaced.append(job.validate_requeue())
    _leave(pending, gone)
    reply: Reply = [] if served is None else lease(active, served, space.now_ms + given.number("lease_ms"))
    passed.relocate(script)
    script.flush()
    return reply


def claim_many(space: Keyspace, given: CallArgs) -> Reply:
    """Lease up to `size` jobs on one deadline, unless the queue is paused; the gate is part of the step (W33).

    [word, left, [broken ids], [[id, payload, token]…]] with `claimed`, or `empty` and no jobs; or [paused].
    """
    script, size = Script(space, given.names), given.limit("size")
    if is_queue_paused(script):
        return [b"paused"]
    pending, active = space.zset(given.keys["pending"]), space.zset(given.keys["active"])
    most = concurrency_limit(space, given.names)
    room = size if most is None else min(size, most - len(active))
    passed, gone = SkippedJobs(), list[bytes]()
    jobs: list[Job] = []
    for head in pending.heads(size + SPARE_HEADS):
        if len(jobs) >= room:
            break
        gone.append(head)
        job = check_candidate(script, head, None, passed)
        if job is not None:
            jobs.append(job)
    _leave(pending, gone)
    until_ms = space.now_ms + given.number("lease_ms")
    served: list[Reply] = [lease(active, job, until_ms) for job in jobs]
    passed.relocate(script)
    script.flush()
    return [b"claimed" if served else b"empty", len(pending), [*passed.corrupt_ids], served]


def _leave(pending: ZSet, gone: list[bytes]) -> None:
    for job_id in gone:
        pending.remove(job_id)


BODIES: Final[Bodies] = {"claim": claim, "claim_many": claim_many, "is_paused": is_paused}
