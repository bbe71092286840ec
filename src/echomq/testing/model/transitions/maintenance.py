"""Maintenance transitions: promote due jobs, reap expired leases, purge dead jobs and repair orphaned ones."""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from echomq._utils.validation import MAX_SAFE_INTEGER
from echomq.protocol.call import Reply
from echomq.protocol.ids import JobId
from echomq.testing.model.lib.dead_letter import DeadLetter
from echomq.testing.model.lib.jobs import (
    DEFAULT_BATCH_SIZE,
    Job,
    NoJob,
    bury_as_corrupt,
    bury_corrupt_rows,
    delete_job,
    ids_with_status,
    inspect_job,
    lane_error,
    make_ready,
    next_cursor,
)
from echomq.testing.model.lib.lanes import Lane
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun
from echomq.testing.model.lib.unique import release_key
from echomq.testing.model.store.base import CorruptDataError
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = ["BODIES"]


def promote(space: Keyspace, call: CallArgs) -> Reply:
    """Make due jobs ready and return how many ids left `schedule`.

    Ghosts are dropped. Jobs with a corrupt row or lane are dead-lettered. Both are included in the count.
    """
    script, waiting = ScriptRun(space, call.names), space.zset(call.keys["schedule"])
    due = waiting.up_to(space.now_ms, call.limit("limit", default=DEFAULT_BATCH_SIZE))
    found = [inspect_job(script, job_id) for job_id in due]
    if any(isinstance(entry, Job) and entry.group is None for entry in found):
        script.ready_set(None)  # Validate before writing.
    corruption = {entry.id: lane_error(entry) for entry in found if isinstance(entry, Job)}
    bury_corrupt_rows(script, ids_with_status(NoJob.CORRUPT, due, found))
    for job_id, entry in zip(due, found, strict=True):
        waiting.remove(job_id)
        if isinstance(entry, Job):
            error = corruption[job_id]
            if error is None:
                make_ready(entry)
                entry.row.set(b"ready_at", space.now_ms)
            else:
                bury_as_corrupt(entry, error)
    script.flush()
    return len(due)


def reap(space: Keyspace, call: CallArgs) -> Reply:
    """Recover jobs whose lease expired.

    Jobs with no attempts left, or with a corrupt row, lane or parent, are dead-lettered. Replies the number of ids that
    left `active` or, if `naming` is set, [reaped, count, [recovered], [dead], [ghosts]].
    """
    count, recovered, died, ghosts = _reap_expired(space, call, None)
    return [b"reaped", count, recovered, died, ghosts] if call.args["naming"] else count


def _reap_expired(
    space: Keyspace, call: CallArgs, group: bytes | None
) -> tuple[int, list[Reply], list[Reply], list[Reply]]:
    """Reap one lane or all, and return the count and the recovered, dead and ghost ids."""
    script, active = ScriptRun(space, call.names), space.zset(call.keys["active"])
    default_limit = call.integer("max_attempts") if call.args["max_attempts"] else None
    crash_limit = call.integer("max_crashes") if call.args.get("max_crashes") else None
    job_ids = active.up_to(space.now_ms, call.limit("limit", default=DEFAULT_BATCH_SIZE))
    candidates = [(job_id, inspect_job(script, job_id)) for job_id in job_ids]
    if group is not None:
        candidates = [
            (job_id, entry) for job_id, entry in candidates if isinstance(entry, Job) and entry.group == group
        ]
    expired, found = [job_id for job_id, _ in candidates], [entry for _, entry in candidates]
    track_starts = call.args.get("begins") == b"1"
    outcomes = {
        entry.id: _reap_outcome(entry, default_limit, crash_limit, track_starts=track_starts)
        for entry in found
        if isinstance(entry, Job)
    }
    corrupt, ghosts = (ids_with_status(status, expired, found) for status in (NoJob.CORRUPT, NoJob.GHOST))
    if any(
        isinstance(entry, Job) and entry.group is None and isinstance(outcomes[entry.id], _Requeue) for entry in found
    ):
        script.ready_set(None)  # Validate before writing.
    if corrupt or any(not isinstance(outcome, _Requeue) for outcome in outcomes.values()):
        script.zset(b"dead")  # Validate before writing.
    with suppress(CorruptDataError):
        script.track_freed_slots(active)
    bury_corrupt_rows(script, corrupt)
    for job_id, entry in candidates:
        active.remove(job_id)
        if isinstance(entry, Job):
            _end_lease(entry, outcomes[job_id], default_limit)
    script.flush()
    died: list[Reply] = [
        job_id
        for job_id in expired
        if isinstance(outcomes.get(job_id), DeadLetter | CorruptDataError) or job_id in corrupt
    ]
    recovered: list[Reply] = [job_id for job_id in expired if job_id not in ghosts and job_id not in died]
    return len(expired), recovered, died, [*ghosts]


