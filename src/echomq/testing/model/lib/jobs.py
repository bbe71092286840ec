"""Loading jobs, and the state changes that several transitions share.

A job's *row* is the hash that stores it. A *ghost* is an id in a set whose row is missing or partial.

Loading a job reads only its row. Each transition validates the other keys it needs, so a corrupt key does not affect
calls that do not use it.
"""

import json
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final, Self

from echomq.errors import InvalidIdError
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.decoding import decode_priority
from echomq.protocol.ids import JobId
from echomq.testing.model.lib.lanes import KeyNames, ReadySet
from echomq.testing.model.lib.script import CallArgs, ScriptRun, try_read
from echomq.testing.model.store.base import CorruptDataError, KeyTypeError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash, ZSet

__all__ = [
    "DEFAULT_BATCH_SIZE",
    "JOB_SUBKEYS",
    "MAX_REPLY_BYTES",
    "STALE",
    "Job",
    "NoJob",
    "abandon_workflow",
    "as_text",
    "bury_as_corrupt",
    "bury_corrupt_rows",
    "check_write_access",
    "child_lost",
    "corrupt_row_error",
    "delete_job",
    "describe_jobs",
    "due_at",
    "has_corrupt_row",
    "ids_with_status",
    "increment_metric",
    "inspect_job",
    "is_job_id",
    "lane_error",
    "leave_active",
    "load_job",
    "make_ready",
    "next_cursor",
    "ready_since",
    "request_cancellation",
    "requeue_dead",
    "sample_priorities",
    "stored_priority",
]


JOB_SUBKEYS: Final = (b"logs", b"lock", b"dependencies", b"processed", b"failed", b"unsuccessful")
"""Suffixes of the keys that are deleted together with a job's row."""

MAX_FREE_EXPIRIES: Final = 12
"""How often the lease of a final attempt may expire before `mark_started` without the attempt being counted."""

STALE: Final = "EMQSTALE the token is not the current one, or the job is not leased"

MAX_REPLY_BYTES: Final = 4 * 1024 * 1024
"""A batch reply is truncated once this many bytes have been read."""

DEFAULT_BATCH_SIZE: Final = 100
"""Default number of ids processed by one call of a batch transition."""

_INVALID_UTF8: Final = re.compile("[\udc80-\udcff]")


class NoJob(Enum):
    """Why an id does not refer to a usable job."""

    GHOST = "the row is absent, or lacks `attempts`"
    CORRUPT = "the row is not a hash"


@dataclass(frozen=True, slots=True)
class Job:
    """A job's row, loaded for the duration of one transition."""

    id: bytes
    row: Hash
    script: ScriptRun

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

    def is_exhausted(self, default_limit: int | None, *, after: int = 0) -> bool:
        """Return whether the job has no attempts left, or would have none `after` that many more.

        The job's own limit overrides `default_limit`. With neither, attempts are unlimited. Raises `NotAnIntegerError`.
        """
        counted = self.counted_attempts + after
        max_attempts = self.row.require_int(b"max_attempts") if b"max_attempts" in self.row else default_limit
        return max_attempts is not None and counted >= max_attempts

    @property
    def is_expiry_free(self) -> bool:
        """Whether this is a final attempt that has not started, so that a lease expiry does not count."""
        marked = parse_int(self.row.get(b"lapsed") or b"0") or 0
        return 0 < marked < self.row.require_int(b"attempts") <= marked + MAX_FREE_EXPIRIES

    def has_token(self, token: bytes) -> bool:
        """Return whether `token` is the current fencing token. 0 never is: it means the job was never claimed."""
        return token == self.token and token != b"0"


def load_job(script: ScriptRun, job: bytes) -> Job | None:
    """Load a job, or return None if it does not exist. Raises `KeyTypeError` if its row is not a hash."""
    row = script.space.hash(script.names.row(job))
    return Job(job, row, script) if b"attempts" in row else None


