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

SLICE: Final = 100
"""How many ids promote and reap move unless told."""


# --- promote, reschedule --------------------------------------------------------------------------------------------


def promote(space: Keyspace, given: CallArgs) -> Reply:
    """Make due jobs ready: how many ids left `schedule`, ghosts (dropped: W4) and broken ones (to dead) included.

    A job whose lane is damaged goes to dead with the reason (rule 3).
    """
    script, waiting = Script(space, given.names), space.zset(given.keys["schedule"])
    due = waiting.up_to(space.now_ms, given.limit("limit", default=SLICE))
    found = [inspect_job(script, job_id) for job_id in due]
    if any(isinstance(what, Job) and what.group is None for what in found):
        script.ready_set(None)
    damage = {what.id: lane_error(what) for what in found if isinstance(what, Job)}
    bury_corrupt_rows(script, _all_that_are(NoJob.CORRUPT, due, found))
    for job_id, what in zip(due, found, strict=True):
        waiting.remove(job_id)
        if isinstance(what, Job):
            trouble = damage[job_id]
            if trouble is None:
                make_ready(what)
            else:
                bury_as_corrupt(what, trouble)
    script.flush()
    return len(due)


def promote_now(space: Keyspace, given: CallArgs) -> Reply:
    """Make one scheduled job ready at once: [promoted], [gone] or [not_scheduled]."""
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return [b"gone"]
    waiting = space.zset(given.keys["schedule"])
    if job.id not in waiting:
        return [b"not_scheduled"]
    job.validate_requeue()
    make_ready(job)
    waiting.remove(job.id)
    script.flush()
    return [b"promoted"]


def reschedule(space: Keyspace, given: CallArgs) -> Reply:
    """Move a scheduled job to another instant: [scheduled, due ms], [gone] or [not_scheduled]."""
    if b"attempts" not in space.hash(given.keys["job"]):
        return [b"gone"]
    job_id, waiting = given.args["id"], space.zset(given.keys["schedule"])
    if job_id not in waiting:
        return [b"not_scheduled"]
    due, script = due_at(space, given), Script(space, given.names)
    if "wake" in given.keys:
        space.list(given.keys["wake"])
    waiting.add(job_id, due)
    if "wake" in given.keys and waiting.heads(1) == (job_id,):
        script.push_wakeups(worth=1)
    return [b"scheduled", b"%d" % due]


# --- reap -----------------------------------------------------------------------------------------------------------


def reap(space: Keyspace, given: CallArgs) -> Reply:
    """Take back lapsed leases: how many left `active`; told `ids`, [reaped, n, [recovered], [dead], [ghosts]].

    A job that has lost its worker as often as its cap allows goes to dead with the reason (W20). So does one that is
    damaged itself, or whose lane or parent is (rule 3).
    """
    count, recovered, died, ghosts = _take_back(space, given, None)
    return [b"reaped", count, recovered, died, ghosts] if given.args["naming"] else count


def greap_group(space: Keyspace, given: CallArgs) -> Reply:
    """As `reap`, for those of the first lapsed ids whose row has the group: how many left `active`."""
    return _take_back(space, given, given.args["group"])[0]


def _take_back(
    space: Keyspace, given: CallArgs, only: bytes | None
) -> tuple[int, list[Reply], list[Reply], list[Reply]]:
    """Take back lapsed leases, of one group or of all: how many, the recovered ids, the dead ones and the ghosts."""
    script, active = Script(space, given.names), space.zset(given.keys["active"])
    otherwise = given.number("max_attempts") if given.args["max_attempts"] else None
    heads = active.up_to(space.now_ms, given.limit("limit", default=SLICE))
    judged = [(job_id, inspect_job(script, job_id)) for job_id in heads]
    if only is not None:
        judged = [(job_id, what) for job_id, what in judged if isinstance(what, Job) and what.group == only]
    lapsed, found = [job_id for job_id, _ in judged], [what for _, what in judged]
    begins = given.args.get("begins") == b"1"
    fates = {what.id: _fate(what, otherwise, begins=begins) for what in found if isinstance(what, Job)}
    broken, ghosts = (_all_that_are(what, lapsed, found) for what in (NoJob.CORRUPT, NoJob.GHOST))
    if any(isinstance(what, Job) and what.group is None and isinstance(fates[what.id], _Ready) for what in found):
        script.ready_set(None)
    if broken or any(not isinstance(fate, _Ready) for fate in fates.values()):
        script.zset(b"dead")
    with suppress(CorruptDataError):
        script.track_freed_slots(active)
    bury_corrupt_rows(script, broken)
    for job_id, what in judged:
        active.remove(job_id)
        if isinstance(what, Job):
            _end_lease(what, fates[job_id])
    script.flush()
    died: list[Reply] = [
        job_id for job_id in lapsed if isinstance(fates.get(job_id), DeadLetter | CorruptDataError) or job_id in broken
    ]
    recovered: list[Reply] = [job_id for job_id in lapsed if job_id not in ghosts and job_id not in died]
    return len(lapsed), recovered, died, [*ghosts]


@dataclass(frozen=True, slots=True)
class _Ready:
    """The job is made ready once more, and its row says more by a field."""

    field: bytes = b""
    value: bytes = b""


def _fate(job: Job, otherwise: int | None, *, begins: bool) -> DeadLetter | CorruptDataError | _Ready:
    damage = lane_error(job)
    try:
        if job.is_exhausted(otherwise):
            if not job.is_expiry_free:
                return damage or DeadLetter.of(job)
            return damage or _Ready(b"unspent", b"%d" % (job.row.require_int(b"unspent") + 1))
        is_marked = begins and job.is_exhausted(otherwise, after=1)
        return damage or (_Ready(b"lapsed", job.token) if is_marked else _Ready())
    except CorruptDataError as own:
        return own


