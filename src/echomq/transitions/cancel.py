"""cancel: take a job back: one that waits is deleted, one that runs is told to stop (ours, docs/wire.md)."""

from collections.abc import Callable
from functools import partial
from typing import Final

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import AlreadyDead, Cancelled, CancelRequested, Gone, Locked
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import truncate_utf8

__all__ = ["CANCEL", "MAX_REASON_BYTES", "cancel"]

CANCEL = Transition(
    name="cancel",
    keys=("job", "pending", "active", "schedule", "dead", "base"),
    args=("id", "reason"),
    idempotent=True,
    section="ours",
)

MAX_REASON_BYTES: Final = 4096
"""The longest reason that is kept, in bytes of UTF-8. The rest is cut off."""

_Answer = Cancelled | CancelRequested | AlreadyDead | Gone | Locked
_ANSWERS: Final[dict[bytes, Callable[[JobId], _Answer]]] = {
    b"cancelled": Cancelled,
    b"asked": CancelRequested,
    b"dead": AlreadyDead,
    b"gone": Gone,
    b"locked": Locked,
}


def cancel(
    keys: QueueKeys, job_id: JobId, *, reason: str = ""
) -> Call[Cancelled | CancelRequested | AlreadyDead | Gone | Locked]:
    """Take a job back, whatever attempts it has left. The reason is text, cut to 4 KiB of UTF-8.

    `Cancelled`: it waited, and is deleted with all it has. `CancelRequested`: it is leased; the row says so, to whoever
    asks by `revisit`, and the queue's channel `cancels` tells its worker, which ends it. The event is sent at most
    once: on a server that does not let this user publish, the row says it all the same. `AlreadyDead`: it is dead already.
    `Gone`: it was completed or removed. `Locked`: a worker of another speaker holds it; try again later. In the last
    three cases nothing changed. A flow parent is told of a cancelled child as of a dead one.

    A damaged job is refused with an error; `remove` clears it away. Safe to repeat: the second answer is `Gone`, or
    `CancelRequested` once more, which tells the worker again.
    """
    sets = (keys.pending, keys.active, keys.schedule, keys.dead)
    args = (job_id, truncate_utf8("reason", reason, MAX_REASON_BYTES))
    return Call(CANCEL, (keys.job(job_id), *sets, keys.base), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> _Answer:
    match reply:
        case [bytes() as word] if word in _ANSWERS:
            return _ANSWERS[word](job_id)
        case _:
            raise reply_error(CANCEL, job_id, reply)
