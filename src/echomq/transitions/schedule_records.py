"""Reads what scripts tell of a schedule's record: the timing, and the whole of it."""

from echomq.errors import ValidationError
from echomq.ids import JobId
from echomq.records import StoredSchedule
from echomq.resp.reply import Reply
from echomq.schedules import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfireMode, MisfirePolicy, Trigger
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_next_run

__all__ = ["decode_schedule", "decode_trigger"]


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
