"""gbclaim: lease all jobs of the lane whose turn it is, up to a cap (protocol 4.16.4)."""

from functools import partial

from echomq.batches import MAX_BATCH_SIZE
from echomq.keys import QueueKeys
from echomq.records import Claimed, Paused
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_lease, check_number
from echomq.transitions.replies import MalformedReplyError, decode_claims_or_paused

__all__ = ["GBCLAIM", "gbclaim"]

GBCLAIM = Transition(
    name="gbclaim",
    keys=("ring", "active", "meta"),
    args=("base", "lease_ms", "cap"),
    optional_args=1,
    optional_keys=1,
    idempotent=False,
    section="4.16.4",
)


def gbclaim(keys: QueueKeys, *, lease_ms: int, size: int = 100) -> Call[tuple[Claimed, ...] | Paused]:
    """Take the oldest jobs of the next lane, up to `size` of them, 1 to 1000, and as many as its limit allows.

    All have one lease of `lease_ms`, counted by the server: run each job and settle it with its token before the lease
    ends, or extend it. An empty tuple means that no lane can be served; on `Paused`, nothing was touched: ask again
    later. The flat set is not looked at. Not safe to repeat: when the answer was lost, jobs may be leased to nobody;
    they come back when their lease ends.
    """
    return Call(
        GBCLAIM,
        (keys.ring, keys.active, keys.meta),
        (keys.base, check_lease(lease_ms), check_number("cap", size, minimum=1, maximum=MAX_BATCH_SIZE)),
        partial(_answer, keys.queue),
        keys.queue,
    )


def _answer(queue: str, reply: Reply) -> tuple[Claimed, ...] | Paused:
    try:
        return decode_claims_or_paused(reply)
    except MalformedReplyError:
        raise reply_error(GBCLAIM, queue, reply) from None
