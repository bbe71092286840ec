"""get_job: read a job's row (protocol 4.18.7)."""

from contextlib import suppress
from functools import partial
from typing import Final

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Absent, StoredJob
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int, decode_state

__all__ = ["GET_JOB", "get_job"]

GET_JOB = Transition(name="get_job", keys=("job",), args=(), idempotent=True, section="4.18.7")

_OWN_FIELDS: Final = frozenset(
    (
        b"state",
        b"attempts",
        b"payload",
        b"group",
        b"last_error",
        b"progress",
        b"max_attempts",
        b"unspent",
        b"died_at",
        b"schedule",
        b"tick",
        b"checkpoint",
        b"cancel",
        b"watchers",
    )
)


def get_job(keys: QueueKeys, job_id: JobId) -> Call[StoredJob | Absent]:
    """Read everything that is stored about a job.

    `Absent` means that there is no job: it was completed or removed, or its row is one that a late speaker left behind.
    The row's state can lag behind the sets; `get_state` asks these. Raises `WrongTypeError` when the row is no hash. Safe to
    repeat.
    """
    return Call(GET_JOB, (keys.job(job_id),), (), partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> StoredJob | Absent:
    with suppress(MalformedReplyError):
        fields = _fields(reply)
        return _stored(job_id, fields) if b"attempts" in fields else Absent(job_id)
    raise reply_error(GET_JOB, job_id, reply)


def _fields(reply: Reply) -> dict[bytes, bytes]:
    if not isinstance(reply, list) or len(reply) % 2:
        raise MalformedReplyError
    return {decode_bytes(name): decode_bytes(value) for name, value in zip(reply[::2], reply[1::2], strict=True)}


def _stored(job_id: JobId, fields: dict[bytes, bytes]) -> StoredJob:
    return StoredJob(
        job_id=job_id,
        state=decode_state(fields.get(b"state", b"")),
        attempts=decode_int(fields[b"attempts"]),
        payload=fields.get(b"payload"),
        lane=_words(fields.get(b"group")),
        last_error=_words(fields.get(b"last_error")),
        progress=fields.get(b"progress"),
        max_attempts=_count(fields.get(b"max_attempts")),
        uncounted=_count(fields.get(b"unspent")) or 0,
        died_at_ms=_count(fields.get(b"died_at")),
        schedule=_words(fields.get(b"schedule")),
        tick_ms=_count(fields.get(b"tick")),
        checkpoint=fields.get(b"checkpoint"),
        cancel_reason=_words(fields.get(b"cancel")),
        watchers=tuple((_words(fields.get(b"watchers")) or "").split()),
        extra={name: value for name, value in fields.items() if name not in _OWN_FIELDS},
    )


def _words(value: bytes | None) -> str | None:
    return None if value is None else value.decode("utf-8", "replace")


def _count(value: bytes | None) -> int | None:
    return None if value is None else decode_int(value)
