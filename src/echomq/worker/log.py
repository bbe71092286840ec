"""The worker's log: one line for each outcome that is not ordinary, DEBUG for those that are.

Binds log records to the job that they are about.

    handler.addFilter(JobFilter())

A record that a handler of a job makes, itself or through a library, in a coroutine or in a thread, is about that job;
and so is one of the worker that names an attempt.
"""

import logging
from typing import Final

from echomq.worker.job import ActiveJob, current_hold

__all__ = ["COMPLETED_LOG", "JOB_FIELDS", "LOG", "JobLogFilter", "log_with_trace"]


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


JOB_FIELDS: Final = ("job", "task", "queue", "attempt", "lane")
"""The attributes that a record gets."""


class JobLogFilter(logging.Filter):
    """Lets every record pass, with `job`, `task`, `queue`, `attempt` and `lane`; each is "" where there is none.

    What a record has of these, since it was given as `extra`, stays. Put it on a handler, since the filters of a logger
    do not see what its children log.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Bind a record."""
        hold = current_hold() or _named_in(record)
        own = vars(record)
        if hold is None:
            for name in JOB_FIELDS:
                own.setdefault(name, "")
            return True
        own.setdefault("job", str(hold.job_id))
        own.setdefault("task", hold.task_name)
        own.setdefault("queue", hold.queue)
        own.setdefault("attempt", int(hold.token))
        own.setdefault("lane", hold.lane or "")
        return True


def _named_in(record: logging.LogRecord) -> ActiveJob | None:
    given = record.args
    return next((each for each in given if isinstance(each, ActiveJob)), None) if isinstance(given, tuple) else None
