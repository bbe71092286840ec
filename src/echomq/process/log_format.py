"""How log records become lines: for people, or as one JSON object each."""

import logging
from datetime import UTC, datetime
from enum import Enum
from typing import Final

import msgspec

from echomq.worker.log_filter import JOB_FIELDS

__all__ = ["JsonLogFormatter", "LogFormat", "TextLogFormatter"]

_FIELD_CHARACTERS_MAX: Final = 10_000
_OWN: Final = frozenset(
    (*vars(logging.makeLogRecord({})), *JOB_FIELDS, "message", "asctime", "taskName", "color_message")
)
"""What every record has: anything else is what a program gave as `extra`."""


class LogFormat(Enum):
    """How lines look: TEXT for people, JSON for programs; NONE leaves logging to the application."""

    TEXT = "text"
    JSON = "json"
    NONE = "none"


class TextLogFormatter(logging.Formatter):
    """Instant, level, the process if it is one of several, logger, the job that the record is about, message."""

    def __init__(self, *, with_pid: bool = False) -> None:
        pid = "%(process)d " if with_pid else ""
        super().__init__(f"%(asctime)s %(levelname)s {pid}%(name)s %(about)s%(message)s")

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, with the traceback's lines behind it."""
        # The worker's own sentences name queue, job and attempt.
        names = ("task",) if record.name.startswith("echomq.") else ("task", "job", "attempt", "queue")
        said = [
            f"{name} {value}" if name == "attempt" else str(value) for name in names if (value := _of(record, name))
        ]
        record.about = f"[{' '.join(said)}] " if said else ""
        return super().format(record)


class JsonLogFormatter(logging.Formatter):
    """One JSON object on one line: `at`, `level`, `logger`, `message`, the job's fields, `error`, extras."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        fields: dict[str, object] = {
            "at": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        fields |= {name: _plain(value) for name in JOB_FIELDS if (value := _of(record, name))}
        fields["process"] = record.process
        if record.exc_info and record.exc_info[0] is not None:
            fields["error"] = self.formatException(record.exc_info)
        elif record.exc_text:
            fields["error"] = record.exc_text
        if record.stack_info:
            fields["stack"] = record.stack_info
        fields |= {
            name: _plain(value) for name, value in vars(record).items() if name not in _OWN and name not in fields
        }
        return _encoded(fields)


def _of(record: logging.LogRecord, name: str) -> object:
    return getattr(record, name, "")


def _plain(value: object) -> object:
    if value is None or isinstance(value, bool | int | float):
        return value
    try:
        return str(value)[:_FIELD_CHARACTERS_MAX]
    except Exception:  # a program's own `__str__`
        return f"<{type(value).__name__} that cannot be shown>"


def _encoded(fields: dict[str, object]) -> str:
    try:
        return msgspec.json.encode(fields).decode()
    except (UnicodeEncodeError, OverflowError, ValueError, TypeError, msgspec.MsgspecError):
        # Surrogates, as file names have them, are no UTF-8; and a number may have more bits than JSON's readers take.
        return msgspec.json.encode({name: _readable(value) for name, value in fields.items()}).decode()


def _readable(value: object) -> str:
    return str(value).encode("utf-8", "backslashreplace").decode()
