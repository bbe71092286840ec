"""Reads the parts of replies strictly: what does not have the expected form raises `MalformedReplyError`.

A decoder works inside ``with suppress(Malformed)`` and ends with `refused`, so that a reply of a wrong form becomes one
`UnexpectedReplyError` which shows all of it.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from echomq.ids import JobId
from echomq.records import Claimed, Failed, Finished, Gone, Paused, Token, Waiting
from echomq.resp.reply import Reply
from echomq.states import JobState

__all__ = [
    "MalformedReplyError",
    "decode_bytes",
    "decode_claim",
    "decode_claims",
    "decode_claims_or_paused",
    "decode_id_cursor",
    "decode_int",
    "decode_job_id",
    "decode_job_ids",
    "decode_lane",
    "decode_next_run",
    "decode_per_job",
    "decode_result",
    "decode_state",
]

A = TypeVar("A")


class MalformedReplyError(Exception):
    """A part of a reply has another form than the transition states. Never leaves a decoder."""


def decode_bytes(reply: Reply) -> bytes:
    """Return a text of the server as bytes."""
    if not isinstance(reply, bytes):
        raise MalformedReplyError
    return reply


def decode_int(reply: Reply) -> int:
    """Return a whole number that came as an integer or, as large ones do, as decimal text."""
    if isinstance(reply, int) and not isinstance(reply, bool):
        return reply
    try:
        return int(decode_bytes(reply))
    except ValueError:
        raise MalformedReplyError from None


def decode_job_id(reply: Reply) -> JobId:
    """Return an id that stands in a set, as it is: another speaker may have admitted one of a strange form."""
    return JobId.from_server(decode_bytes(reply))


def decode_job_ids(reply: Reply) -> tuple[JobId, ...]:
    """Return a list of ids."""
    if not isinstance(reply, list):
        raise MalformedReplyError
    return tuple(decode_job_id(item) for item in reply)


def decode_lane(reply: Reply) -> str:
    """Return the name of a lane. What another speaker named otherwise than in UTF-8 is shown with replacements."""
    return decode_bytes(reply).decode("utf-8", "replace")


def decode_claim(reply: Reply) -> Claimed:
    """Return a leased attempt that came with the name of its lane; empty stands for the flat set."""
    match reply:
        case [job, (bytes() | None) as payload, token, group]:
            return Claimed(decode_job_id(job), payload, Token(decode_int(token)), decode_lane(group) or None)
        case _:
            raise MalformedReplyError


def decode_claims(reply: list[Reply]) -> tuple[Claimed, ...]:
    """Return leased attempts that came with the names of their lanes, one by one as `decode_claim` does.

    The ordinary form is taken apart here, in a third of the time: a worker reads a hundred thousand of them a second.
    """
    claims: list[Claimed] = []
    new, kind, claimed = bytes.__new__, JobId, Claimed
    for item in reply:
        if type(item) is list and len(item) == 4:
            job, payload, token, group = item
            if type(job) is type(payload) is type(group) is bytes and type(token) is int:
                name = group.decode("utf-8", "replace") if group else None
                claims.append(claimed(new(kind, job), payload, token, name))  # type: ignore[arg-type]  # a `Token` is an int
                continue
        claims.append(decode_claim(item))
    return tuple(claims)


def decode_claims_or_paused(reply: Reply) -> tuple[Claimed, ...] | Paused:
    """Return a list of leased attempts with the names of their lanes, or that the queue is paused."""
    if reply == [b"paused"]:
        return Paused()
    if not isinstance(reply, list):
        raise MalformedReplyError
    return decode_claims(reply)


def decode_id_cursor(reply: Reply) -> JobId | None:
    """Return the id that a walk goes on after; the server says empty at its end."""
    return decode_job_id(reply) if reply != b"" else None


def decode_next_run(reply: Reply) -> int | None:
    """Return the instant of a score, None for the empty text and for an infinite one: there is no next run."""
    try:
        return int(float(decode_bytes(reply) or b"inf"))
    except OverflowError:
        return None
    except ValueError:
        raise MalformedReplyError from None


def decode_state(reply: Reply) -> JobState:
    """Return the state that a row says. A word that no speaker writes is `JobState.UNKNOWN`."""
    try:
        return JobState(decode_bytes(reply).decode("utf-8", "replace"))
    except ValueError:
        return JobState.UNKNOWN


def decode_per_job(jobs: Sequence[JobId], reply: Reply, one: Callable[[JobId, Reply], A]) -> tuple[A, ...]:
    """Return what is said of each of the first jobs, one at least: a reply that would be too long ends earlier."""
    if not isinstance(reply, list) or not 1 <= len(reply) <= len(jobs):
        raise MalformedReplyError
    return tuple([one(job, said) for job, said in zip(jobs, reply, strict=False)])


def decode_result(job_id: JobId, reply: Reply) -> Finished | Failed | Waiting | Gone:
    """Return how a job ended, or that it has not."""
    match reply:
        case [b"completed", bytes(result), attempts, completed_at]:
            return Finished(job_id, result, decode_int(attempts), decode_int(completed_at))
        case [b"dead", bytes(error), attempts]:
            return Failed(job_id, error.decode("utf-8", "replace"), decode_int(attempts))
        case [b"waiting", bytes(place), attempts]:
            return Waiting(job_id, decode_state(place), decode_int(attempts))
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise MalformedReplyError
