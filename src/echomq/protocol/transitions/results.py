"""get_result: how a job ended, or that it has not (ours, docs/wire.md).

watch_many: how jobs ended; and of those that have not, a listener is told when they do (ours, docs/wire.md).
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from echomq.errors import EchoMQError, InvalidOptionError
from echomq.protocol.call import Call, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_per_job, decode_result
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Corrupt, Failed, Finished, Gone, Waiting
from echomq.protocol.validation import check_batch

__all__ = ["GET_RESULT", "WATCH_MANY", "decode_notification", "get_result", "watch_job", "watch_many"]


GET_RESULT = Transition(name="get_result", keys=("job", "result"), args=(), idempotent=True, section="ours")


def get_result(keys: QueueKeys, job_id: JobId) -> Call[Finished | Failed | Waiting | Gone]:
    """Ask how a job ended.

    `Finished` holds a kept result; it vanishes when its TTL ends. `Failed` is a dead job with its last error. `Waiting`
    means that it has not ended: ask again later. `Gone` means that it completed without a kept result, was removed, or
    was never admitted: it makes no sense to wait on. A row comes before a kept result, so an id that was admitted again
    is waiting. Safe to repeat.
    """
    return Call(
        GET_RESULT, (keys.job(job_id), keys.job_result(job_id)), (), partial(_decode_get_result, job_id), job_id
    )


def _decode_get_result(job_id: JobId, reply: Reply) -> Finished | Failed | Waiting | Gone:
    with suppress(MalformedReplyError):
        return decode_result(job_id, reply)
    raise reply_error(GET_RESULT, job_id, reply)


WATCH_MANY = Transition(
    name="watch_many", keys=("base",), args=("listener",), more_args=("id",), idempotent=True, section="ours"
)

_Answer = Finished | Failed | Waiting | Gone | Corrupt
_LISTENER: Final = re.compile(r"[!-~]{1,64}")


def watch_many(
    keys: QueueKeys, listener: str, jobs: Sequence[JobId]
) -> Call[tuple[Finished | Failed | Waiting | Gone | Corrupt, ...]]:
    """Ask how 1 to 1000 jobs ended, as `get_result` does, and have a listener told of those that have not.

    On `Waiting`, a message will come to the channel `QueueKeys.done` of the listener when the job ends, once, which
    `decode_notification` reads. Subscribe before. It is lost with the link, and where another speaker, or a user without the
    right to that channel, ends the job; and a row remembers the last 8 listeners only: so ask again from time to time.
    The answers stand in the order of the jobs and may be fewer, at least one: behind 4 MiB of results the reply ends;
    ask again for the rest. `Corrupt`: another program replaced the job's row, or its kept result.

    A listener's name is 1 to 64 printable ASCII characters without a space, else `InvalidOptionError`. Let it be of this
    process alone. Safe to repeat: a listener is remembered once.
    """
    check_batch("jobs", jobs)
    asked = tuple([JobId.parse(job) for job in jobs])
    answer = partial(_decode_watch_many, keys.queue, asked)
    return Call(WATCH_MANY, (keys.base,), (_named(listener), *asked), answer, keys.queue)


def watch_job(keys: QueueKeys, listener: str, job_id: JobId) -> Call[Finished | Failed | Waiting | Gone | Corrupt]:
    """Ask how one job ended, and have a listener told if it has not. Else as `watch_many`."""
    return Call(WATCH_MANY, (keys.base,), (_named(listener), job_id), partial(_only_answer, job_id), job_id)


def decode_notification(message: bytes) -> Finished | Failed | Gone | JobId | None:
    """Return the ending that a message to a listener tells; None for what is no such message.

    `Gone`: the job was removed. An id: the job ended, and its result or error is too long for a message: ask for it
    with `get_result`.
    """
    head, separator, rest = message.partition(b"\n")
    try:
        told = msgspec.json.decode(head, type=_NotificationHeader)
        job = JobId.parse(told.job)
    except (msgspec.DecodeError, EchoMQError):
        return None
    match told.event:
        case "removed":
            return Gone(job)
        case "completed" | "dead" if not separator:
            return job
        case "completed":
            return Finished(job, rest, told.attempts, told.completed_at)
        case "dead":
            return Failed(job, rest.decode("utf-8", "replace"), told.attempts)
        case _:
            return None


class _NotificationHeader(msgspec.Struct, frozen=True):
    event: str
    job: str
    attempts: int = 0
    completed_at: int = 0


def _named(name: str) -> bytes:
    """Return a listener's name as it travels. Raises `InvalidOptionError`."""
    if not isinstance(name, str) or _LISTENER.fullmatch(name) is None:
        raise InvalidOptionError("listener", name, "1 to 64 printable ASCII characters without spaces")
    return name.encode()


def _decode_watch_many(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    with suppress(MalformedReplyError):
        return decode_per_job(jobs, reply, _one)
    raise reply_error(WATCH_MANY, queue, reply)


def _only_answer(job_id: JobId, reply: Reply) -> _Answer:
    with suppress(MalformedReplyError):
        return decode_per_job((job_id,), reply, _one)[0]
    raise reply_error(WATCH_MANY, job_id, reply)


def _one(job_id: JobId, said: Reply) -> _Answer:
    match said:
        case [b"broken"]:
            return Corrupt(job_id)
        case [b"completed" | b"dead" | b"waiting", bytes(), bytes()] | [b"completed", bytes(), bytes(), bytes()]:
            try:
                return decode_result(job_id, said)
            except (
                MalformedReplyError
            ):  # another program has written no number there, which is no matter of the other jobs
                return Corrupt(job_id)
        case _:
            return decode_result(job_id, said)
