"""Reads the parts of replies strictly: what does not have the expected form raises `MalformedReplyError`.

A decoder works inside ``with suppress(Malformed)`` and ends with `refused`, so that a reply of a wrong form becomes one
`UnexpectedReplyError` which shows all of it.

Reads what scripts tell of a schedule's record: the timing, and the whole of it.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from echomq.errors import ValidationError
from echomq.protocol.call import Reply
from echomq.protocol.ids import JobId
from echomq.protocol.records import Claimed, Failed, Finished, Gone, Paused, StoredSchedule, Token, Waiting
from echomq.protocol.states import JobState
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfireMode, MisfirePolicy, Trigger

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
    "decode_schedule",
    "decode_state",
    "decode_trigger",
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
        state = JobState(decode_bytes(reply).decode("utf-8", "replace"))
    except ValueError:
        return JobState.UNKNOWN
    return JobState.UNKNOWN if state is JobState.COMPLETED else state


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


def decode_trigger(
    every_ms: bytes, phase_ms: bytes, cron: bytes, zone: bytes, skipped: bytes, repeated: bytes
) -> Trigger:
    """Return the timing of a record from its six fields, empty for those it has not. Raises `ValidationError`, `ValueError`.

    `ValidationError` means that this program does not know the text or the zone.
    """
    if every_ms:
        return Every(int(every_ms), int(phase_ms))
    return Cron(cron.decode(), zone.decode(), DstGapPolicy(skipped.decode()), DstFoldPolicy(repeated.decode()))


def decode_schedule(told: Reply) -> StoredSchedule:
    """Return a schedule of which name, score and fields are told. What is broken is told as far as it can be read."""
    match told:
        case [name, score, list(parts)] if len(parts) % 2 == 0:
            fields = {
                decode_bytes(field): decode_bytes(value) for field, value in zip(parts[::2], parts[1::2], strict=True)
            }
            return _stored(decode_bytes(name).decode("utf-8", "replace"), decode_next_run(score), fields)
        case _:
            raise MalformedReplyError


def _stored(name: str, next_at_ms: int | None, fields: dict[bytes, bytes]) -> StoredSchedule:
    missed, missed_fault = _missed(fields)
    timing, timing_fault = _timing(fields)
    template_fault = None if b"template" in fields else "it has no template"
    group = fields.get(b"group")
    last_id = fields.get(b"last_id")
    source = fields.get(b"source")
    return StoredSchedule(
        name=name,
        next_at_ms=next_at_ms,
        trigger=timing,
        payload=fields.get(b"template"),
        lane=None if group is None else group.decode("utf-8", "replace"),
        max_attempts=_count(fields, b"max_attempts"),
        misfire=missed,
        overlaps=fields.get(b"overlap") != b"skip",
        paused=b"paused" in fields,
        fires=_count(fields, b"fires") or 0,
        dropped=_count(fields, b"dropped") or 0,
        last_job_id=None if last_id is None else JobId.from_server(last_id),
        last_tick_ms=_count(fields, b"last_tick"),
        last_at_ms=_count(fields, b"last_at"),
        source=None if source is None else source.decode("utf-8", "replace"),
        declared_at_ms=_count(fields, b"declared_at"),
        error=(template_fault if fields else "its record is no hash, or gone") or timing_fault or missed_fault,
    )


def _timing(fields: dict[bytes, bytes]) -> tuple[Trigger | None, str | None]:
    names = (b"every_ms", b"phase_ms", b"cron", b"zone", b"skipped", b"repeated")
    try:
        return decode_trigger(*[fields.get(name, b"") for name in names]), None
    except ValidationError as error:
        return None, str(error)
    except ValueError:
        return None, "it has no timing that can be read"


def _missed(fields: dict[bytes, bytes]) -> tuple[MisfirePolicy, str | None]:
    try:
        word = MisfireMode(fields[b"missed"].decode())
        return MisfirePolicy(word, int(fields[b"grace_ms"]), int(fields[b"most"])), None
    except (LookupError, ValueError):
        return MisfirePolicy(), "it has no policy for missed ticks that can be read"


def _count(fields: dict[bytes, bytes], name: bytes) -> int | None:
    value = fields.get(name, b"")
    return int(value) if value.isdigit() else None
