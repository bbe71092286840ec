"""Moves that no holder asks for: promote, reap, an operator's verbs (protocol 4.9, 4.10, 4.14, 4.15; docs/wire.md)."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.ids import JobId
from echomq.testing.model.lib.jobs import (
    Job,
    NoJob,
    bury_as_corrupt,
    bury_corrupt_rows,
    delete_job,
    has_corrupt_row,
    inspect_job,
    lane_error,
    load_job,
    make_ready,
)
from echomq.testing.model.lib.script import Bodies, CallArgs, Script, try_read
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.base import CorruptDataError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet
from echomq.testing.model.transitions.admission import due_at
from echomq.testing.model.transitions.cancelling import is_locked
from echomq.testing.model.transitions.settling import DeadLetter

__all__ = ["BODIES"]

DEFAULT_BATCH_SIZE: Final = 100
"""Default number of ids processed by one call of a batch transition."""


# --- promote, reschedule --------------------------------------------------------------------------------------------


def promote(space: Keyspace, call: CallArgs) -> Reply:
    """Make due jobs ready and return how many ids left `schedule`.

    Ghosts are dropped. Jobs with a corrupt row or lane are dead-lettered. Both are included in the count.
    """
    script, waiting = Script(space, call.names), space.zset(call.keys["schedule"])
    due = waiting.up_to(space.now_ms, call.limit("limit", default=DEFAULT_BATCH_SIZE))
    found = [inspect_job(script, job_id) for job_id in due]
    if any(isinstance(entry, Job) and entry.group is None for entry in found):
        script.ready_set(None)
    corruption = {entry.id: lane_error(entry) for entry in found if isinstance(entry, Job)}
    bury_corrupt_rows(script, ids_with_status(NoJob.CORRUPT, due, found))
    for job_id, entry in zip(due, found, strict=True):
        waiting.remove(job_id)
        if isinstance(entry, Job):
            error = corruption[job_id]
            if error is None:
                make_ready(entry)
            else:
                bury_as_corrupt(entry, error)
    script.flush()
    return len(due)


def promote_now(space: Keyspace, call: CallArgs) -> Reply:
    """Make a scheduled job ready immediately. Replies [promoted], [gone] or [not_scheduled]."""
    script = Script(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return [b"gone"]
    waiting = space.zset(call.keys["schedule"])
    if job.id not in waiting:
        return [b"not_scheduled"]
    job.validate_requeue()
    make_ready(job)
    waiting.remove(job.id)
    script.flush()
    return [b"promoted"]


def reschedule(space: Keyspace, call: CallArgs) -> Reply:
    """Change a scheduled job's due time. Replies [scheduled, due ms], [gone] or [not_scheduled]."""
    if b"attempts" not in space.hash(call.keys["job"]):
        return [b"gone"]
    job_id, waiting = call.args["id"], space.zset(call.keys["schedule"])
    if job_id not in waiting:
        return [b"not_scheduled"]
    due, script = due_at(space, call), Script(space, call.names)
    if "wake" in call.keys:
        space.list(call.keys["wake"])
    waiting.add(job_id, due)
    if "wake" in call.keys and waiting.first_members(1) == (job_id,):
        script.push_wakeups(wakeups=1)
    return [b"scheduled", b"%d" % due]


# --- reap -----------------------------------------------------------------------------------------------------------


def reap(space: Keyspace, call: CallArgs) -> Reply:
    """Recover jobs whose lease expired.

    Jobs with no attempts left, or with a corrupt row, lane or parent, are dead-lettered. Replies the number of ids that
    left `active` or, if `naming` is set, [reaped, count, [recovered], [dead], [ghosts]].
    """
    count, recovered, died, ghosts = _reap_expired(space, call, None)
    return [b"reaped", count, recovered, died, ghosts] if call.args["naming"] else count


def greap_group(space: Keyspace, call: CallArgs) -> Reply:
    """Like `reap`, but process only those of the first `limit` expired leases that belong to one lane."""
    return _reap_expired(space, call, call.args["group"])[0]