def inspect_job(script: ScriptRun, job: bytes) -> Job | NoJob:
    """Load a job without raising, for batch transitions that must continue past a corrupt row."""
    if has_corrupt_row(script, job):
        return NoJob.CORRUPT
    return load_job(script, job) or NoJob.GHOST


def has_corrupt_row(script: ScriptRun, job: bytes) -> bool:
    """Return whether the job's key holds something other than a hash."""
    try:
        script.space.hash(script.names.row(job))
    except KeyTypeError:
        return True
    return False


def corrupt_row_error(job: bytes) -> ErrorReply:
    """Return the error reply for a corrupt row. Workers parse its prefix."""
    return ErrorReply(f"WRONGTYPE the row of {job.decode('utf-8', 'replace')} is not a hash")


def bury_corrupt_rows(script: ScriptRun, corrupt: Iterable[bytes]) -> None:
    """Add ids to `dead` without writing to their rows."""
    for job in corrupt:
        script.zset(b"dead").add(job, 0)


def lane_error(job: Job) -> CorruptDataError | None:
    """Return the error that makes the job's lane unwritable, if any."""
    return None if job.group is None else job.script.lane(job.group).error


def bury_as_corrupt(job: Job, error: CorruptDataError) -> None:
    """Dead-letter a job that cannot be served, without updating metrics."""
    child_lost(job.space, job.names, job.id, b"corrupt data")
    job.script.zset(b"dead").add(job.id, 0)
    job.row.set(b"last_error", error.text)
    job.row.set(b"state", b"dead")
    job.row.set(b"died_at", job.space.now_ms)


def child_lost(space: Keyspace, names: KeyNames, job: bytes, error: bytes) -> None:
    """Tell a flow parent through the outbox that its child will not run. A dead child has already been reported."""
    with suppress(CorruptDataError):
        row = space.hash(names.row(job))
        parent, queue = row.get(b"parent"), row.get(b"parent_queue")
        if parent is not None and row.get(b"state") != b"dead":
            policy = b"id" if row.get(b"parent_policy") == b"id" else b"fp"
            fields = (b"", b"fail", names.queue if queue is None else queue, parent, job, policy, error)
            space.list(names.key(b"flow:outbox")).push(b"\0".join(fields))


def abandon_workflow(space: Keyspace, names: KeyNames, job: bytes) -> None:
    """Have the next sweep cancel the workflow that a job is awaiting. Call it before deleting the job."""
    with suppress(CorruptDataError):
        row, due = space.hash(names.row(job)), space.zset(names.key(b"workflows:due"))
        _, separator, workflow = (row.get(b"awaited") or b"").rpartition(b" ")
        if row.get(b"state") == b"awaiting_children" and separator and workflow in due:
            due.add(workflow, 0)


def leave_active(active: ZSet, job: Job) -> None:
    """Remove a job from `active`, or from its ready set if it was already reaped."""
    ready_set = job.ready_set
    if active.remove(job.id):
        ready_set.adjust_in_flight(-1)
    else:
        ready_set.discard(job.id)


def stored_priority(row: Hash) -> int:
    """Return the `priority` field of a job or a schedule, or 0 if it is missing or invalid."""
    return decode_priority(row.get(b"priority"))


def make_ready(job: Job) -> None:
    """Put a job in its lane or in the flat set, at the priority in its row."""
    job.ready_set.put(job.id, stored_priority(job.row))
    job.row.set(b"state", b"pending")


def requeue_dead(dead: ZSet, job: Job, now_ms: int, *, reset_attempts: bool) -> None:
    """Make a dead job ready, and clear its error and any cancellation request."""
    dead.remove(job.id)
    job.row.remove(b"last_error", b"died_at", b"cancel", b"crashes")
    if reset_attempts:
        job.row.set(b"unspent", job.token)
        job.row.remove(b"stalled")
    job.row.set(b"ready_at", now_ms)
    make_ready(job)


