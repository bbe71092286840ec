"""gpause: park a lane: it is not served until it is resumed (protocol 4.16.6)."""

from functools import partial

from echomq.keys import QueueKeys, check_lane
from echomq.records import LaneUpdated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["GPAUSE", "gpause"]

GPAUSE = Transition(name="gpause", keys=("paused", "ring"), args=("group",), idempotent=True, section="4.16.6")


def gpause(keys: QueueKeys, lane: str) -> Call[LaneUpdated]:
    """Park the lane: its jobs wait, new ones join them, and those that run go on. Other lanes are served as before.

    A lane can be parked before it has any job. Takes time in proportion to the lanes that have work. Raises
    `InvalidNameError` before anything is sent. Safe to repeat.
    """
    return Call(GPAUSE, (keys.paused, keys.ring), (check_lane(lane),), partial(_answer, keys.queue, lane), keys.queue)


def _answer(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GPAUSE, queue, reply)
