"""reprocess: make a dead job ready again (protocol 4.15)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, NotDead, Reprocessed
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["REPROCESS", "reprocess"]

REPROCESS = Transition(
    name="reprocess",
    keys=("job", "dead", "pending"),
    args=("id", "fresh"),
    optional_args=1,
    idempotent=True,
    section="4.15",
)


def reprocess(keys: QueueKeys, job_id: JobId, *, reset_attempts: bool = False) -> Call[Reprocessed | NotDead | Gone]:
    """Make a dead job ready again, in its own place.

    With `reset_attempts` its cap counts anew; without it the first failure kills it again, unless its cap was raised. On
    `NotDead`, nothing changed. On `Gone`, there is no such job. Safe to repeat: the second answer is `NotDead`.
    """
    args = (job_id, b"1") if reset_attempts else (job_id,)
    return Call(REPROCESS, (keys.job(job_id), keys.dead, keys.pending), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Reprocessed | NotDead | Gone:
    match reply:
        case int(1):
            return Reprocessed(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTATE"):
            return NotDead(job_id)
        case _:
            raise reply_error(REPROCESS, job_id, reply)
