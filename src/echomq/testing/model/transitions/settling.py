"""Endings and renewals by the holder of an attempt (protocol 4.6, 4.7, 4.8, 4.12; docs/wire.md).

All of them are fenced: the token must be the current one, and the job must still be the holder's to decide about (rule
4: W5, W9, W10). A late ending after a lapse counts as long as nobody has claimed the job again.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.flows import Parent, load_parent
from echomq.testing.model.lib.jobs import STALE, Job, NoJob, delete_job, inspect_job, leave_active, load_job, make_ready
from echomq.testing.model.lib.lanes import KeyNames
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.base import CorruptDataError
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet
from echomq.testing.model.transitions.admission import due_at, is_job_id

__all__ = ["BODIES", "DeadLetter", "may_acknowledge"]


def may_acknowledge(active: ZSet, job: Job, token: bytes) -> bool:
    """Rule 4: the token is right, and the job is leased or back in its ready set since. Raises `CorruptDataError`."""
    return job.has_token(token) and (job.validate_ready_set().id in active or job.is_ready)


def _leases_of_holder(space: Keyspace, given: CallArgs, job: Job) -> ZSet | None:
    """Return the leases, None for whoever does not hold the job, which is told first. Raises `CorruptDataError`."""
    if not job.has_token(given.args["token"]):
        return None
    active = space.zset(given.keys["active"])
    return active if may_acknowledge(active, job, given.args["token"]) else None


# --- complete -------------------------------------------------------------------------------------------------------


def complete(space: Keyspace, given: CallArgs) -> Reply:
    """Retire a job. 1, 0 when it is gone, or EMQSTALE."""
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return 0
    active = _leases_of_holder(space, given, job)
    if active is None:
        return ErrorReply(STALE)
    _judge_count(space, job.names, b"completed")
    script.track_freed_slots(active)
    the = _Retirement.of(active, job)
    _retire(the, given.number("result_ttl_ms"), given.args["result"])
    script.flush()
    return 1


def complete_many(space: Keyspace, given: CallArgs) -> Reply:
    """Retire jobs, each on its own: for each in order `completed`, `gone`, `stale` or `broken`."""
    script, active = Script(space, given.names), space.zset(given.keys["active"])
    script.zset(b"pending")
    with suppress(CorruptDataError):
        script.track_freed_slots(active)
    in_hand: dict[bytes, _Retirement | CorruptDataError] = {}
    for job, token, _ttl, _result in given.more_args:
        found = inspect_job(script, job)
        if isinstance(found, Job) and job not in in_hand and found.has_token(token):
            try:
                if may_acknowledge(active, found, token):
                    in_hand[job] = _Retirement.of(active, found)
            except CorruptDataError as damage:
                in_hand[job] = damage
    answers: list[Reply] = [
        _complete_one(script, in_hand.get(job), job, token, int(ttl or b"0"), result)
        for job, token, ttl, result in given.more_args
    ]
    script.flush()
    return answers


def _complete_one(
    script: Script,
    in_hand: "_Retirement | CorruptDataError | None",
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
    if isinstance(in_hand, CorruptDataError):
        return b"broken"
    if in_hand is None or not may_acknowledge(in_hand.active, in_hand.job, token):
        return b"stale"
    _retire(in_hand, ttl_ms, result)
    return b"completed"


@dataclass(frozen=True, slots=True)
class _Retirement:
    """All that retiring one job writes, in hand."""

    active: ZSet
    job: Job
    parent: Parent | None

    @classmethod
    def of(cls, active: ZSet, job: Job) -> "_Retirement":
        return cls(active, job.validate_ready_set(), load_parent(job))


def _retire(the: _Retirement, result_ttl_ms: int, result: bytes) -> None:
    """Take the job out of flight, tell its parent, delete it, count it, and keep the result if that was asked for."""
    job, space = the.job, the.job.space
    attempts, watchers = job.token, Watchers(job)
    leave_active(the.active, job)
    if the.parent is not None:
        the.parent.completed(job, result or job.id)
    delete_job(space, job.names, job.id)
    _count(space, job.names, b"completed")
    if result_ttl_ms > 0:
        # A result of an earlier run, or a foreign value, is replaced: it must not keep the job from ending.
        key = job.names.subkey(job.id, b"result")
        space.delete(key)
        kept = space.hash(key)
        kept.set(b"result", result)
        kept.set(b"attempts", attempts)
        kept.set(b"completed_at", space.now_ms)
        kept.expire_in(result_ttl_ms)
    watchers.told_of_result(result)


# --- retry ----------------------------------------------------------------------------------------------------------


def retry(space: Keyspace, given: CallArgs) -> Reply:
    """End an attempt with an error: `scheduled` for another one, or `dead` when none is left; or EMQSTALE."""
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return ErrorReply("EMQSTALE job gone")
    active, error, most = _leases_of_holder(space, given, job), given.args["reason"], given.number("max_attempts")
    if active is None:
        return ErrorReply(STALE)
    if most == 0 or job.is_exhausted(most):
        _judge_count(space, job.names, b"failed")
        death = DeadLetter.of(job)
        script.track_freed_slots(active)
        leave_active(active, job)
        death.come(error)
        script.flush()
        return b"dead"
    script.track_freed_slots(active)
    waiting = space.zset(given.keys["schedule"])
    leave_active(active, job)
    job.row.set(b"last_error", error)
    job.row.set(b"state", b"scheduled")
    waiting.add(job.id, space.now_ms + given.number("delay_ms"))
    script.flush()
    return b"scheduled"


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """All that the death of one job writes, in hand: the end of a job without attempts left, by retry or by reap."""

    job: Job
    parent: Parent | None
    dead: ZSet

    @classmethod
    def of(cls, job: Job) -> "DeadLetter":
        """Take it in hand. Raises `CorruptDataError`."""
        return cls(job, load_parent(job), job.script.zset(b"dead"))

    def come(self, error: bytes) -> None:
        """Put the job, which is out of flight, to dead with its error; count it; tell its parent (rule 9: W14)."""
        row, space = self.job.row, self.job.space
        row.set(b"last_error", error)
        row.set(b"state", b"dead")
        row.set(b"died_at", space.now_ms)
        self.dead.add(self.job.id, 0)
        _count(space, self.job.names, b"failed")
        if self.parent is not None:
            self.parent.died(self.job, error, now_ms=space.now_ms)
        Watchers(self.job).told_of_death(error)


def _judge_count(space: Keyspace, names: KeyNames, metric: bytes) -> None:
    """Judge a metric before it is raised. For single jobs; a batch goes on uncounted. Raises `CorruptDataError`."""
    space.hash(names.key(b"metrics:" + metric)).require_int(b"count")


def _count(space: Keyspace, names: KeyNames, metric: bytes) -> None:
    with suppress(CorruptDataError):
        space.hash(names.key(b"metrics:" + metric)).increment(b"count", 1)


# --- release, delay -------------------------------------------------------------------------------------------------


def release(space: Keyspace, given: CallArgs) -> Reply:
    """Give a leased job back with the attempt not spent: [released], [stale] or [gone]."""
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return [b"gone"]
    if not job.has_token(given.args["token"]):
        return [b"stale"]
    active = space.zset(given.keys["active"])
    job.row.require_int(b"unspent")
    job.validate_requeue()
    script.track_freed_slots(active)
    if job.id not in active:
        return [b"stale"]
    leave_active(active, job)
    job.row.increment(b"unspent", 1)
    if given.args["unbegun"] == b"1":
        job.row.set(b"unbegun", job.row.get_int(b"unbegun") + 1)
    make_ready(job)
    script.flush()
    return [b"released"]


def delay(space: Keyspace, given: CallArgs) -> Reply:
    """Postpone a job by its holder: 1, EMQSTALE (`job gone` when it is) or EMQKIND. Step L comes first (W6)."""
    job_id = given.args["id"]
    if not is_job_id(job_id):
        return ErrorReply(f"EMQKIND {job_id.decode('utf-8', 'replace')} does not begin with JOB")
    script = Script(space, given.names)
    job = load_job(script, job_id)
    if job is None:
        return ErrorReply("EMQSTALE job gone")
    active = _leases_of_holder(space, given, job)
    if active is None:
        return ErrorReply(STALE)
    waiting = space.zset(given.keys["schedule"])
    if given.args["unspent"] == b"1":
        job.row.require_int(b"unspent")
    script.track_freed_slots(active)
    leave_active(active, job)
    if given.args["unspent"] == b"1":
        job.row.increment(b"unspent", 1)
    if given.args["unknown"]:
        job.row.set(b"unknown", b"%d %b" % (given.number("unknown"), job.token))
    job.row.set(b"state", b"scheduled")
    waiting.add(job.id, due_at(space, given))
    script.flush()
    return 1


# --- extend ---------------------------------------------------------------------------------------------------------


def extend(space: Keyspace, given: CallArgs) -> Reply:
    """Move a lease forward: 1, -1 when the job is gone, or EMQSTALE. What is not leased is not revived (W5)."""
    script = Script(space, given.names)
    job = load_job(script, given.args["id"])
    if job is None:
        return -1
    if not job.has_token(given.args["token"]) or job.id not in (active := space.zset(given.keys["active"])):
        return ErrorReply(STALE)
    active.add(job.id, space.now_ms + given.number("lease_ms"))
    return 1


def extend_many(space: Keyspace, given: CallArgs) -> Reply:
    """Move leases forward, all to one deadline: the ids that could not be, whatever the reason."""
    script, active = Script(space, given.names), space.zset(given.keys["active"])
    until = space.now_ms + given.number("lease_ms")
    found = {job_id: inspect_job(script, job_id) for job_id, _ in given.more_args}
    not_extended = []
    for job_id, token in given.more_args:
        job = found[job_id]
        if isinstance(job, NoJob) or not job.has_token(token) or job_id not in active:
            not_extended.append(job_id)
        else:
            active.add(job_id, until)
    return not_extended


BODIES: Final[Bodies] = {
    "complete": complete,
    "complete_many": complete_many,
    "retry": retry,
    "release": release,
    "delay": delay,
    "extend": extend,
    "extend_many": extend_many,
}
