"""Strict decoders for the parts of a reply.

They raise `MalformedReplyError` on an unexpected shape. A handle catches it and raises `reply_error(...)` instead, so
that the user sees the whole reply. The `decode_*_reply` functions decode a whole reply, so they raise that error
themselves.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from echomq.errors import ValidationError
from echomq.protocol.call import ErrorReply, Reply, Transition, reply_error
from echomq.protocol.claim.records import Claimed
from echomq.protocol.enqueue.records import UniqueKey, UniqueRule
from echomq.protocol.ids import JobId
from echomq.protocol.records import Drained, Gone, Paused, Stale, Token, Updated
from echomq.protocol.results.records import Failed, Finished, Waiting
from echomq.protocol.schedules.records import StoredSchedule
from echomq.protocol.states import JobState
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfireMode, MisfirePolicy, Trigger
from echomq.protocol.validation import MAX_PRIORITY

__all__ = [
    "MalformedReplyError",
    "decode_bytes",
    "decode_claim",
    "decode_claims",
    "decode_claims_or_paused",
    "decode_count_reply",
    "decode_drain_reply",
    "decode_id_cursor",
    "decode_int",
    "decode_job_id",
    "decode_job_ids",
    "decode_lane",
    "decode_next_run",
    "decode_optional_int",
    "decode_per_job",
    "decode_priority",
    "decode_result",
    "decode_schedule",
    "decode_state",
    "decode_trigger",
    "decode_update_reply",
    "parse_unique_key",
]


T = TypeVar("T")

_PRIORITIES: Final = {b"%d" % priority: priority for priority in range(-MAX_PRIORITY, MAX_PRIORITY + 1)}


class MalformedReplyError(Exception):
    """Part of a reply has an unexpected shape. Never propagates out of `Call.decode`."""


def decode_bytes(reply: Reply) -> bytes:
    """Decode a bulk string."""
    if not isinstance(reply, bytes):
        raise MalformedReplyError
    return reply


def decode_int(reply: Reply) -> int:
    """Decode an integer reply or a decimal string."""
    if isinstance(reply, int) and not isinstance(reply, bool):
        return reply
    try:
        return int(decode_bytes(reply))
    except ValueError:
        raise MalformedReplyError from None


def decode_optional_int(reply: Reply) -> int | None:
    """Like `decode_int`, but an empty string is None."""
    return None if reply == b"" else decode_int(reply)


def decode_job_id(reply: Reply) -> JobId:
    """Decode a job id without validating it, since other clients can enqueue malformed ids."""
    return JobId.from_server(decode_bytes(reply))


def decode_job_ids(reply: Reply) -> tuple[JobId, ...]:
    """Decode a list of job ids."""
    if not isinstance(reply, list):
        raise MalformedReplyError
    return tuple(map(decode_job_id, reply))


def decode_lane(reply: Reply) -> str:
    """Decode a lane name, replacing invalid UTF-8."""
    return decode_bytes(reply).decode("utf-8", "replace")


def decode_claim(reply: Reply) -> Claimed:
    """Decode `[id, payload, token, group]`. An empty group means the flat set."""
    match reply:
        case [job_id, (bytes() | None) as payload, token, group]:
            return Claimed(decode_job_id(job_id), payload, Token(decode_int(token)), decode_lane(group) or None)
        case _:
            raise MalformedReplyError


def decode_claims(reply: list[Reply]) -> tuple[Claimed, ...]:
    """Decode a list of claims.

    This runs for every job, so it inlines the common case of `decode_claim`, which is three times faster.
    """
    claims: list[Claimed] = []
    new, id_type, claimed = bytes.__new__, JobId, Claimed
    for item in reply:
        if type(item) is list and len(item) == 4:
            job_id, payload, token, group = item
            if type(job_id) is type(payload) is type(group) is bytes and type(token) is int:
                name = group.decode("utf-8", "replace") if group else None
                claims.append(claimed(new(id_type, job_id), payload, token, name))  # type: ignore[arg-type]  # a `Token` is an int
                continue
        claims.append(decode_claim(item))
    return tuple(claims)


def decode_claims_or_paused(reply: Reply) -> tuple[Claimed, ...] | Paused:
    """Decode a list of claims, or the reply of a paused queue."""
    if reply == [b"paused"]:
        return Paused()
    if not isinstance(reply, list):
        raise MalformedReplyError
    return decode_claims(reply)


def decode_id_cursor(reply: Reply) -> JobId | None:
    """Decode the id to continue after, or None at the end."""
    return decode_job_id(reply) if reply != b"" else None


def decode_next_run(reply: Reply) -> int | None:
    """Decode a schedule's score. An empty or infinite score means that there is no next run."""
    try:
        return int(float(decode_bytes(reply) or b"inf"))
    except OverflowError:
        return None
    except ValueError:
        raise MalformedReplyError from None


def decode_state(reply: Reply) -> JobState:
    """Decode a row's state. Unrecognized values become `JobState.UNKNOWN`."""
    try:
        state = JobState(decode_bytes(reply).decode("utf-8", "replace"))
    except ValueError:
        return JobState.UNKNOWN
    return JobState.UNKNOWN if state is JobState.COMPLETED else state


def decode_priority(field: bytes | None) -> int:
    """Decode a stored priority. Like the server, treat a missing or invalid one as 0."""
    return 0 if field is None else _PRIORITIES.get(field, 0)


def decode_per_job(job_ids: Sequence[JobId], reply: Reply, decode_entry: Callable[[JobId, Reply], T]) -> tuple[T, ...]:
    """Decode one entry per job. The server may truncate a large reply, but returns at least one entry."""
    if not isinstance(reply, list) or not 1 <= len(reply) <= len(job_ids):
        raise MalformedReplyError
    return tuple([decode_entry(job_id, entry) for job_id, entry in zip(job_ids, reply, strict=False)])


