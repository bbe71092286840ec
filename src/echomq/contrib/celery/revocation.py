"""Stores revoked task ids and stamps on the server, and discards their jobs.

A revocation is a marker, which a worker looks up before it runs a task. So that an application that does not revoke
need not pay for that, one more marker says that there have been revocations, and workers cache its age briefly. The
call that sets it outwaits those caches, so no revoked task starts once a call has returned.
"""

import math
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from signal import SIGTERM
from typing import Any, Final

from celery import states
from kombu.utils.functional import maybe_list

from echomq import Context, EchoMQ, JobId
from echomq.contrib.celery import internals
from echomq.contrib.celery.jobs import RawMessage, decode_message, list_jobs
from echomq.errors import NoPermissionError
from echomq.tasks import JobRecord

__all__ = ["EXPORTED", "Revocations", "active_jobs", "id_markers", "stamp_markers", "termination_signal"]

EXPORTED: Final = "exported to another broker"
"""The reason for a cancellation that does not revoke the task."""

_REVOKED: Final = "celery.revoked"
_REPORTED: Final = "celery.revoked.reported"
_FLAGS: Final = "celery.flags"
_HAS_REVOCATIONS: Final = "revocations"
_TERMINATED: Final = "revoked with signal "
_CACHE_TTL_S: Final = 0.5
_WINDOW_S: Final = 7 * 86_400
"""A revocation applies to the jobs that are enqueued until this long after it, however late they run."""


def id_markers(task_ids: Iterable[object]) -> list[str]:
    """Return the markers that revoke tasks by their ids."""
    return [f"id {task_id}" for task_id in task_ids]


def stamp_markers(stamps: Mapping[str, Any]) -> list[str]:
    """Return the markers that revoke tasks by their stamps. Each header has one value or a list."""
    return [f"stamp {header}={value}" for header, values in stamps.items() for value in maybe_list(values) or ()]


def termination_signal(reason: str) -> int:
    """Return the signal that the reason for a cancellation names. An operator's reason names none."""
    number = reason.removeprefix(_TERMINATED)
    return int(number) if number != reason and number.isdecimal() else SIGTERM


def active_jobs(app: EchoMQ) -> Iterator[tuple[JobRecord, RawMessage]]:
    """Yield the Celery tasks that workers have claimed from the queues that this user can access."""
    for queue in app.inspector().queues():
        # Renewing a lease moves a job to the end of this order, so none is missed.
        with suppress(NoPermissionError):
            for job in list_jobs(app, queue, "active"):
                yield job.record, decode_message(job.record.arguments or {})


class Revocations:
    """The revocations of one application."""

    def __init__(self, app: EchoMQ) -> None:
        self._app = app
        self._shared = app.shared()
        self._cached_flag = (-math.inf, math.inf)  # When it was read, and its age.

    def add(self, markers: list[str]) -> None:
        """Keep the tasks that these markers match from starting."""
        self._shared.add_markers(_REVOKED, markers)
        if (age := self._read_flag()) > _WINDOW_S:
            self._shared.add_markers(_FLAGS, [_HAS_REVOCATIONS])
            age = 0
        time.sleep(max(_CACHE_TTL_S - age, 0))

    def terminate(self, markers: list[str], signal: int) -> set[str]:
        """Cancel the running tasks that these markers match, and return their ids."""
        wanted, terminated = set(markers), set()
        for job, message in active_jobs(self._app):
            if wanted.isdisjoint(_markers_of(message)):
                continue
            terminated.add(message["headers"]["id"])
            self._app.jobs(job.queue).cancel(job.job_id, reason=f"{_TERMINATED}{signal}")
        return terminated

    def is_revoked(self, job: Context | JobRecord, message: RawMessage) -> bool:
        """Return whether a job must not start."""
        read_at, flag_age = self._cached_flag
        if (now := time.monotonic()) - read_at >= _CACHE_TTL_S:
            self._cached_flag = now, (flag_age := self._read_flag())
        if flag_age == math.inf:
            return False
        max_age = time.time() - (job.enqueued_at.timestamp() if job.enqueued_at else 0) + _WINDOW_S
        if flag_age > max_age + _WINDOW_S:  # The flag is renewed only once per window.
            return False
        return any(age <= max_age for age in self._shared.get_markers(_REVOKED, _markers_of(message)).values())

    def report(self, job_id: JobId, request: Any, *, signal: int | None = None, may_have_run: bool = False) -> None:
        """Tell the result backend, the chord and `task_revoked`, unless that has been done for this job."""
        job = [str(job_id)]
        if self._shared.get_markers(_REPORTED, job):
            return
        # A task can finish while it is being terminated, and a thread always does. One that has failed and was
        # retried from the dashboard has been counted by its chord.
        if not may_have_run or internals.stored_state(request, request.id) not in (states.SUCCESS, states.FAILURE):
            internals.report_revoked(request, signal)
        self._shared.add_markers(_REPORTED, job)

    def _read_flag(self) -> float:
        return self._shared.get_markers(_FLAGS, [_HAS_REVOCATIONS]).get(_HAS_REVOCATIONS, math.inf)


def _markers_of(message: RawMessage) -> list[str]:
    headers = message["headers"]
    return id_markers([headers["id"]]) + stamp_markers(headers.get("stamps") or {})
