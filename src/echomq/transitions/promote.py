"""promote: make due jobs ready (protocol 4.9)."""

from functools import partial

from echomq.keys import QueueKeys
from echomq.records import PromotedMany
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_limit

__all__ = ["PROMOTE", "promote"]

PROMOTE = Transition(
    name="promote",
    keys=("schedule", "pending"),
    args=("base", "limit"),
    optional_args=1,
    idempotent=True,
    section="4.9",
)


def promote(keys: QueueKeys, *, limit: int = 100) -> Call[PromotedMany]:
    """Make up to `limit` jobs ready, 1 to 1000, whose instant has come on the server's clock, soonest first.

    Each goes to its own place, or to dead when that place is damaged. When the answer says `more`, call again. Safe to
    repeat: it takes what is due by then.
    """
    return Call(
        PROMOTE,
        (keys.schedule, keys.pending),
        (keys.base, check_limit(limit)),
        partial(_answer, keys.queue, limit),
        keys.queue,
    )


def _answer(queue: str, limit: int, reply: Reply) -> PromotedMany:
    match reply:
        case int(count) if count >= 0:
            return PromotedMany(count, count >= limit)
        case _:
            raise reply_error(PROMOTE, queue, reply)
