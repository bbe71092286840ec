"""promote_now: make one scheduled job ready at once (ours, docs/wire.md)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, NotScheduled, Promoted
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["PROMOTE_NOW", "promote_now"]

PROMOTE_NOW = Transition(
    name="promote_now",
    keys=("job", "schedule", "base"),
    args=("id",),
    idempotent=True,
    section="ours",
)


def promote_now(keys: QueueKeys, job_id: JobId) -> Call[Promoted | NotScheduled | Gone]:
    """Make a scheduled job ready at once, in its own place, whenever it would be due.

    `NotScheduled` means that it stands elsewhere: nothing changed. Safe to repeat: the second answer is `NotScheduled`.
    """
    return Call(PROMOTE_NOW, (keys.job(job_id), keys.schedule, keys.base), (job_id,), partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Promoted | NotScheduled | Gone:
    match reply:
        case [b"promoted"]:
            return Promoted(job_id)
        case [b"not_scheduled"]:
            return NotScheduled(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise reply_error(PROMOTE_NOW, job_id, reply)
