"""glance: what a list tells of its jobs (ours, docs/wire.md)."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Corrupt, Gone, JobSummary
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_batch, check_number
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int, decode_lane, decode_per_job

__all__ = ["GLANCE", "get_summaries"]

GLANCE = Transition(
    name="glance",
    keys=("base",),
    args=("error_bytes", "payload_bytes"),
    more_args=("id",),
    idempotent=True,
    section="ours",
)

_Answer = JobSummary | Gone | Corrupt


def get_summaries(
    keys: QueueKeys, jobs: Sequence[JobId], *, error_bytes: int, payload_bytes: int
) -> Call[tuple[JobSummary | Gone | Corrupt, ...]]:
    """Read of 1 to 1000 jobs what a list tells of them: see `JobSummary`.

    Of an error the first `error_bytes` are told, and a payload only if it has at most `payload_bytes`; with 0 none is
    read. The answers stand in the order of the jobs and may be fewer, at least one: behind 4 MiB of errors and payloads
    the reply ends; ask again for the rest. `Gone`: there is no such job. `Corrupt`: another program replaced its row.
    Changes nothing, so it is safe to repeat.
    """
    check_batch("jobs", jobs)
    asked = tuple([JobId.parse(job) for job in jobs])
    bounds = (check_number("error_bytes", error_bytes), check_number("payload_bytes", payload_bytes))
    return Call(GLANCE, (keys.base,), (*bounds, *asked), partial(_answer, keys.queue, asked), keys.queue)


def _answer(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    with suppress(MalformedReplyError):
        return decode_per_job(jobs, reply, _one)
    raise reply_error(GLANCE, queue, reply)


def _one(job_id: JobId, said: Reply) -> _Answer:
    match said:
        case b"gone":
            return Gone(job_id)
        case b"broken":
            return Corrupt(job_id)
        case [attempts, group, died_at, error, payload]:
            return JobSummary(
                job_id,
                decode_int(attempts),
                None if group is None else decode_lane(group),
                None if died_at is None else decode_int(died_at),
                None if error is None else decode_bytes(error).decode("utf-8", "replace"),
                None if payload is None else decode_bytes(payload),
            )
        case _:
            raise MalformedReplyError
