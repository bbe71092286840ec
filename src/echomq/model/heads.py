"""What becomes of the ids at the head of a ready set when a claim walks them (docs/wire.md, rules 2, 3 and 7).

Judging comes before taking, so that a refusal consumes nothing (W2). What is not served is collected meanwhile, and
sent where it belongs after the set has been left.
"""

from dataclasses import dataclass, field

from echomq.model.jobs import Job, NoJob, bury_as_corrupt, inspect_job, make_ready
from echomq.model.keyspace import CorruptDataError
from echomq.model.script import Script
from echomq.model.view import NotAnIntegerError, parse_int
from echomq.model.zset import ZSet
from echomq.resp.reply import Reply

__all__ = ["SkippedJobs", "check_candidate", "is_fresh", "is_queue_paused", "lease", "peek_is_fresh"]


@dataclass(slots=True)
class SkippedJobs:
    """What a claim passed over.

    `broken` are all ids that go to dead, in the order in which they were met; those whose row is sound are in `damaged`
    with the reason. `home` are jobs that stood in a set that is not theirs (W8). Ghosts are not kept.
    """

    corrupt_ids: list[bytes] = field(default_factory=list)
    corrupt_jobs: list[tuple[Job, CorruptDataError]] = field(default_factory=list)
    misplaced: list[Job] = field(default_factory=list)

    def relocate(self, script: Script) -> None:
        """Send each where it belongs."""
        for job_id in self.corrupt_ids:
            script.zset(b"dead").add(job_id, 0)
        for job, reason in self.corrupt_jobs:
            bury_as_corrupt(job, reason)
        for job in self.misplaced:
            make_ready(job)


def check_candidate(script: Script, job_id: bytes, group: bytes | None, passed: SkippedJobs) -> Job | None:
    """Return the job if it is one of the group's that can be served; else None, and `passed` has it.

    Raises `KeyTypeError` when the flat set, `wake` or dead, which it has to go to, is of another kind.
    """
    found = inspect_job(script, job_id)
    if found is NoJob.GHOST:
        return None
    if found is NoJob.CORRUPT:
        script.zset(b"dead")
        passed.corrupt_ids.append(job_id)
        return None
    assert isinstance(found, Job)
    damage = _damage(script, found, group)
    if damage is not None:
        script.zset(b"dead")
        passed.corrupt_ids.append(job_id)
        passed.corrupt_jobs.append((found, damage))
        return None
    if found.group != group:
        passed.misplaced.append(found)
        return None
    return found


def _damage(script: Script, job: Job, group: bytes | None) -> CorruptDataError | None:
    if job.group == group:
        try:
            job.row.require_int(b"attempts")
        except NotAnIntegerError as damage:
            return damage
    elif job.group is None:
        script.ready_set_for_insert(None)
    else:
        return script.lane(job.group).error
    return None


def is_fresh(job: Job) -> bool:
    """Whether none of a job's attempts counts. A counter that is no number counts as 0."""
    return (parse_int(job.token) or 0) <= (parse_int(job.row.get(b"unspent") or b"") or 0)


def peek_is_fresh(script: Script, job_id: bytes) -> bool:
    """Whether an id is taken for a fresh job in a search: what is no job is as well, and is met and passed over."""
    found = inspect_job(script, job_id)
    return is_fresh(found) if isinstance(found, Job) else True


def lease(active: ZSet, job: Job, until_ms: int) -> list[Reply]:
    """Put a job that has left its ready set in flight: [id, payload, token]."""
    token = job.row.increment(b"attempts", 1)
    job.row.set(b"state", b"active")
    active.add(job.id, until_ms)
    return [job.id, job.row.get(b"payload"), token]


def is_queue_paused(script: Script) -> bool:
    """Whether the queue is paused: the pause gate inside a claim (W33)."""
    return b"paused" in script.space.hash(script.names.key(b"meta"))
