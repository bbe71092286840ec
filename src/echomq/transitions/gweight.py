"""gweight: set the share of a lane in a turn of the rota, or take it away (protocol 4.16.5)."""

from functools import partial

from echomq.keys import QueueKeys, check_lane
from echomq.records import LaneUpdated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_weight

__all__ = ["GWEIGHT", "gweight"]

GWEIGHT = Transition(name="gweight", keys=("gweight",), args=("group", "weight"), idempotent=True, section="4.16.5")


def gweight(keys: QueueKeys, lane: str, weight: int | None) -> Call[LaneUpdated]:
    """Let the lane serve up to `weight` jobs in a turn, 1 to 1000; None takes the weight away, which stands for 1.

    It holds from the lane's next turn on. Raises `InvalidNameError` or `InvalidOptionError` before anything is sent. Safe to
    repeat.
    """
    return Call(
        GWEIGHT,
        (keys.group_weight,),
        (check_lane(lane), check_weight(weight)),
        partial(_answer, keys.queue, lane),
        keys.queue,
    )


def _answer(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GWEIGHT, queue, reply)
