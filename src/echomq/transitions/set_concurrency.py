"""set_concurrency: set the ceiling of the queue's jobs in flight, or take it away (ours, docs/wire.md)."""

from functools import partial

from echomq.keys import QueueKeys
from echomq.records import ConcurrencyUpdated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_concurrency_limit

__all__ = ["SET_CONCURRENCY", "set_concurrency"]

SET_CONCURRENCY = Transition(
    name="set_concurrency",
    keys=("meta", "base"),
    args=("most",),
    idempotent=True,
    section="ours",
)


def set_concurrency(keys: QueueKeys, limit: int | None) -> Call[ConcurrencyUpdated]:
    """Let at most `limit` jobs of the queue run at a time, 1 to `MAX_CONCURRENCY_LIMIT`; None takes the ceiling away.

    `take` and `claim_many` honour it. Jobs that run already, more than a lowered ceiling allows, end in their own time;
    a raised one wakes parked workers. Safe to repeat.
    """
    return Call(
        SET_CONCURRENCY,
        (keys.meta, keys.base),
        (check_concurrency_limit("ceiling", "queue", limit),),
        partial(_answer, keys.queue, limit),
        keys.queue,
    )


def _answer(queue: str, most: int | None, reply: Reply) -> ConcurrencyUpdated:
    if reply == 1:
        return ConcurrencyUpdated(most)
    raise reply_error(SET_CONCURRENCY, queue, reply)
