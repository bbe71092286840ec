"""Binds log records to the job that they are about.

    handler.addFilter(JobFilter())

A record that a handler of a job makes, itself or through a library, in a coroutine or in a thread, is about that job;
and so is one of the worker that names an attempt.
"""

import logging
from typing import Final

from echomq.worker.context import current_hold
from echomq.worker.hold import ActiveJob

__all__ = ["JOB_FIELDS", "JobLogFilter"]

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
