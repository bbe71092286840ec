"""gresume: a parked lane is served again (protocol 4.16.7)."""

from functools import partial

from echomq.keys import QueueKeys, check_lane
from echomq.records import LaneUpdated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["GRESUME", "gresume"]

GRESUME = Transition(
    name="gresume",
    keys=("paused", "ring", "glimit", "gactive", "wake"),
    args=("base", "group"),
    idempotent=True,
    section="4.16.7",
)


def gresume(keys: QueueKeys, lane: str) -> Call[LaneUpdated]:
    """Serve the lane again, within its limit, and wake parked workers for it. One that is not parked stays as it is.

    Raises `InvalidNameError` before anything is sent; `WrongTypeError` when another program damaged a key of the lane, which then
    stays parked. Safe to repeat.
    """
    return Call(
        GRESUME,
        (keys.paused, keys.ring, keys.group_limit, keys.group_active, keys.wake),
        (keys.base, check_lane(lane)),
        partial(_answer, keys.queue, lane),
        keys.queue,
    )


def _answer(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GRESUME, queue, reply)
