"""fire_repeats: insert what is due of the repeatables of other speakers (ours, docs/wire.md; protocol 4.18.5)."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import RepeatsFired
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_batch
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_job_id

__all__ = ["FIRE_REPEATS", "fire_repeats"]

FIRE_REPEATS = Transition(
    name="fire_repeats",
    keys=("repeat", "pending", "base"),
    args=(),
    more_args=("id",),
    idempotent=True,
    section="ours",
)


def fire_repeats(keys: QueueKeys, jobs: Sequence[JobId]) -> Call[RepeatsFired]:
    """Fire as many repeatables that are due as there are new ids, 1 to 1000, in one step each that keeps the phase.

    Periods that nobody fired have one occurrence together. Safe to repeat until a job has completed: an id that is a
    job's already is passed over.
    """
    check_batch("jobs", jobs)
    return Call(
        FIRE_REPEATS,
        (keys.repeat, keys.pending, keys.base),
        [JobId.parse(job) for job in jobs],
        partial(_answer, keys.queue),
        keys.queue,
    )


def _answer(queue: str, reply: Reply) -> RepeatsFired:
    with suppress(MalformedReplyError):
        match reply:
            case [b"fired", (0 | 1) as more, list(told), list(broken)]:
                return RepeatsFired(
                    tuple([_occurrence(one) for one in told]), more == 1, tuple([decode_bytes(name) for name in broken])
                )
            case _:
                pass
    raise reply_error(FIRE_REPEATS, queue, reply)


def _occurrence(told: Reply) -> tuple[bytes, JobId]:
    match told:
        case [name, job]:
            return decode_bytes(name), decode_job_id(job)
        case _:
            raise MalformedReplyError
