"""Decoders for the fields of a stored schedule, which other implementations may have written.

A schedule is stored as a hash, its *record*, and as a member of a sorted set whose score is its next run. The *trigger*
is its interval or cron expression, and the *template* is the payload of its jobs. A corrupt record must not keep an
operator from listing the schedules, so `decode_schedule` reports problems in `StoredSchedule.error`.
"""

import re

from echomq.errors import ValidationError
from echomq.protocol.call import Reply
from echomq.protocol.decoding import (
    MalformedReplyError,
    decode_fields,
    decode_priority,
    decode_score,
    decode_text,
)
from echomq.protocol.enqueue.records import UniqueKey, UniqueRule
from echomq.protocol.ids import JobId
from echomq.protocol.schedules.records import StoredSchedule
from echomq.protocol.timing.misfire import MisfireMode, MisfirePolicy
from echomq.protocol.timing.triggers import Cron, DstFoldPolicy, DstGapPolicy, Every, Trigger


def decode_next_run(reply: Reply) -> int | None:
    """Decode a schedule's score. An empty or infinite score means that there is no next run."""
    return None if reply == b"" else decode_score(reply)


def decode_trigger(
    every_ms: bytes, phase_ms: bytes, cron: bytes, zone: bytes, skipped: bytes, repeated: bytes
) -> Trigger:
    """Build a trigger from the fields of a schedule record. Missing fields are empty.

    `skipped` and `repeated` say what to do about the local times that a daylight saving change skips or repeats.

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
        case [name, score, fields]:
            return _build_schedule(decode_text(name), decode_next_run(score), decode_fields(fields))
        case _:
            raise MalformedReplyError


def _build_schedule(name: str, next_at_ms: int | None, fields: dict[bytes, bytes]) -> StoredSchedule:
    # The script adds this field to the reply. Remove it, so that `fields` is empty if the record itself is missing.
    unfired_since = fields.pop(b"unfired_since", None)
    misfire, misfire_error = _read_misfire_policy(fields)
    trigger, trigger_error = _read_trigger(fields)
    template_error = None if b"template" in fields else "the record has no template"
    group = fields.get(b"group")  # The stored name for the lane.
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
        skipped=_read_int(fields, b"dropped") or 0,  # A count of ticks. The stored field `skipped` is unrelated.
        last_job_id=None if last_id is None else JobId.from_server(last_id),
        last_tick_ms=_read_int(fields, b"last_tick"),
        last_at_ms=_read_int(fields, b"last_at"),
        unfired_since_ms=None if unfired_since is None else decode_score(unfired_since),
        source=None if source is None else source.decode("utf-8", "replace"),
        declared_at_ms=_read_int(fields, b"declared_at"),
        unique=unique,
        error=(template_error if fields else "the record is missing or not a hash")
        or trigger_error
        or misfire_error
        or unique_error,
    )


def parse_unique_key(text: bytes) -> UniqueKey | None:
    """Parse a record's field `unique`, which is `<deduplication id> <rule> <period_ms>`. Return None if invalid."""
    match = re.fullmatch(rb"([\w.+-]{1,255}) (finished|started|debounce) (\d{1,13})", text)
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
        # `most` is the highest number of missed ticks that the mode `all` catches up.
        return MisfirePolicy(mode, int(fields[b"grace_ms"]), int(fields[b"most"])), None
    except LookupError, ValueError:
        return MisfirePolicy(), "the record has no valid misfire policy"


def _read_int(fields: dict[bytes, bytes], name: bytes) -> int | None:
    value = fields.get(name, b"")
    return int(value) if value.isdigit() else None
