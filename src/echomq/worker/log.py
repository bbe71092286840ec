"""The worker's log: one line for each outcome that is not ordinary, DEBUG for those that are."""

import logging
from typing import Final

__all__ = ["COMPLETED_LOG", "LOG", "log_with_trace"]

LOG: Final = logging.getLogger("echomq.worker")

COMPLETED_LOG: Final = logging.getLogger("echomq.worker.done")
"""The lines of jobs that are done, one for each, apart from others so that they can be had, or not had, alone."""


def log_with_trace(level: int, trace: str, message: str, *args: object) -> None:
    """Log a line with a traceback that is a text, which the formatters show as they show that of an exception."""
    if not LOG.isEnabledFor(level):
        return
    file, line, function, _ = LOG.findCaller(stacklevel=2)
    record = LOG.makeRecord(LOG.name, level, file, line, message, args, None, function)
    record.exc_text = trace or None
    LOG.handle(record)
