"""Admission: enqueue, genqueue, enqueue_many, schedule (protocol 4.1, 4.2, 4.16.1; docs/wire.md)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.jobs import corrupt_row_error, has_corrupt_row
from echomq.testing.model.lib.lanes import ReadySet
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash, ZSet

__all__ = ["BODIES", "due_at", "is_job_id"]


def enqueue(space: Keyspace, given: CallArgs) -> Reply:
    """Admit one job that is ready to run. 1, 0 for a duplicate, or EMQKIND: policy, then existence, then write.

    With the key `wake`, one wake-up is left when no token lies there (rule 12).
    """
    script = Script(space, given.names)
    answer = _admit_one(script, given, lambda: _ready_place(script, given), b"pending", None)
    if answer == 1 and "wake" in given.keys:
        script.flush()
    return answer


def genqueue(space: Keyspace, given: CallArgs) -> Reply:
    """Admit one job that is ready to run into a lane. As `enqueue`; without the key `lanes` just what is published."""
    script, group = Script(space, given.names), given.args["group"]
    answer = _admit_one(script, given, lambda: script.ready_set(group), b"pending", group)
    if answer == 1:
        script.flush(published="lanes" not in given.keys)
    return answer


def schedule(space: Keyspace, given: CallArgs) -> Reply:
    """Admit one job that waits for an instant, for its lane when it has a group. As `enqueue`, at the due ms.

    With the key `wake`, a job that is the first of all leaves one wake-up, so that somebody watches for it.
    """
    script, due, wakes = Script(space, given.names), due_at(space, given), "wake" in given.keys

    def place() -> "_Schedule":
        if wakes:
            space.list(given.keys["wake"])
        return _Schedule(space.zset(given.keys["schedule"]), due)

    answer = _admit_one(script, given, place, b"scheduled", given.args["group"] or None)
    if answer == 1 and wakes and space.zset(given.keys["schedule"]).heads(1) == (given.args["id"],):
        script.push_wakeups(worth=1)
    return answer


def enqueue_many(space: Keyspace, given: CallArgs) -> Reply:
    """Admit jobs in one step: 1 or 0 for each in order. One foreign id refuses them all, and nothing is written.

    So does one broken row, and one damaged lane of a job that is to be admitted.
    """
    script = Script(space, given.names)
    fresh: set[bytes] = set()
    for job, _payload, _cap, group in given.more_args:
        if not is_job_id(job):
            return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} is no job id")
        if has_corrupt_row(script, job):
            return corrupt_row_error(job)
        if b"attempts" not in space.hash(given.names.row(job)) and job not in fresh:
            script.ready_set_for_insert(group or None)
            fresh.add(job)
    answers: list[Reply] = []
    for job, payload, cap, group in given.more_args:
        row = space.hash(given.names.row(job))
        answers.append(0 if b"attempts" in row else 1)
        if b"attempts" not in row:
            _admit(row, script.ready_set(group or None), job, b"pending", payload, cap, group or None)
    script.flush()
    return answers


def is_job_id(job: bytes) -> bool:
    """Whether a server takes the id for a job's: the first three bytes decide (protocol 1.4)."""
    return job.startswith(b"JOB")


def due_at(space: Keyspace, given: CallArgs) -> int:
    """Return the instant that `mode` and `value` name: ``in`` counts from the server's clock, ``at`` is absolute."""
    value = given.number("value")
    return space.now_ms + value if given.args["mode"] == b"in" else value


class _Target(Protocol):
    """Where an admitted job is put."""

    def put(self, job: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class _Schedule:
    """The set `schedule` at one instant."""

    waiting: ZSet
    due_ms: int

    def put(self, job: bytes) -> None:
        self.waiting.add(job, self.due_ms)


def _ready_place(script: Script, given: CallArgs) -> ReadySet:
    return script.ready_set_for_insert(None) if "wake" in given.keys else script.ready_set(None)


def _admit_one(
    script: Script, given: CallArgs, target: Callable[[], _Target], state: bytes, group: bytes | None
) -> Reply:
    """Admit one job where `target` says, which is asked, and may raise `Damage`, when there is something to write."""
    job = given.args["id"]
    if not is_job_id(job):
        return ErrorReply(f"EMQKIND {job.decode('utf-8', 'replace')} does not begin with JOB")
    if has_corrupt_row(script, job):
        return corrupt_row_error(job)
    row = script.space.hash(given.keys["job"])
    if b"attempts" in row:
        return 0
    _admit(row, target(), job, state, given.args["payload"], given.args["max_attempts"], group)
    return 1


def _admit(
    row: Hash, target: _Target, job: bytes, state: bytes, payload: bytes, cap: bytes, group: bytes | None
) -> None:
    row.delete()  # a skeleton is no job, and must not make its id a duplicate for ever (rule 2: W4, W36)
    target.put(job)
    row.set(b"state", state)
    row.set(b"attempts", 0)
    row.set(b"payload", payload)
    if group is not None:
        row.set(b"group", group)
    if cap:
        row.set(b"max_attempts", cap)


BODIES: Final[Bodies] = {
    "enqueue": enqueue,
    "genqueue": genqueue,
    "enqueue_many": enqueue_many,
    "schedule": schedule,
}