def _reap_expired(
    space: Keyspace, call: CallArgs, group: bytes | None
) -> tuple[int, list[Reply], list[Reply], list[Reply]]:
    """Reap one lane or all, and return the count and the recovered, dead and ghost ids."""
    script, active = Script(space, call.names), space.zset(call.keys["active"])
    default_max = call.integer("max_attempts") if call.args["max_attempts"] else None
    job_ids = active.up_to(space.now_ms, call.limit("limit", default=DEFAULT_BATCH_SIZE))
    candidates = [(job_id, inspect_job(script, job_id)) for job_id in job_ids]
    if group is not None:
        candidates = [
            (job_id, entry) for job_id, entry in candidates if isinstance(entry, Job) and entry.group == group
        ]
    expired, found = [job_id for job_id, _ in candidates], [entry for _, entry in candidates]
    track_starts = call.args.get("begins") == b"1"
    outcomes = {
        entry.id: _reap_outcome(entry, default_max, track_starts=track_starts)
        for entry in found
        if isinstance(entry, Job)
    }
    corrupt, ghosts = (ids_with_status(entry, expired, found) for entry in (NoJob.CORRUPT, NoJob.GHOST))
    if any(
        isinstance(entry, Job) and entry.group is None and isinstance(outcomes[entry.id], _Requeue) for entry in found
    ):
        script.ready_set(None)
    if corrupt or any(not isinstance(outcome, _Requeue) for outcome in outcomes.values()):
        script.zset(b"dead")
    with suppress(CorruptDataError):
        script.track_freed_slots(active)
    bury_corrupt_rows(script, corrupt)
    for job_id, entry in candidates:
        active.remove(job_id)
        if isinstance(entry, Job):
            _end_lease(entry, outcomes[job_id])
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
    """Reap outcome: make the job ready again, optionally setting one field of its row."""

    field: bytes = b""
    value: bytes = b""


def _reap_outcome(job: Job, default_max: int | None, *, track_starts: bool) -> DeadLetter | CorruptDataError | _Requeue:
    corruption = lane_error(job)
    try:
        if job.is_exhausted(default_max):
            if not job.is_expiry_free:
                return corruption or DeadLetter.of(job)
            return corruption or _Requeue(b"unspent", b"%d" % (job.row.require_int(b"unspent") + 1))
        is_marked = track_starts and job.is_exhausted(default_max, after=1)
        return corruption or (_Requeue(b"lapsed", job.token) if is_marked else _Requeue())
    except CorruptDataError as error:
        return error


def _end_lease(job: Job, outcome: DeadLetter | CorruptDataError | _Requeue) -> None:
    if job.group is not None:
        job.script.lane(job.group).adjust_in_flight(-1)
    match outcome:
        case _Requeue(field, value):
            make_ready(job)
            if field:
                job.row.set(field, value)
        case DeadLetter():
            outcome.apply(b"lease lapsed on attempt %b, and no attempt is left" % job.token)
        case CorruptDataError():
            bury_as_corrupt(job, outcome)


def ids_with_status(status: NoJob, job_ids: Sequence[bytes], found: Sequence[Job | NoJob]) -> list[bytes]:
    """Return the ids for which `inspect_job` returned this status."""
    return [job_id for job_id, item in zip(job_ids, found, strict=True) if item is status]


# --- remove ---------------------------------------------------------------------------------------------------------