def _end_lease(job: Job, fate: DeadLetter | CorruptDataError | _Ready) -> None:
    if job.group is not None:
        job.script.lane(job.group).fly(-1)
    match fate:
        case _Ready(field, value):
            make_ready(job)
            if field:
                job.row.set(field, value)
        case DeadLetter():
            fate.come(b"lease lapsed on attempt %b, and no attempt is left" % job.token)
        case CorruptDataError():
            bury_as_corrupt(job, fate)


def _all_that_are(what: NoJob, job_ids: Sequence[bytes], found: Sequence[Job | NoJob]) -> list[bytes]:
    return [job_id for job_id, one in zip(job_ids, found, strict=True) if one is what]


# --- remove ---------------------------------------------------------------------------------------------------------


def remove(space: Keyspace, given: CallArgs) -> Reply:
    """Delete a job from wherever it is: 1, -1 when it is gone, or EMQLOCK while another speaker's worker holds it.

    A lane loses it too, and a lease that it had no longer counts for its group (W7). A result that was kept, and
    a skeleton, stand for the job: what is left of it goes. An id without any of them is dropped from the sets. Of a
    group whose bookkeeping is damaged what is sound is kept up to date.
    """
    job_id, names, script = given.args["id"], given.names, Script(space, given.names)
    sets = {name: space.zset(given.keys[name]) for name in ("pending", "active", "schedule", "dead")}
    parked = space.string(given.keys["dedup"]) if given.args["did"] else None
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
        lane.take_out(job_id)
        lane.fly(-1 if leased else 0)
    for zset in sets.values():
        zset.remove(job_id)
    script.flush()
    if parked is not None and parked.get() == job_id:
        parked.delete()
    job = inspect_job(script, job_id)
    watchers = Watchers(job) if isinstance(job, Job) else None
    delete_job(space, names, job_id)
    space.delete(names.subkey(job_id, b"result"))
    if watchers is not None:
        watchers.told_of_removal()
    return 1


# --- dead jobs ------------------------------------------------------------------------------------------------------


def reprocess(space: Keyspace, given: CallArgs) -> Reply:
    """Make a dead job ready again, in its own lane (W8): 1, -1 when it is gone, or EMQSTATE."""
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return -1
    dead = space.zset(given.keys["dead"])
    if job.id not in dead:
        return ErrorReply("EMQSTATE the job is not dead")
    job.validate_requeue()
    job.row.require_int(b"attempts")
    _revive(dead, job, fresh=given.args["fresh"] == b"1")
    script.flush()
    return 1


def reprocess_many(space: Keyspace, given: CallArgs) -> Reply:
    """Make a slice of the dead jobs ready again: [reprocessed, count, next]. Broken, damaged and spared ones stay."""
    script, dead = Script(space, given.names), space.zset(given.keys["dead"])
    limit = given.limit("limit", default=SLICE)
    walked = dead.after(given.args["after"], limit)
    spared = given.args["spared"].split()
    script.ready_set(None)
    found = [inspect_job(script, job_id) for job_id in walked]
    sound = [what for what in found if isinstance(what, Job) and _is_sound(what) and not _is_spared(what, spared)]
    for job_id in _all_that_are(NoJob.GHOST, walked, found):
        dead.remove(job_id)
    for job in sound:
        _revive(dead, job, fresh=given.args["fresh"] == b"1")
    script.flush()
    return [b"reprocessed", len(sound), _next(walked, limit)]


def _is_sound(job: Job) -> bool:
    return parse_int(job.token) is not None and lane_error(job) is None


def _is_spared(job: Job, words: Sequence[bytes]) -> bool:
    return (job.row.get(b"last_error") or b"").partition(b":")[0] in words


def purge(space: Keyspace, given: CallArgs) -> Reply:
    """Delete a slice of what has been dead for `age_ms`: [purged, count, next] (W40).

    The walk ends at the first id minted after now - age: nothing from there on can have died before that.
    """
    script, dead = Script(space, given.names), space.zset(given.keys["dead"])
    limit = given.limit("limit", default=SLICE)
    by = space.now_ms - given.number("age_ms")
    minted_later = JobId.smallest_at(by + 1)
    heads = dead.after(given.args["after"], limit)
    walked = [job_id for job_id in heads if job_id < minted_later]
    ripe = [job_id for job_id in walked if _died_by(script, job_id, by)]
    for job_id in ripe:
        dead.remove(job_id)
        delete_job(space, script.names, job_id)
    return [b"purged", len(ripe), _next(walked, limit)]


def _died_by(script: Script, job_id: bytes, by: int) -> bool:
    """Whether a job that was minted by then has died by then too. Without `died_at` its minting is what counts.

    A row that says another state is a job that lives elsewhere: its id was left here as a ghost and admitted again.
    """
    job = inspect_job(script, job_id)
    if not isinstance(job, Job):
        return True
    return (job.row.get(b"state") or b"dead") == b"dead" and job.row.get_int(b"died_at", by) <= by


def _revive(dead: ZSet, job: Job, *, fresh: bool) -> None:
    dead.remove(job.id)
    job.row.remove(b"last_error", b"died_at", b"cancel")
    if fresh:
        job.row.set(b"unspent", job.token)
        job.row.remove(b"stalled")
    make_ready(job)


def _next(walked: Sequence[bytes], limit: int) -> bytes:
    """Return where the next slice begins after, empty when this one reached the end."""
    return walked[-1] if walked and len(walked) == limit else b""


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
