"""add_log: append a line to a job's log, and tell whoever listens (protocol 4.13)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, Logged, Stale, Token
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_bytes, check_number, check_token

__all__ = ["ADD_LOG", "add_log"]

ADD_LOG = Transition(
    name="add_log",
    keys=("job", "logs"),
    args=("line", "keep", "token"),
    optional_args=1,
    idempotent=False,
    section="4.13",
)


def add_log(
    keys: QueueKeys, job_id: JobId, line: bytes, *, keep: int | None = 1000, token: Token | None = None
) -> Call[Logged | Gone | Stale]:
    """Append a line to a job's log, of which the last `keep` lines are kept; None keeps all, without a bound.

    Whoever runs the job gives the token, and on `Stale` stops: another attempt runs. Without one, whoever asks may. On
    `Gone`, there is no such job. The log is deleted with the job. The line is published on the queue's events channel,
    one of more than 4096 bytes as an event without it. Not safe to repeat: the line would stand there twice.
    """
    args: tuple[Arg, ...] = (
        check_bytes("line", line),
        b"" if keep is None else check_number("keep", keep, minimum=1),
    )
    if token is not None:
        args = (*args, check_token(token))
    return Call(ADD_LOG, (keys.job(job_id), keys.job_logs(job_id)), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Logged | Gone | Stale:
    match reply:
        case int(-1):
            return Gone(job_id)
        case int(lines) if lines > 0:
            return Logged(job_id, lines)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(ADD_LOG, job_id, reply)