def remove(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a job in any state. Replies 1, -1 if it is gone, or EMQLOCK if another client has locked it.

    A stored result or a partial row counts as the job and is deleted too. A ghost is dropped from the sets. If the
    job's lane is corrupt, its valid parts are still updated.
    """
    job_id, names, script = call.args["id"], call.names, Script(space, call.names)
    sets = {name: space.zset(call.keys[name]) for name in ("pending", "active", "schedule", "dead")}
    dedup_key = space.string(call.keys["dedup"]) if call.args["did"] else None
    if is_locked(script, job_id, sets["active"]):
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
    delete_job(space, names, job_id)
    space.delete(names.subkey(job_id, b"result"))
    if watchers is not None:
        watchers.notify_removed()
    return 1


# --- dead jobs ------------------------------------------------------------------------------------------------------


def reprocess(space: Keyspace, call: CallArgs) -> Reply:
    """Return a dead job to its ready set. Replies 1, -1 if it is gone, or EMQSTATE."""
    script = Script(space, call.names)
    job = load_job(script, call.args["id"])
    if job is None:
        return -1
    dead = space.zset(call.keys["dead"])
    if job.id not in dead:
        return ErrorReply("EMQSTATE the job is not dead")
    job.validate_requeue()
    job.row.require_int(b"attempts")
    _requeue_dead(dead, job, reset_attempts=call.args["fresh"] == b"1")
    script.flush()
    return 1


def reprocess_many(space: Keyspace, call: CallArgs) -> Reply:
    """Requeue a batch of dead jobs, except corrupt and excluded ones. Replies [reprocessed, count, cursor]."""
    script, dead = Script(space, call.names), space.zset(call.keys["dead"])
    limit = call.limit("limit", default=DEFAULT_BATCH_SIZE)
    scanned = dead.after(call.args["after"], limit)
    excluded = call.args["spared"].split()
    script.ready_set(None)
    found = [inspect_job(script, job_id) for job_id in scanned]
    valid = [
        entry for entry in found if isinstance(entry, Job) and _is_valid(entry) and not _is_excluded(entry, excluded)
    ]
    for job_id in ids_with_status(NoJob.GHOST, scanned, found):
        dead.remove(job_id)
    for job in valid:
        _requeue_dead(dead, job, reset_attempts=call.args["fresh"] == b"1")
    script.flush()
    return [b"reprocessed", len(valid), next_cursor(scanned, limit)]


def _is_valid(job: Job) -> bool:
    return parse_int(job.token) is not None and lane_error(job) is None


def _is_excluded(job: Job, prefixes: Sequence[bytes]) -> bool:
    return (job.row.get(b"last_error") or b"").partition(b":")[0] in prefixes


def purge(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a batch of jobs that have been dead for at least `age_ms`. Replies [purged, count, cursor].

    The scan stops at the first id minted after the cutoff, because no later job can have died before it.
    """
    script, dead = Script(space, call.names), space.zset(call.keys["dead"])
    limit = call.limit("limit", default=DEFAULT_BATCH_SIZE)
    cutoff_ms = space.now_ms - call.integer("age_ms")
    minted_later = JobId.smallest_at(cutoff_ms + 1)
    job_ids = dead.after(call.args["after"], limit)
    scanned = [job_id for job_id in job_ids if job_id < minted_later]
    eligible = [job_id for job_id in scanned if _died_by(script, job_id, cutoff_ms)]
    for job_id in eligible:
        dead.remove(job_id)
        delete_job(space, script.names, job_id)
    return [b"purged", len(eligible), next_cursor(scanned, limit)]


def _died_by(script: Script, job_id: bytes, cutoff_ms: int) -> bool:
    """Return whether a job minted before the cutoff also died before it. Without `died_at`, assume so.

    A row in another state is a live job that reuses the id of a ghost, and must be kept.
    """
    job = inspect_job(script, job_id)
    if not isinstance(job, Job):
        return True
    return (job.row.get(b"state") or b"dead") == b"dead" and job.row.get_int(b"died_at", cutoff_ms) <= cutoff_ms


def _requeue_dead(dead: ZSet, job: Job, *, reset_attempts: bool) -> None:
    dead.remove(job.id)
    job.row.remove(b"last_error", b"died_at", b"cancel")
    if reset_attempts:
        job.row.set(b"unspent", job.token)
        job.row.remove(b"stalled")
    make_ready(job)


def next_cursor(scanned: Sequence[bytes], limit: int) -> bytes:
    """Return the cursor for the next batch, or an empty one at the end."""
    return scanned[-1] if scanned and len(scanned) == limit else b""


BODIES: Final[Bodies] = {
    "promote": promote,
    "promote_now": promote_now,
    "reschedule": reschedule,
    "reap": reap,
    "greap_group": greap_group,
    "remove": remove,
    "reprocess": reprocess,
    "reprocess_many": reprocess_many,
    "purge": purge,
}
