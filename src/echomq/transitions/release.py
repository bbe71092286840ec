"""release: the holder hands a job back, and the attempt is not spent (ours, docs/wire.md)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, Released, Stale, Token
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_token

__all__ = ["RELEASE", "release"]

RELEASE = Transition(
    name="release",
    keys=("active", "job", "base"),
    args=("id", "token", "unbegun"),
    optional_args=1,
    idempotent=True,
    section="ours",
)


def release(
    keys: QueueKeys, job_id: JobId, token: Token, *, not_started: bool = False
) -> Call[Released | Stale | Gone]:
    """Hand a leased job back: it is ready at once, in its own place, and the attempt does not count against its cap.

    `not_started` says that nothing of the work was begun, which `revisit` tells later attempts.
    On `Stale`, do nothing: the lease lapsed or another attempt decides. On `Gone`, the job was removed while it ran.
    Safe to repeat: the second answer is `Stale`, which then means that the first call arrived.
    """
    return Call(
        RELEASE,
        (keys.active, keys.job(job_id), keys.base),
        (job_id, check_token(token), *([b"1"] if not_started else [])),
        partial(_answer, job_id),
        job_id,
    )


def _answer(job_id: JobId, reply: Reply) -> Released | Stale | Gone:
    match reply:
        case [b"released"]:
            return Released(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise reply_error(RELEASE, job_id, reply)