def request_cancellation(job: Job, reason: bytes) -> None:
    """Ask the worker of an active job to stop it."""
    job.row.set(b"cancel", reason)
    event = {"event": "cancel", "job": as_text(job.id), "reason": as_text(reason)}
    message = json.dumps(event, ensure_ascii=False, separators=(",", ":"))
    job.space.publish(job.names.key(b"cancels"), message.encode())


def sample_priorities(pairs: Iterable[tuple[bytes, float]], depth: int) -> list[list[bytes]]:
    """Return the first `depth` ids of a ready set's highest priority, and the first 5 of its `depth - 1` lowest."""
    levels = [[job_id for job_id, _ in level] for _, level in groupby(pairs, itemgetter(1))]
    return [ids[:depth] for ids in levels[:1]] + [ids[:5] for ids in levels[:0:-1][: depth - 1]]


def ready_since(space: Keyspace, names: KeyNames, pairs: Iterable[tuple[bytes, float]], depth: int) -> int | None:
    """Return the earliest time at which one of the first jobs of a ready set's priorities became ready, if known."""
    times = [_first_ready(space, names, ids) for ids in sample_priorities(pairs, depth)]
    return min(filter(None, times), default=None)


def _first_ready(space: Keyspace, names: KeyNames, ids: Iterable[bytes]) -> int | None:
    times = []
    for job_id in ids:
        row, _ = try_read(partial(space.hash, names.row(job_id)))
        ready_at = None if row is None else row.get_int_or_none(b"ready_at")
        if ready_at is None:
            with suppress(InvalidIdError):
                times.append(JobId.parse(job_id).minted_at_ms)
                break
        elif ready_at > 0:
            times.append(ready_at)
    return min(times, default=None)


def delete_job(space: Keyspace, names: KeyNames, job: bytes) -> None:
    """Delete a job's row, whatever its type, and its subkeys."""
    space.delete(names.row(job))
    for suffix in JOB_SUBKEYS:
        space.delete(names.subkey(job, suffix))


def describe_jobs(space: Keyspace, call: CallArgs, describe: Callable[[Job], tuple[Reply, int]]) -> Reply:
    """Reply with a description of each requested job, or `gone` or `broken`.

    `describe` returns the description and the number of bytes it read.
    """
    script, replies, total_bytes = ScriptRun(space, call.names), list[Reply](), 0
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


def is_job_id(job: bytes) -> bool:
    """Return whether the id is in the job namespace. The server checks only the prefix."""
    return job.startswith(b"JOB")


def due_at(space: Keyspace, call: CallArgs) -> int:
    """Return the due time in Unix ms. Mode ``in`` is relative to the server clock; ``at`` is absolute."""
    value = call.integer("value")
    return space.now_ms + value if call.args["mode"] == b"in" else value


def check_write_access(row: Hash, call: CallArgs) -> Reply:
    """Return the reply that rejects a write to job data, or None to allow it. The fencing token is optional."""
    token = row.get(b"attempts")
    if token is None:
        return -1
    supplied = call.args["token"]
    return ErrorReply(STALE) if supplied and (supplied != token or supplied == b"0") else None


def ids_with_status(status: NoJob, job_ids: Sequence[bytes], found: Sequence[Job | NoJob]) -> list[bytes]:
    """Return the ids for which `inspect_job` returned this status."""
    return [job_id for job_id, item in zip(job_ids, found, strict=True) if item is status]


def increment_metric(space: Keyspace, names: KeyNames, metric: bytes) -> None:
    """Increment a metric, ignoring a corrupt counter."""
    with suppress(CorruptDataError):
        space.hash(names.key(b"metrics:" + metric)).increment(b"count", 1)


def next_cursor(scanned: Sequence[bytes], limit: int) -> bytes:
    """Return the cursor for the next batch, or an empty one at the end."""
    return scanned[-1] if scanned and len(scanned) == limit else b""


def as_text(value: bytes) -> str:
    """Decode bytes for a JSON event, replacing each invalid UTF-8 byte with U+FFFD."""
    return _INVALID_UTF8.sub("\ufffd", value.decode("utf-8", "surrogateescape"))
