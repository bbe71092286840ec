"""glimit: set the largest number of a lane's jobs in flight, or take the limit away (protocol 4.16.8)."""

from functools import partial

from echomq.keys import QueueKeys, check_lane
from echomq.records import LaneUpdated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_concurrency_limit

__all__ = ["GLIMIT", "glimit"]

GLIMIT = Transition(
    name="glimit",
    keys=("glimit", "gactive", "ring", "paused", "wake"),
    args=("base", "group", "most"),
    idempotent=True,
    section="4.16.8",
)


def glimit(keys: QueueKeys, lane: str, limit: int | None) -> Call[LaneUpdated]:
    """Let at most `limit` jobs of the lane run at a time, 1 to `MAX_CONCURRENCY_LIMIT`; None takes the limit away.

    Jobs that run already, more than a lowered limit allows, end in their own time; a raised one wakes parked workers.
    Raises `InvalidNameError` or `InvalidOptionError` before anything is sent; `WrongTypeError` when another program damaged a key of
    the lane, and nothing changed. Safe to repeat.
    """
    return Call(
        GLIMIT,
        (keys.group_limit, keys.group_active, keys.ring, keys.paused, keys.wake),
        (keys.base, check_lane(lane), check_concurrency_limit("limit", "lane", limit)),
        partial(_answer, keys.queue, lane),
        keys.queue,
    )


def _answer(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GLIMIT, queue, reply)
