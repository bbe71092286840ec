"""complete_many: many completions in one step, each judged on its own (ours, docs/wire.md)."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Completed, Completion, Corrupt, Gone, Stale
from echomq.resp.reply import Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import MAX_SAFE_INTEGER, check_batch, check_token
from echomq.transitions.complete import _encode_result

__all__ = ["COMPLETE_MANY", "complete_many"]

COMPLETE_MANY = Transition(
    name="complete_many",
    keys=("active", "base"),
    args=(),
    more_args=("id", "token", "result_ttl_ms", "result"),
    idempotent=True,
    section="ours",
)

_NOTHING: Final[tuple[Arg, Arg]] = (b"", b"")

_Answer = Completed | Gone | Stale | Corrupt
_ANSWERS: dict[object, Callable[[JobId], _Answer]] = {
    b"completed": Completed,
    b"gone": Gone,
    b"stale": Stale,
    b"broken": Corrupt,
}


def complete_many(keys: QueueKeys, items: Sequence[Completion]) -> Call[tuple[Completed | Gone | Stale | Corrupt, ...]]:
    """End 1 to 1000 jobs. The answers stand in the order of the items, each as that of `complete`.

    `Corrupt` means that another program damaged the job's row, or a key of its group or flow parent: nothing changed for
    it, `complete` says which key, and `remove` clears the job away. Safe to repeat: what was completed answers `Gone`
    then.
    """
    check_batch("completions", items)
    jobs: list[JobId] = []
    args: list[Arg] = []
    for item in items:
        token, result, ttl_ms = item.token, item.result, item.result_ttl_ms
        job = item.job_id if type(item.job_id) is JobId else JobId.parse(item.job_id)
        if type(token) is not int or not 0 < token <= MAX_SAFE_INTEGER:  # as `check_token`, which says what is wrong
            token = check_token(token)
        jobs.append(job)
        kept = _NOTHING if result is None and ttl_ms is None else _encode_result(result, ttl_ms)
        args += (job, token, *kept)
    return Call(COMPLETE_MANY, (keys.active, keys.base), args, partial(_answer, keys.queue, tuple(jobs)), keys.queue)


def _answer(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    if isinstance(reply, list) and len(reply) == len(jobs):
        with suppress(KeyError, TypeError):  # an answer that it does not know, one that cannot be
            return tuple([_ANSWERS[word](job) for job, word in zip(jobs, reply, strict=True)])
    raise reply_error(COMPLETE_MANY, queue, reply)
