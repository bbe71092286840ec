"""The messages on a queue's `events` and `cancels` channels. See docs/protocol/events.md.

A message is a JSON object of strings, such as `{"event":"started","job":"JOB0JZGkP8smrw","attempt":"1"}`. Other
implementations of the protocol publish on the same pub/sub channels, so decoding tolerates their variations.
"""

import json
from collections.abc import Mapping
from enum import StrEnum
from typing import Final
from uuid import UUID

import msgspec
from msgspec import Struct

from echomq._utils.errors import InvalidIdError
from echomq.protocol.ids import JobId

_MAX_ATTEMPT_DIGITS: Final = 16

_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(dict[str, str]).decode


class EventType(StrEnum):
    """The events that echomq publishes. Members are equal to their lowercase names.

    Attributes:
        ENQUEUED: The job was created. `state` is "pending" or "scheduled".
        STARTED: A worker began an attempt.
        COMPLETED: The job succeeded.
        FAILED: An attempt failed. `state` is "scheduled" if the job is retried after `delay_ms`, or else "dead".
        DEAD: The job was dead-lettered. `reason` is "failed", "expired" or "lease_expired".
        DELAYED: The attempt was postponed by `delay_ms` and does not count as a failure.
        REQUEUED: An interrupted job is pending again. `reason` is "released" or "lease_expired".
        CANCELLED: The job was cancelled.
        PROGRESS: The task reported `progress`.
    """

    ENQUEUED = "enqueued"
    STARTED = "started"
    COMPLETED = "completed"
    FAILED = "failed"
    DEAD = "dead"
    DELAYED = "delayed"
    REQUEUED = "requeued"
    CANCELLED = "cancelled"
    PROGRESS = "progress"


class QueueEvent(Struct, frozen=True):
    """Something that happened to a job.

    Attributes:
        type: The value of an `EventType`, or a name that another client implementation published.
        queue: The job's queue.
        job_id: The id of the job.
        fields: The other fields of the message. None of them is guaranteed to be present.
    """

    type: str
    queue: str
    job_id: JobId
    fields: Mapping[str, str]

    @property
    def task(self) -> str | None:
        """The task name, or None if the publisher did not know it."""
        return self.fields.get("task")

    @property
    def lane(self) -> str | None:
        """The job's lane, or None if it has none or the publisher did not know it."""
        return self.fields.get("lane")

    @property
    def attempt(self) -> int | None:
        """The attempt number, or None if the event is not about an attempt."""
        text = self.fields.get("attempt", "")
        return int(text) if text.isdecimal() and len(text) <= _MAX_ATTEMPT_DIGITS else None


def encode_event(event_type: EventType, job_id: JobId, **fields: str | int | UUID | None) -> bytes:
    """Return the message for an event. Fields that are None or empty are left out."""
    message = {"event": event_type, "job": str(job_id)}
    for name, value in fields.items():
        if value is not None and value != "":
            message[name] = str(value)
    return _encode(message)


def decode_event(queue: str, message: bytes) -> QueueEvent | None:
    """Decode a message, or return None if it has no name or no valid job id. Never raises."""
    try:
        fields = _decode(message)
    except msgspec.MsgspecError, ValueError:
        fields = _decode_leniently(message)
    try:
        return QueueEvent(fields.pop("event"), queue, JobId.parse(fields.pop("job")), fields)
    except KeyError, InvalidIdError:
        return None


def _decode_leniently(message: bytes) -> dict[str, str]:
    """Accept what other implementations send: unescaped control characters, invalid UTF-8 and numbers."""
    try:
        parsed = json.loads(message.decode("utf-8", "replace"), strict=False, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        return {}
    if not isinstance(parsed, dict):
        return {}
    return {_valid(name): _valid(value) for name, value in parsed.items() if isinstance(value, str)}


def _valid(text: str) -> str:
    """Replace unpaired surrogates, which cannot be printed or encoded again."""
    return text.encode("utf-8", "replace").decode()