@dataclass(frozen=True, slots=True)
class _Requeue:
    """Reap outcome: make the job ready again, and set these fields of its row."""

    fields: dict[bytes, int | bytes]


def _reap_outcome(
    job: Job, default_limit: int | None, crash_limit: int | None, *, track_starts: bool
) -> DeadLetter | CorruptDataError | _Requeue:
    """Decide, without writing, whether to requeue the job or to dead-letter it as exhausted or corrupt."""
    corruption, crashes = lane_error(job), job.row.get_int(b"crashes") + 1
    crashes_left = math.inf if crash_limit is None else crash_limit - crashes
    try:
        is_exhausted = job.is_exhausted(default_limit) or crashes_left <= 0
        is_prefetched = job.row.get(b"prefetched") == job.token and b"lapsed" not in job.row
        if is_prefetched or (is_exhausted and job.is_expiry_free):
            return corruption or _Requeue({b"unspent": job.row.require_int(b"unspent") + 1})
        if is_exhausted:
            return corruption or DeadLetter.of(job)
        fields: dict[bytes, int | bytes] = {} if crash_limit is None else {b"crashes": crashes}
        # Mark a job that the next expiry would kill, so that this expiry counts only once a worker starts the job.
        if track_starts and (job.is_exhausted(default_limit, after=1) or crashes_left == 1):
            fields[b"lapsed"] = job.token
        return corruption or _Requeue(fields)
    except CorruptDataError as error:
        return error


def _end_lease(job: Job, outcome: DeadLetter | CorruptDataError | _Requeue, default_limit: int | None) -> None:
    if job.group is not None:
        job.script.lane(job.group).adjust_in_flight(-1)
    match outcome:
        case _Requeue(fields):
            make_ready(job)
            for field, value in fields.items():
                job.row.set(field, value)
        case DeadLetter():
            cause = b"no attempt is left" if job.is_exhausted(default_limit) else b"the crash limit is reached"
            outcome.apply(b"lease lapsed on attempt %b, and %b" % (job.token, cause))
        case CorruptDataError():
            bury_as_corrupt(job, outcome)


def greap_group(space: Keyspace, call: CallArgs) -> Reply:
    """Like `reap`, but process only those of the first `limit` expired leases that belong to one lane."""
    return _reap_expired(space, call, call.args["group"])[0]


def purge(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a batch of jobs that have been dead for at least `age_ms`. Replies [purged, count, cursor].

    The scan stops at the first id minted after the cutoff, because no later job can have died before it.
    """
    script, dead = ScriptRun(space, call.names), space.zset(call.keys["dead"])
    limit = call.limit("limit", default=DEFAULT_BATCH_SIZE)
    if call.more_args:
        cutoff_ms = MAX_SAFE_INTEGER
        scanned = [job_id for (job_id,) in dict.fromkeys(call.more_args[:limit]) if job_id in dead]
    else:
        cutoff_ms = space.now_ms - call.integer("age_ms")
        minted_later = JobId.smallest_at(cutoff_ms + 1)
        scanned = [job_id for job_id in dead.after(call.args["after"], limit) if job_id < minted_later.encode()]
    eligible = [job_id for job_id in scanned if _died_by(script, job_id, cutoff_ms)]
    for job_id in eligible:
        dead.remove(job_id)
        release_key(space, script.names, job_id)
        delete_job(space, script.names, job_id)
    return [b"purged", len(eligible), b"" if call.more_args else next_cursor(scanned, limit)]


def _died_by(script: ScriptRun, job_id: bytes, cutoff_ms: int) -> bool:
    """Return whether a job minted before the cutoff also died before it. Without `died_at`, assume so.

    A row in another state is a live job that reuses the id of a ghost, and must be kept.
    """
    job = inspect_job(script, job_id)
    if not isinstance(job, Job):
        return True
    return (job.row.get(b"state") or b"dead") == b"dead" and job.row.get_int(b"died_at", cutoff_ms) <= cutoff_ms


def repair(space: Keyspace, call: CallArgs) -> Reply:
    """Scan one batch of rows and restore jobs that are in no set. Replies [repaired, next cursor or 0, [ids]].

    Also corrects the ring and the `lanes` index for the lanes of the scanned jobs.
    """
    script, names = ScriptRun(space, call.names), call.names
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


def _read_membership(script: ScriptRun, lane: Lane) -> None:
    """Read a lane's actual ring and index membership, so that flushing corrects it. Drops duplicate ring entries."""
    ring = script.space.list(script.names.key(b"ring"))
    times = ring.count(lane.group)
    ring.remove_last(lane.group, times - 1)
    lane.on_ring, lane.listed = times > 0, lane.group in script.zset(b"lanes")


def _is_in_a_set(job: Job, sets: list[ZSet]) -> bool:
    return any(job.id in zset for zset in sets) or job.is_ready


BODIES: Final[Bodies] = {"promote": promote, "reap": reap, "greap_group": greap_group, "purge": purge, "repair": repair}
