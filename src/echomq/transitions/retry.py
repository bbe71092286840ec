"""retry: the holder of a job reports that the attempt failed (protocol 4.7)."""

from functools import partial
from typing import Final

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Dead, Gone, Scheduled, Stale, Token
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_number, check_token, truncate_utf8

__all__ = ["MAX_ERROR_BYTES", "RETRY", "bury", "retry"]

RETRY = Transition(
    name="retry",
    keys=("active", "schedule", "dead", "job"),
    # `error` is a function of Lua, so the bound name is another.
    args=("id", "token", "delay_ms", "max_attempts", "reason", "base"),
    idempotent=True,
    section="4.7",
)

MAX_ERROR_BYTES: Final = 16 * 1024
"""The longest error text that is kept, in bytes of UTF-8. The rest is cut off."""


def retry(
    keys: QueueKeys, job_id: JobId, token: Token, *, delay_ms: int, max_attempts: int, error: str
) -> Call[Scheduled | Dead | Stale]:
    """Report a failed attempt: the job waits `delay_ms` for the next one, or dies when it has none left.

    The cap is the row's own `max_attempts` when it has one, else the argument; 0 lets the job die at once in either
    case. Attempts handed back by `release` do not count. The error is kept as text, cut to 16 KiB of UTF-8; what is no
    text is refused with `InvalidOptionError`.

    On `Stale`, do nothing: the job is gone or another attempt decides. Safe to repeat: the state is the same, and the
    second answer is `Stale`, unless the job came back and waits ready by then, when this attempt ends it once more.
    """
    args = (
        job_id,
        check_token(token),
        check_number("delay_ms", delay_ms),
        check_number("max_attempts", max_attempts),
        truncate_utf8("error", error, MAX_ERROR_BYTES),
        keys.base,
    )
    return Call(RETRY, _keys(keys, job_id), args, partial(_answer, job_id), job_id)


def bury(keys: QueueKeys, job_id: JobId, token: Token, *, error: str) -> Call[Dead | Gone | Stale]:
    """Report a failed attempt that no other one may follow: the job is dead, whatever attempts it has left.

    It is `retry` with a cap of 0. On `Stale`, do nothing: another attempt decides, or this one was ended already. On
    `Gone`, the job was completed or removed. Safe to repeat: the second answer is `Stale`.
    """
    args = (job_id, check_token(token), 0, 0, truncate_utf8("error", error, MAX_ERROR_BYTES), keys.base)
    return Call(RETRY, _keys(keys, job_id), args, partial(_burial, job_id), job_id)


def _keys(keys: QueueKeys, job_id: JobId) -> tuple[bytes, ...]:
    return keys.active, keys.schedule, keys.dead, keys.job(job_id)


def _answer(job_id: JobId, reply: Reply) -> Scheduled | Dead | Stale:
    match reply:
        case b"scheduled":
            return Scheduled(job_id)
        case b"dead":
            return Dead(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(RETRY, job_id, reply)


def _burial(job_id: JobId, reply: Reply) -> Dead | Gone | Stale:
    match reply:
        case b"dead":
            return Dead(job_id)
        case ErrorReply(code="EMQSTALE", text=text):
            return Gone(job_id) if text == "EMQSTALE job gone" else Stale(job_id)
        case _:
            raise reply_error(RETRY, job_id, reply)
