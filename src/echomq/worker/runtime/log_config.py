"""The log of a worker process and of its supervisor.

Sets up the log of a worker process: one line for each outcome, and every record bound to its job.

How log records become lines: for people, or as one JSON object each.
"""

import logging
import os
import sys
from datetime import UTC, datetime
from enum import Enum
from typing import Final, TextIO

import msgspec

from echomq.errors import InvalidOptionError
from echomq.worker.execution.process_main import SETUP_HOOK_VARIABLE
from echomq.worker.log import COMPLETED_LOG, JOB_FIELDS, JobLogFilter

__all__ = [
    "LEVELS",
    "LOG",
    "JsonLogFormatter",
    "LogFormat",
    "TextLogFormatter",
    "configure_logging",
    "set_up_in_task_process",
]


LOG: Final = logging.getLogger("echomq.process")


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


_VARIABLE: Final = "ECHOMQ_TASK_PROCESS_LOG"
LEVELS: Final = ("debug", "info", "warning", "error", "critical")


def configure_logging(
    log_format: LogFormat, level: str, *, done: bool, with_pid: bool = False, stream: TextIO | None = None
) -> None:
    """Have all loggers of the process write to standard error. To be called before the application is imported.

    An application that sets up logging by itself has the last word; with `LogFormat.NONE` it has the only one. `done`
    is a line for each job that is done, if the level is `info` or below; `with_pid` tells processes apart in texts.
    Raises `InvalidOptionError`.
    """
    if level not in LEVELS:
        raise InvalidOptionError("log_level", level, ", ".join(LEVELS))
    os.environ.pop(SETUP_HOOK_VARIABLE, None)
    if log_format is LogFormat.NONE:
        return
    # The processes of tasks with `cpu=True` do the same.
    os.environ.update(
        {SETUP_HOOK_VARIABLE: f"{__name__}:{set_up_in_task_process.__name__}", _VARIABLE: f"{log_format.value} {level}"}
    )
    handler = logging.StreamHandler(sys.stderr if stream is None else stream)
    handler.setFormatter(JsonLogFormatter() if log_format is LogFormat.JSON else TextLogFormatter(with_pid=with_pid))
    handler.addFilter(JobLogFilter())
    number = logging.getLevelNamesMapping()[level.upper()]
    logging.basicConfig(level=number, handlers=[handler])
    if done and number <= logging.INFO:
        COMPLETED_LOG.setLevel(logging.DEBUG)
        handler.addFilter(_as_ordinary)
    elif not done:
        COMPLETED_LOG.setLevel(logging.WARNING)
    logging.captureWarnings(True)  # noqa: FBT003 - its only argument


def set_up_in_task_process() -> None:
    """Set up the log of a process that runs tasks for a worker process as that one's."""
    log_format, _, level = os.environ[_VARIABLE].partition(" ")
    configure_logging(LogFormat(log_format), level, done=True, with_pid=True)


def _as_ordinary(record: logging.LogRecord) -> bool:
    """Show a line that was asked for as what it is here: no detail for debugging."""
    if record.name == COMPLETED_LOG.name:
        record.levelno, record.levelname = logging.INFO, logging.getLevelName(logging.INFO)
    return True
