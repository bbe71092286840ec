"""greassign: move one waiting job to another lane (protocol 4.16.9)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys, check_lane
from echomq.records import AlreadyInLane, Gone, NotInLane, Reassigned
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["GREASSIGN", "greassign"]

GREASSIGN = Transition(
    name="greassign",
    keys=("job", "lane", "ring", "paused", "glimit", "gactive", "wake"),
    args=("id", "destination", "base"),
    idempotent=True,
    section="4.16.9",
)


def greassign(keys: QueueKeys, job_id: JobId, lane: str) -> Call[Reassigned | AlreadyInLane | NotInLane | Gone]:
    """Move a job that waits in a lane to the lane `lane`, where it stands in mint order.

    On `AlreadyInLane`, it is a job of that lane, wherever it is. On `NotInLane`, it runs, is scheduled or dead, and
    keeps its lane. On `Gone`, there is no such job; a job without a lane answers `Gone` too. None of the three changed
    anything. Raises `InvalidNameError` before anything is sent. Safe to repeat: the second answer is `AlreadyInLane`.
    """
    return Call(
        GREASSIGN,
        (
            keys.job(job_id),
            keys.lane(lane),
            keys.ring,
            keys.paused,
            keys.group_limit,
            keys.group_active,
            keys.wake,
        ),
        (job_id, check_lane(lane), keys.base),
        partial(_answer, job_id, lane),
        job_id,
    )


def _answer(job_id: JobId, lane: str, reply: Reply) -> Reassigned | AlreadyInLane | NotInLane | Gone:
    match reply:
        case int(1):
            return Reassigned(job_id, lane)
        case int(0):
            return AlreadyInLane(job_id, lane)
        case -1:
            return Gone(job_id)
        case -2:
            return NotInLane(job_id)
        case _:
            raise reply_error(GREASSIGN, job_id, reply)
