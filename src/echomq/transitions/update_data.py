"""update_data: replace a job's payload (protocol 4.13)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, Stale, Token, Updated
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_bytes, check_token

__all__ = ["UPDATE_DATA", "update_data"]

UPDATE_DATA = Transition(
    name="update_data",
    keys=("job",),
    args=("payload", "token"),
    optional_args=1,
    idempotent=True,
    section="4.13",
)


def update_data(
    keys: QueueKeys, job_id: JobId, payload: bytes, *, token: Token | None = None
) -> Call[Updated | Gone | Stale]:
    """Replace a job's payload; the next attempt gets it.

    Whoever runs the job gives the token, and on `Stale` stops: another attempt runs. Without one, whoever asks may. On
    `Gone`, there is no such job. Safe to repeat.
    """
    args: tuple[Arg, ...] = (check_bytes("payload", payload),)
    if token is not None:
        args = (*args, check_token(token))
    return Call(UPDATE_DATA, (keys.job(job_id),), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case int(1):
            return Updated(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(UPDATE_DATA, job_id, reply)
