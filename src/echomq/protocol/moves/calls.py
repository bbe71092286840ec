"""The three steps of a move, and the queries that find interrupted moves and moved jobs."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.call import Arg, Call, Reply, Transition
from echomq.protocol.decoding import (
    MalformedReplyError,
    decode_bytes,
    decode_count_reply,
    decode_job_id,
    decode_job_ids,
    decode_list,
    decode_per_job,
    decode_text,
)
from echomq.protocol.enqueue.options import encode_options
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.moves.records import JobCopy, Move
from echomq.protocol.states import StoredState

MAX_MOVE_SIZE: Final = 100
"""The number of jobs in one move."""

MOVABLE: Final = "movable"
"""The verdict of a check for a job that nothing keeps in its queue."""

# Each step must be as durable as the application's jobs before the next one runs, or a failover could undo only one.
BEGIN_MOVE = Transition(
    name="begin_move",
    keys=("moves", "base"),
    args=("move_id", "target", "state"),
    more_args=("id",),
    idempotent=True,
    confirm="always",
    registry="adds",
)


def begin_move(
    keys: QueueKeys, move_id: str, target: QueueKeys, state: StoredState, job_ids: Sequence[JobId]
) -> Call[tuple[JobCopy | str, ...]]:
    """Detach those of the jobs that are in `state`, and return for each its copy or the reason why it stays.

    The reply stops after 4 MiB, with at least one verdict. Safe to retry.

    Args:
        keys: The queue's keys.
        move_id: A name that no other move has. If it is empty, nothing is detached and `MOVABLE` replaces the copies.
        target: The queue or shard that receives the jobs.
        state: Pending, scheduled or dead.
        job_ids: Up to `MAX_MOVE_SIZE` jobs.
    """
    check_number("the number of jobs", len(job_ids), minimum=1, maximum=MAX_MOVE_SIZE)
    if state not in (StoredState.PENDING, StoredState.SCHEDULED, StoredState.DEAD):
        raise InvalidOptionError("state", state, "pending, scheduled or dead")
    args: tuple[Arg, ...] = (move_id.encode(), target.wire_name.encode(), state.encode(), *job_ids)
    return BEGIN_MOVE.for_queue(keys, args, partial(decode_per_job, _decode_entry, job_ids))


def _decode_entry(_job_id: JobId, entry: Reply) -> JobCopy | str:
    return decode_text(entry) if isinstance(entry, bytes) else _decode_copy(entry)


def _decode_copy(entry: Reply) -> JobCopy:
    match entry:
        case [job_id, bytes(state), bytes(due), fields, logs, output]:
            lists = (tuple(decode_list(decode_bytes, values)) for values in (fields, logs, output))
            return JobCopy(decode_job_id(job_id), state, due, *lists)
        case _:
            raise MalformedReplyError


ACCEPT_MOVE = Transition(
    name="accept_move",
    keys=("receipt", "base"),
    args=(),
    more_args=("value",),
    idempotent=True,
    retry="resend",
    confirm="always",
    registry="adds",
)


def accept_move(keys: QueueKeys, move_id: str, jobs: Sequence[JobCopy]) -> Call[tuple[JobId, ...]]:
    """Store the jobs of a move in its target, and return those that it has accepted. Safe to retry for 30 days."""
    args: list[Arg] = []
    for job in jobs:
        row = dict(zip(job.fields[::2], job.fields[1::2], strict=False))
        options = encode_options(row.get(b"payload", b""))
        args += (job.job_id, job.state, job.due, options, len(job.fields), *job.fields, len(job.logs), *job.logs)
        args += (len(job.output), *job.output)
    return ACCEPT_MOVE.for_queue(keys, args, decode_job_ids, receipt=keys.move_receipt(move_id))


FINISH_MOVE = Transition(
    name="finish_move", keys=("moves", "base"), args=("move_id",), more_args=("id",), idempotent=True
)


def finish_move(keys: QueueKeys, move_id: str, accepted: Sequence[JobId]) -> Call[int]:
    """Delete the detached jobs that the target has accepted, and put the others back. Returns the number deleted.

    Call it only with the verdict of `accept_move`. Safe to retry.
    """
    return FINISH_MOVE.for_queue(keys, (move_id.encode(), *accepted), decode_count_reply)


# Confirmed like a write, because the client that began the move may not have waited for that.
READ_MOVE = Transition(
    name="read_move", keys=("moves", "base"), args=("after",), idempotent=True, confirm="always", registry="adds"
)


def read_move(keys: QueueKeys, *, after: str = "") -> Call[Move | None]:
    """Return the unfinished move that follows the move id `after`, if there is one. Read-only."""
    return READ_MOVE.for_queue(keys, (after.encode(),), _decode_move)


def _decode_move(reply: Reply) -> Move | None:
    match reply:
        case []:
            return None
        case [move_id, target, jobs]:
            keys = _decode_target(target) if target else None
            return Move(decode_text(move_id), keys, tuple(decode_list(_decode_copy, jobs)))
        case _:
            raise MalformedReplyError


def _decode_target(reply: Reply) -> QueueKeys:
    return QueueKeys.from_key(b"emq:{%b}:" % decode_bytes(reply))


LIST_MOVE_TARGETS = Transition(name="list_move_targets", keys=("moved_to",), args=(), idempotent=True)


def list_move_targets(keys: QueueKeys) -> Call[list[QueueKeys]]:
    """Return the last 256 queues or shards to which jobs were moved. Read-only."""
    return LIST_MOVE_TARGETS.for_queue(keys, (), partial(decode_list, _decode_target))
