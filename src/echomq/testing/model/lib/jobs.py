"""What an id stands for, and the moves that many transitions share (docs/wire.md, rules 2 to 5, 7, 8).

Taking a job in hand reads its row and judges its numbers. What else a move will write is taken in hand by the body that
makes it: a key that a call has no need of does not disturb it, whatever it holds.

What a call tells of each job that it names, and where such a reply ends.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final, Self

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.lanes import KeyNames, ReadySet
from echomq.testing.model.lib.script import CallArgs, Script
from echomq.testing.model.store.base import CorruptDataError, KeyTypeError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash, ZSet

__all__ = [
    "JOB_SUBKEYS",
    "MAX_REPLY_BYTES",
    "STALE",
    "Job",
    "NoJob",
    "bury_as_corrupt",
    "bury_corrupt_rows",
    "corrupt_row_error",
    "delete_job",
    "describe_jobs",
    "has_corrupt_row",
    "inspect_job",
    "lane_error",
    "leave_active",
    "load_job",
    "make_ready",
]


JOB_SUBKEYS: Final = (b"logs", b"lock", b"dependencies", b"processed", b"failed", b"unsuccessful")
"""Suffixes of the keys that are deleted together with a job's row."""

MAX_FREE_EXPIRIES: Final = 12
"""How often the lease of a final attempt may expire before `begin` without the attempt being counted."""

STALE: Final = "EMQSTALE the token is not that of a current holder"


class NoJob(Enum):
    """Why an id does not refer to a usable job."""

    GHOST = "the row is absent, or lacks `attempts`"
    CORRUPT = "the row is not a hash"


@dataclass(frozen=True, slots=True)
class Job:
    """A job's row, loaded for the duration of one transition."""

    id: bytes
    row: Hash
    script: Script

    @property
    def space(self) -> Keyspace:
        """The database."""
        return self.script.space

    @property
    def names(self) -> KeyNames:
        """The key names of the job's queue."""
        return self.script.names

    @property
    def ready_set(self) -> ReadySet:
        """The lane or flat set in which the job waits when ready. Raises `CorruptDataError`."""
        return self.script.ready_set(self.group)

    def validate_ready_set(self) -> Self:
        """Validate the keys needed to remove the job from its ready set. Raises `CorruptDataError`."""
        self.script.ready_set(self.group)
        return self

    def validate_requeue(self) -> Self:
        """Validate the keys needed to make the job ready. Raises `CorruptDataError`."""
        self.script.ready_set_for_insert(self.group)
        return self

    @property
    def is_ready(self) -> bool:
        """Whether the job is in its ready set. Raises `CorruptDataError`."""
        ready = self.ready_set.ready
        return ready is not None and self.id in ready

    @property
    def token(self) -> bytes:
        """The current fencing token, which is the attempt number."""
        attempts = self.row.get(b"attempts")
        return b"0" if attempts is None else attempts

    @property
    def state(self) -> bytes:
        """The row's `state` field."""
        return self.row.get(b"state") or b""

    @property
    def group(self) -> bytes | None:
        """The job's group, None for the flat set."""
        return self.row.get(b"group")

    @property
    def counted_attempts(self) -> int:
        """The number of attempts that count toward `max_attempts`."""
        return self.row.require_int(b"attempts") - self.row.require_int(b"unspent")

    def is_exhausted(self, default_max: int | None, *, after: int = 0) -> bool:
        """Return whether the job has no attempts left, or would have none `after` that many more.

        The job's own limit overrides `default_max`. With neither, attempts are unlimited. Raises `NotAnIntegerError`.
        """
        counted = self.counted_attempts + after
        max_attempts = self.row.require_int(b"max_attempts") if b"max_attempts" in self.row else default_max
        return max_attempts is not None and counted >= max_attempts

    @property
    def is_expiry_free(self) -> bool:
        """Whether this is a final attempt that has not started, so that a lease expiry does not count."""
        marked = parse_int(self.row.get(b"lapsed") or b"0") or 0
        return 0 < marked < self.row.require_int(b"attempts") <= marked + MAX_FREE_EXPIRIES

    def has_token(self, token: bytes) -> bool:
        """Return whether `token` is the current fencing token. 0 never is: it means the job was never claimed."""
        return token == self.token and token != b"0"


def load_job(script: Script, job: bytes) -> Job | None:
    """Load a job, or return None if it does not exist. Raises `KeyTypeError` if its row is not a hash."""
    row = script.space.hash(script.names.row(job))
    return Job(job, row, script) if b"attempts" in row else None


def inspect_job(script: Script, job: bytes) -> Job | NoJob:
    """Load a job without raising, for batch transitions that must continue past a corrupt row."""
    if has_corrupt_row(script, job):
        return NoJob.CORRUPT
    return load_job(script, job) or NoJob.GHOST


def has_corrupt_row(script: Script, job: bytes) -> bool:
    """Return whether the job's key holds something other than a hash."""
    try:
        script.space.hash(script.names.row(job))
    except KeyTypeError:
        return True
    return False


def corrupt_row_error(job: bytes) -> ErrorReply:
    """Return the error reply for a corrupt row. Workers parse its prefix."""
    return ErrorReply(f"WRONGTYPE the row of {job.decode('utf-8', 'replace')} is not a hash")


def bury_corrupt_rows(script: Script, corrupt: Iterable[bytes]) -> None:
    """Add ids to `dead` without writing to their rows."""
    for job in corrupt:
        script.zset(b"dead").add(job, 0)


def lane_error(job: Job) -> CorruptDataError | None:
    """Return the error that makes the job's lane unwritable, if any."""
    return None if job.group is None else job.script.lane(job.group).error


def bury_as_corrupt(job: Job, error: CorruptDataError) -> None:
    """Dead-letter a job that cannot be served, without updating metrics or notifying its parent."""
    job.script.zset(b"dead").add(job.id, 0)
    job.row.set(b"last_error", error.text)
    job.row.set(b"state", b"dead")
    job.row.set(b"died_at", job.space.now_ms)


def leave_active(active: ZSet, job: Job) -> None:
    """Remove a job from `active`, or from its ready set if it was already reaped."""
    place = job.ready_set
    if active.remove(job.id):
        place.adjust_in_flight(-1)
    else:
        place.discard(job.id)


def make_ready(job: Job) -> None:
    """Put a job in its lane or in the flat set."""
    job.ready_set.put(job.id)
    job.row.set(b"state", b"pending")


def delete_job(space: Keyspace, names: KeyNames, job: bytes) -> None:
    """Delete a job's row, whatever its type, and its subkeys."""
    space.delete(names.row(job))
    for suffix in JOB_SUBKEYS:
        space.delete(names.subkey(job, suffix))


MAX_REPLY_BYTES: Final = 4 * 1024 * 1024
"""A batch reply is truncated once this many bytes have been read."""


def describe_jobs(space: Keyspace, call: CallArgs, describe: Callable[[Job], tuple[Reply, int]]) -> Reply:
    """Reply with a description of each requested job, or `gone` or `broken`.

    `describe` returns the description and the number of bytes it read.
    """
    script, replies, total_bytes = Script(space, call.names), list[Reply](), 0
    for (job_id,) in call.more_args:
        found = inspect_job(script, job_id)
        if isinstance(found, NoJob):
            replies.append(b"gone" if found is NoJob.GHOST else b"broken")
            continue
        reply, read_bytes = describe(found)
        replies.append(reply)
        total_bytes += read_bytes
        if total_bytes > MAX_REPLY_BYTES:
            break
    return replies
