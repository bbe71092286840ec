"""Sets up the log of a worker process: one line for each outcome, and every record bound to its job."""

import logging
import os
import sys
from typing import Final, TextIO

from echomq.errors import InvalidOptionError
from echomq.process.log_format import JsonLogFormatter, LogFormat, TextLogFormatter
from echomq.worker.child import SETUP_HOOK_VARIABLE
from echomq.worker.log import COMPLETED_LOG
from echomq.worker.log_filter import JobLogFilter

__all__ = ["LEVELS", "configure_logging", "set_up_in_task_process"]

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