def decode_result(job_id: JobId, reply: Reply) -> Finished | Failed | Waiting | Gone:
    """Decode a reply of `get_result`."""
    match reply:
        case [b"completed", bytes(result), attempts, completed_at]:
            return Finished(job_id, result, decode_int(attempts), decode_int(completed_at))
        case [b"dead", bytes(error), attempts]:
            return Failed(job_id, error.decode("utf-8", "replace"), decode_int(attempts))
        case [b"waiting", bytes(state), attempts]:
            return Waiting(job_id, decode_state(state), decode_int(attempts))
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise MalformedReplyError


def decode_trigger(
    every_ms: bytes, phase_ms: bytes, cron: bytes, zone: bytes, skipped: bytes, repeated: bytes
) -> Trigger:
    """Build a trigger from the fields of a schedule record. Missing fields are empty.

    Raises:
        ValidationError: This host does not support the cron expression or time zone.
        ValueError: A field is malformed.
    """
    if every_ms:
        return Every.from_ms(int(every_ms), int(phase_ms))
    return Cron(cron.decode(), zone.decode(), DstGapPolicy(skipped.decode()), DstFoldPolicy(repeated.decode()))


def decode_schedule(reply: Reply) -> StoredSchedule:
    """Decode `[name, score, fields]`. A corrupt record is decoded as far as possible, with `error` set."""
    match reply:
        case [name, score, list(parts)] if len(parts) % 2 == 0:
            fields = {
                decode_bytes(field): decode_bytes(value) for field, value in zip(parts[::2], parts[1::2], strict=True)
            }
            return _build_schedule(decode_bytes(name).decode("utf-8", "replace"), decode_next_run(score), fields)
        case _:
            raise MalformedReplyError


def _build_schedule(name: str, next_at_ms: int | None, fields: dict[bytes, bytes]) -> StoredSchedule:
    misfire, misfire_error = _read_misfire_policy(fields)
    trigger, trigger_error = _read_trigger(fields)
    template_error = None if b"template" in fields else "the record has no template"
    group = fields.get(b"group")
    last_id = fields.get(b"last_id")
    source = fields.get(b"source")
    unique = parse_unique_key(fields.get(b"unique", b""))
    unique_error = "the record has an invalid unique key" if unique is None and b"unique" in fields else None
    return StoredSchedule(
        name=name,
        next_at_ms=next_at_ms,
        trigger=trigger,
        payload=fields.get(b"template"),
        lane=None if group is None else group.decode("utf-8", "replace"),
        max_attempts=_read_int(fields, b"max_attempts"),
        priority=decode_priority(fields.get(b"priority")),
        misfire=misfire,
        overlaps=fields.get(b"overlap") != b"skip",
        paused=b"paused" in fields,
        fires=_read_int(fields, b"fires") or 0,
        dropped=_read_int(fields, b"dropped") or 0,
        last_job_id=None if last_id is None else JobId.from_server(last_id),
        last_tick_ms=_read_int(fields, b"last_tick"),
        last_at_ms=_read_int(fields, b"last_at"),
        source=None if source is None else source.decode("utf-8", "replace"),
        declared_at_ms=_read_int(fields, b"declared_at"),
        unique=unique,
        error=(template_error if fields else "the record is missing or not a hash")
        or trigger_error
        or misfire_error
        or unique_error,
    )


def parse_unique_key(text: bytes) -> UniqueKey | None:
    """Parse the `unique` field of a schedule record, or return None if it is invalid."""
    match = re.fullmatch(rb"([\w.-]{1,255}) (finished|started|debounce) (\d{1,13})", text)
    return None if match is None else UniqueKey(match[1].decode(), UniqueRule(match[2].decode()), int(match[3]))


def _read_trigger(fields: dict[bytes, bytes]) -> tuple[Trigger | None, str | None]:
    names = (b"every_ms", b"phase_ms", b"cron", b"zone", b"skipped", b"repeated")
    try:
        return decode_trigger(*[fields.get(name, b"") for name in names]), None
    except ValidationError as error:
        return None, str(error)
    except ValueError:
        return None, "the record has no valid trigger"


def _read_misfire_policy(fields: dict[bytes, bytes]) -> tuple[MisfirePolicy, str | None]:
    try:
        mode = MisfireMode(fields[b"missed"].decode())
        return MisfirePolicy(mode, int(fields[b"grace_ms"]), int(fields[b"most"])), None
    except (LookupError, ValueError):
        return MisfirePolicy(), "the record has no valid misfire policy"


def _read_int(fields: dict[bytes, bytes], name: bytes) -> int | None:
    value = fields.get(name, b"")
    return int(value) if value.isdigit() else None


def decode_update_reply(transition: Transition, job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    """Decode the reply to an update of one job field."""
    match reply:
        case int(1):
            return Updated(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(transition, job_id, reply)


def decode_count_reply(transition: Transition, queue: str, reply: Reply) -> int:
    """Decode a reply that is a number of jobs."""
    match reply:
        case int(count) if count >= 0:
            return count
        case _:
            raise reply_error(transition, queue, reply)


def decode_drain_reply(transition: Transition, queue: str, limit: int, reply: Reply) -> Drained:
    """Decode the number of deleted jobs. A full batch means that more may remain."""
    match reply:
        case int(count) if count >= 0:
            return Drained(count, count >= limit)
        case _:
            raise reply_error(transition, queue, reply)
