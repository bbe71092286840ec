"""gdrain: delete a slice of the jobs that wait in a lane, oldest first (protocol 4.16.10)."""

from functools import partial

from echomq.keys import QueueKeys, check_lane
from echomq.records import Drained
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_limit

__all__ = ["GDRAIN", "gdrain"]

GDRAIN = Transition(
    name="gdrain",
    keys=("base", "lane", "ring"),
    args=("group", "limit"),
    optional_args=1,
    idempotent=True,
    section="4.16.10",
)


def gdrain(keys: QueueKeys, lane: str, *, limit: int = 1000) -> Call[Drained]:
    """Delete up to `limit` waiting jobs of the lane, 1 to 1000. Its running, scheduled and dead jobs stay.

    Flow parents are not told. When the answer says `more`, call again. Raises `InvalidNameError` before anything is sent;
    `WrongTypeError` when another program damaged a key of the lane. Safe to repeat: it deletes what waits by then.
    """
    return Call(
        GDRAIN,
        (keys.base, keys.lane(lane), keys.ring),
        (check_lane(lane), check_limit(limit)),
        partial(_answer, keys.queue, limit),
        keys.queue,
    )


def _answer(queue: str, limit: int, reply: Reply) -> Drained:
    match reply:
        case int(count) if count >= 0:
            return Drained(count, count >= limit)
        case _:
            raise reply_error(GDRAIN, queue, reply)
