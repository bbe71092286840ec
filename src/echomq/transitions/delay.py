"""delay: the holder postpones a job, which keeps its attempts (protocol 4.8)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Delayed, Gone, Stale, Token
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import MAX_ATTEMPTS_LIMIT, check_due, check_number, check_token

__all__ = ["DELAY", "delay"]

DELAY = Transition(
    name="delay",
    keys=("job", "active", "schedule"),
    args=("id", "token", "mode", "value", "unspent", "unknown"),
    optional_args=2,
    idempotent=True,
    section="4.8",
)


def delay(
    keys: QueueKeys,
    job_id: JobId,
    token: Token,
    *,
    delay_ms: int | None = None,
    at_ms: int | None = None,
    uncounted: bool = False,
    unknown_deferrals: int | None = None,
) -> Call[Delayed | Gone | Stale]:
    """Postpone the job that is held, by `delay_ms` from now or until `at_ms`, Unix ms: exactly one of the two.

    The lease ends and the job waits in schedule. With `uncounted` this attempt does not count against its cap. `unknown_deferrals`
    says that the caller does not know the job's task, and how often in a row that was so, this time included: `revisit`
    tells the next attempt. On `Stale`, do nothing: another attempt decides. On `Gone`, the job was removed while it
    ran. Safe to repeat: the second answer is `Stale`, unless the job came back and waits ready by then, when it is
    postponed once more.
    """
    mode, value = check_due(delay_ms=delay_ms, at_ms=at_ms)
    args: tuple[Arg, ...] = (job_id, check_token(token), mode, value)
    if unknown_deferrals is not None:
        args = (
            *args,
            b"1" if uncounted else b"",
            check_number("unknown", unknown_deferrals, minimum=1, maximum=MAX_ATTEMPTS_LIMIT),
        )
    elif uncounted:
        args = (*args, b"1")
    return Call(DELAY, (keys.job(job_id), keys.active, keys.schedule), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Delayed | Gone | Stale:
    match reply:
        case int(1):
            return Delayed(job_id)
        case ErrorReply(text="EMQSTALE job gone"):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(DELAY, job_id, reply)
