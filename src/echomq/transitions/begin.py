"""begin: the last attempt of a job begins, and counts from here on (ours, docs/wire.md)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, Stale, Token, Updated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_token

__all__ = ["BEGIN", "mark_started"]

BEGIN = Transition(
    name="begin",
    keys=("active", "job"),
    args=("id", "token"),
    idempotent=True,
    section="ours",
)


def mark_started(keys: QueueKeys, job_id: JobId, token: Token) -> Call[Updated | Gone | Stale]:
    """Say that an attempt begins of which `revisit` told `lapsed`: should its lease lapse too, the job is dead.

    Until then a lapse spends no attempt, since what ended the worker was another job. On `Stale` and `Gone`, do not
    begin: the job is not the caller's any more. Safe to repeat.
    """
    args = (job_id, check_token(token))
    return Call(BEGIN, (keys.active, keys.job(job_id)), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case [b"begun"]:
            return Updated(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case _:
            raise reply_error(BEGIN, job_id, reply)
