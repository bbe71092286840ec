"""complete: the holder of a job reports that it is done (protocol 4.6)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Completed, Gone, Stale, Token
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_bytes, check_number, check_token

__all__ = ["COMPLETE", "_encode_result", "complete"]

COMPLETE = Transition(
    name="complete",
    keys=("active", "job"),
    args=("id", "token", "base", "result_ttl_ms", "result"),
    optional_args=2,
    idempotent=True,
    section="4.6",
)


def complete(
    keys: QueueKeys, job_id: JobId, token: Token, *, result: bytes | None = None, result_ttl_ms: int | None = None
) -> Call[Completed | Gone | Stale]:
    """End a job: its row, its lease and everything that hangs on it are deleted, and a flow parent is told.

    With a `result_ttl_ms` above 0 the result is kept that long for `get_result`; an empty result is kept as empty. A
    flow parent is given the result, or the job's id when there is none or it is empty.

    On `Stale`, drop the result: another attempt decides. On `Gone`, the job was completed or removed. Safe to repeat:
    the state is the same, and the second answer is `Gone`, which then means that the first call arrived.
    """
    args: tuple[Arg, ...] = (job_id, check_token(token), keys.base)
    if result is not None or result_ttl_ms is not None:
        args = (*args, *_encode_result(result, result_ttl_ms))
    return Call(COMPLETE, (keys.active, keys.job(job_id)), args, partial(_answer, job_id), job_id)


def _encode_result(result: bytes | None, result_ttl_ms: int | None) -> tuple[Arg, Arg]:
    """Return the TTL and the result as they travel, empty for None. Raises `ValidationError`."""
    return (
        b"" if result_ttl_ms is None else check_number("result_ttl_ms", result_ttl_ms),
        b"" if result is None else check_bytes("result", result),
    )


def _answer(job_id: JobId, reply: Reply) -> Completed | Gone | Stale:
    match reply:
        case int(1):
            return Completed(job_id)
        case int(0):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(COMPLETE, job_id, reply)
