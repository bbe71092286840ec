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
"""The keys beside a row that live and die with the job (docs/wire.md, rule 8)."""

MAX_FREE_EXPIRIES: Final = 12
"""For so many attempts after the lapse that left a job its last one, a lapse before `begin` spends nothing."""

STALE: Final = "EMQSTALE the token is not that of a current holder"


class NoJob(Enum):
    """What an id in a set can be instead of a job."""

    GHOST = "the row is absent, or lacks `attempts`"
    CORRUPT = "the row is a key of another kind than hash"


@dataclass(frozen=True, slots=True)
class Job:
    """A job in hand: its row, and the script that has it in hand."""

    id: bytes
    row: Hash
    script: Script

    @property
    def space(self) -> Keyspace:
        """The database."""
        return self.script.space

    @property
    def names(self) -> KeyNames:
        """The keys of its queue."""
        return self.script.names

    @property
    def ready_set(self) -> ReadySet:
        """Where it waits when it is ready. Raises `CorruptDataError`."""
        return self.script.ready_set(self.group)

    def validate_ready_set(self) -> Self:
        """Return the job once all that taking it out of its place may write is judged. Raises `CorruptDataError`."""
        self.script.ready_set(self.group)
        return self

    def validate_requeue(self) -> Self:
        """Return the job once all that making it ready may write is judged. Raises `CorruptDataError`."""
        self.script.ready_set_for_insert(self.group)
        return self

    @property
    def is_ready(self) -> bool:
        """Whether it waits to be served. Raises `CorruptDataError`."""
        ready = self.ready_set.ready
        return ready is not None and self.id in ready

    @property
    def token(self) -> bytes:
        """The current attempt's number, as the text that a holder has to show."""
        made = self.row.get(b"attempts")
        return b"0" if made is None else made

    @property
    def state(self) -> bytes:
        """The state that the row says."""
        return self.row.get(b"state") or b""

    @property
    def group(self) -> bytes | None:
        """The job's group, None for the flat set."""
        return self.row.get(b"group")

    @property
    def counted_attempts(self) -> int:
        """How many attempts count against a cap (docs/wire.md, rule 5)."""
        return self.row.require_int(b"attempts") - self.row.require_int(b"unspent")

    def is_exhausted(self, otherwise: int | None, *, after: int = 0) -> bool:
        """Whether no attempt is left, or none `after` so many more, under the job's own cap, or else the caller's.

        Without any cap there is always one. Raises `NotAnIntegerError`.
        """
        spent = self.counted_attempts + after
        cap = self.row.require_int(b"max_attempts") if b"max_attempts" in self.row else otherwise
        return cap is not None and spent >= cap

    @property
    def is_expiry_free(self) -> bool:
        """Whether a lapse spends nothing, since the last attempt was to come and has not begun."""
        marked = parse_int(self.row.get(b"lapsed") or b"0") or 0
        return 0 < marked < self.row.require_int(b"attempts") <= marked + MAX_FREE_EXPIRIES

    def has_token(self, token: bytes) -> bool:
        """Whether this is the current attempt's token (docs/wire.md, rule 4). 0 is no attempt: nobody has claimed."""
        return token == self.token and token != b"0"


def load_job(script: Script, job: bytes) -> Job | None:
    """Take a job in hand; None when there is none (rule 2). Raises `KeyTypeError` for a broken row (rule 3)."""
    row = script.space.hash(script.names.row(job))
    return Job(job, row, script) if b"attempts" in row else None


def inspect_job(script: Script, job: bytes) -> Job | NoJob:
    """Take a job in hand for a bulk transition, which a broken row must not stop (rule 3)."""
    if has_corrupt_row(script, job):
        return NoJob.CORRUPT
    return load_job(script, job) or NoJob.GHOST


def has_corrupt_row(script: Script, job: bytes) -> bool:
    """Whether the key of the row holds something that is no hash."""
    try:
        script.space.hash(script.names.row(job))
    except KeyTypeError:
        return True
    return False


def corrupt_row_error(job: bytes) -> ErrorReply:
    """Return the refusal of a transition that met a broken row."""
    return ErrorReply(f"WRONGTYPE the row of {job.decode('utf-8', 'replace')} is not a hash")


def bury_corrupt_rows(script: Script, broken: Iterable[bytes]) -> None:
    """Put ids whose row is broken to dead, and write nothing to the row (rule 3)."""
    for job in broken:
        script.zset(b"dead").add(job, 0)


def lane_error(job: Job) -> CorruptDataError | None:
    """Return what keeps a job's lane from being written, None for a sound lane and for an ungrouped job."""
    return None if job.group is None else job.script.lane(job.group).error


def bury_as_corrupt(job: Job, damage: CorruptDataError) -> None:
    """Put a job that cannot be served to dead with the reason (rule 3). Nothing is counted, and no parent is told."""
    job.script.zset(b"dead").add(job.id, 0)
    job.row.set(b"last_error", damage.text)
    job.row.set(b"state", b"dead")
    job.row.set(b"died_at", job.space.now_ms)


def leave_active(active: ZSet, job: Job) -> None:
    """Step `L(id, g)`: take a job out of flight, or out of its ready set when its lease lapsed (protocol 0)."""
    place = job.ready_set
    if active.remove(job.id):
        place.fly(-1)
    else:
        place.take_out(job.id)


def make_ready(job: Job) -> None:
    """Put a job where it waits to be served (rule 7: W8)."""
    job.ready_set.put(job.id)
    job.row.set(b"state", b"pending")


def delete_job(space: Keyspace, names: KeyNames, job: bytes) -> None:
    """Delete a row, of whatever kind, and all that belongs to it (rule 8: W39)."""
    space.delete(names.row(job))
    for what in JOB_SUBKEYS:
        space.delete(names.subkey(job, what))


MAX_REPLY_BYTES: Final = 4 * 1024 * 1024
"""How many bytes that were read a reply ends behind."""


def describe_jobs(space: Keyspace, given: CallArgs, tell: Callable[[Job], tuple[Reply, int]]) -> Reply:
    """Return of each of the first ids what is told, gone or broken. `tell` also says how many bytes it has read."""
    script, answers, weight = Script(space, given.names), list[Reply](), 0
    for (job_id,) in given.more_args:
        found = inspect_job(script, job_id)
        if isinstance(found, NoJob):
            answers.append(b"gone" if found is NoJob.GHOST else b"broken")
            continue
        answer, read_bytes = tell(found)
        answers.append(answer)
        weight += read_bytes
        if weight > MAX_REPLY_BYTES:
            break
    return answers
