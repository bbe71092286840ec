"""get_result: how a job ended, or that it has not (ours, docs/wire.md)."""

from contextlib import suppress
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Failed, Finished, Gone, Waiting
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.replies import MalformedReplyError, decode_result

__all__ = ["GET_RESULT", "get_result"]

GET_RESULT = Transition(name="get_result", keys=("job", "result"), args=(), idempotent=True, section="ours")


def get_result(keys: QueueKeys, job_id: JobId) -> Call[Finished | Failed | Waiting | Gone]:
    """Ask how a job ended.

    `Finished` holds a kept result; it vanishes when its TTL ends. `Failed` is a dead job with its last error. `Waiting`
    means that it has not ended: ask again later. `Gone` means that it completed without a kept result, was removed, or
    was never admitted: it makes no sense to wait on. A row comes before a kept result, so an id that was admitted again
    is waiting. Safe to repeat.
    """
    return Call(GET_RESULT, (keys.job(job_id), keys.job_result(job_id)), (), partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Finished | Failed | Waiting | Gone:
    with suppress(MalformedReplyError):
        return decode_result(job_id, reply)
    raise reply_error(GET_RESULT, job_id, reply)
