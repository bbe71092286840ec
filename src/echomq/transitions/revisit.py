"""revisit: what earlier attempts of jobs left for this one (ours, docs/wire.md)."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import AttemptInfo, Corrupt, Gone
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_batch
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int, decode_per_job

__all__ = ["REVISIT", "get_attempt_info"]

REVISIT = Transition(name="revisit", keys=("base",), args=(), more_args=("id",), idempotent=True, section="ours")

_Answer = AttemptInfo | Gone | Corrupt


def get_attempt_info(keys: QueueKeys, jobs: Sequence[JobId]) -> Call[tuple[AttemptInfo | Gone | Corrupt, ...]]:
    """Read of 1 to 1000 jobs what earlier attempts left: see `AttemptInfo`.

    For whoever has claimed them: on a first attempt there is nothing to read, so ask for those with a token above 1.
    The answers stand in the order of the jobs and may be fewer, at least one: behind 4 MiB of checkpoints the reply
    ends; ask again for the rest. `Gone`: there is no such job. `Corrupt`: another program replaced its row. Changes
    nothing, so it is safe to repeat.
    """
    check_batch("jobs", jobs)
    asked = tuple([JobId.parse(job) for job in jobs])
    return Call(REVISIT, (keys.base,), asked, partial(_answer, keys.queue, asked), keys.queue)


def _answer(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    with suppress(MalformedReplyError):
        return decode_per_job(jobs, reply, _one)
    raise reply_error(REVISIT, queue, reply)


def _one(job_id: JobId, said: Reply) -> _Answer:
    match said:
        case b"gone":
            return Gone(job_id)
        case b"broken":
            return Corrupt(job_id)
        case [unspent, checkpoint, cancel, unknown, lapsed, unbegun]:
            reason = None if cancel is None else decode_bytes(cancel).decode("utf-8", "replace")
            kept = None if checkpoint is None else decode_bytes(checkpoint)
            return AttemptInfo(
                job_id, decode_int(unspent), kept, reason, decode_int(unknown), decode_int(lapsed), decode_int(unbegun)
            )
        case _:
            raise MalformedReplyError
