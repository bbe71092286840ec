"""wake: a worker that parks no more passes on the wake-up it may have got (ours, docs/wire.md)."""

from functools import partial

from echomq.batches import MAX_BATCH_SIZE
from echomq.keys import QueueKeys
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_number, check_watcher

__all__ = ["WAKE", "wake"]

WAKE = Transition(
    name="wake",
    keys=("wake", "ring", "pending", "base"),
    args=("worth", "watcher"),
    optional_args=1,
    idempotent=True,
    section="ours",
)


def wake(keys: QueueKeys, *, wakeups: int, watcher: str | None = None) -> Call[bool]:
    """Say that this caller parks no more, and wake another parked one for it, worth 1 to 1000 wake-ups.

    True: one was left. False: nothing can be served, or one lies there already. If the caller watched for what is due
    under the name `watcher`, somebody else does from now on. For whoever stops while a wake-up may be on its way to it.
    Safe to repeat: at most one wake-up is left.
    """
    return Call(
        WAKE,
        (keys.wake, keys.ring, keys.pending, keys.base),
        (check_number("worth", wakeups, minimum=1, maximum=MAX_BATCH_SIZE), check_watcher(watcher)),
        partial(_answer, keys.queue),
        keys.queue,
    )


def _answer(queue: str, reply: Reply) -> bool:
    if reply in (0, 1):
        return reply == 1
    raise reply_error(WAKE, queue, reply)
