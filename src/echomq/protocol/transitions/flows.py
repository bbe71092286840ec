"""Transitions for flows, in which a parent job waits for its children."""

from collections.abc import Sequence
from functools import partial

from echomq._utils.validation import check_number
from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_lane
from echomq.protocol.records import Children, Duplicate, Enqueued, FlowNode, Gone
from echomq.protocol.states import JobState
from echomq.protocol.transitions.enqueue import ENQUEUE_FLOW, decode_enqueue_many
from echomq.protocol.validation import check_batch, check_bytes, check_max_attempts

__all__ = ["ENQUEUE_FLOW", "GET_CHILDREN", "enqueue_flow", "get_children"]


def enqueue_flow(keys: QueueKeys, jobs: Sequence[FlowNode]) -> Call[tuple[Enqueued | Duplicate, ...]]:
    """Add the jobs of a flow that belong to one queue, parents first, and return one verdict per job.

    Safe to retry until the topmost job completes. A job that its parent no longer waits for is a `Duplicate`.
    """
    check_batch("jobs", jobs)
    ids = tuple([JobId.parse(job.job_id) for job in jobs])
    args: list[Arg] = []
    for job_id, job in zip(ids, jobs, strict=True):
        args += (
            job_id,
            check_bytes("payload", job.payload),
            b"" if job.max_attempts is None else check_max_attempts(job.max_attempts),
            b"" if job.lane is None else check_lane(job.lane),
            check_number("children", job.children),
            job.parent or b"",
            (job.parent_queue or "").encode(),
            b"id" if job.ignore_failure else b"fp",
        )
    return Call(
        ENQUEUE_FLOW,
        (keys.pending, keys.base),
        args,
        partial(decode_enqueue_many, keys.queue, ids, transition=ENQUEUE_FLOW),
        keys.queue,
    )


GET_CHILDREN = Transition(name="get_children", keys=("job",), args=(), idempotent=True)


def get_children(keys: QueueKeys, job_id: JobId) -> Call[Children | Gone]:
    """Read the results and errors that a flow parent has received. Read-only."""
    return Call(GET_CHILDREN, (keys.job(job_id),), (), partial(_decode_get_children, job_id), job_id)


def _decode_get_children(job_id: JobId, reply: Reply) -> Children | Gone:
    match reply:
        case [b"gone"]:
            return Gone(job_id)
        case [bytes(state), int(remaining), list(results), list(ignored), list(failed)]:
            errors = _by_id([*ignored, *failed])
            return Children(
                is_waiting=state == JobState.AWAITING_CHILDREN.encode(),
                remaining=remaining,
                results=_by_id(results),
                errors={child: error.decode(errors="replace") for child, error in errors.items()},
            )
        case _:
            raise reply_error(GET_CHILDREN, job_id, reply)


def _by_id(fields: list[bytes]) -> dict[JobId, bytes]:
    return {JobId.parse(child): value for child, value in zip(fields[::2], fields[1::2], strict=True)}
