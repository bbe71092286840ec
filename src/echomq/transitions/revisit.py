"""revisit: what earlier attempts of jobs left for this one (ours, docs/wire.md)."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Broken, Gone, Revisited
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, refused
from echomq.transitions.checks import check_batch
from echomq.transitions.replies import Malformed, first_answers, number, text

__all__ = ["TRANSITION", "revisit"]

TRANSITION = Transition(name="revisit", keys=("base",), args=(), more_args=("id",), repeatable=True, section="ours")

_Answer = Revisited | Gone | Broken


def revisit(keys: QueueKeys, jobs: Sequence[JobId]) -> Call[tuple[Revisited | Gone | Broken, ...]]:
    """Read of 1 to 1000 jobs what earlier attempts left: see `Revisited`.

    For whoever has claimed them: on a first attempt there is nothing to read, so ask for those with a token above 1.
    The answers stand in the order of the jobs and may be fewer, at least one: behind 4 MiB of checkpoints the reply
    ends; ask again for the rest. `Gone`: there is no such job. `Broken`: another program replaced its row. Changes
    nothing, so it is safe to repeat.
    """
    check_batch("jobs", jobs)
    asked = tuple([JobId.parse(job) for job in jobs])
    return Call(TRANSITION, (keys.base,), asked, partial(_answer, keys.queue, asked), keys.queue)


def _answer(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    with suppress(Malformed):
        return first_answers(jobs, reply, _one)
    raise refused(TRANSITION, queue, reply)


def _one(job: JobId, said: Reply) -> _Answer:
    match said:
        case b"gone":
            return Gone(job)
        case b"broken":
            return Broken(job)
        case [unspent, checkpoint, cancel, unknown, lapsed, unbegun]:
            reason = None if cancel is None else text(cancel).decode("utf-8", "replace")
            kept = None if checkpoint is None else text(checkpoint)
            return Revisited(job, number(unspent), kept, reason, number(unknown), number(lapsed), number(unbegun))
        case _:
            raise Malformed
