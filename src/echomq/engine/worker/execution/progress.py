"""Sends the progress that a running task reports to the server.

Progress is not worth failing a job for. A long message is cut. A report that cannot be sent is dropped and counted,
but if it is the job's last, the job's completion takes it along.
"""

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.redaction import REDACTED
from echomq.engine.worker.job import ActiveBatch, ActiveJob, QueueResources
from echomq.engine.worker.log import hide_for_storage, log_job_event
from echomq.engine.worker.stats import WorkerStats
from echomq.errors import EchoMQError
from echomq.protocol import Gone, Stale
from echomq.protocol.attempt.calls import update_progress
from echomq.protocol.validation import MAX_PROGRESS_BYTES, MAX_PROGRESS_DATA_BYTES
from echomq.serialization.codecs import cut_to_json_size

_SLOW_FAILURE_S: Final = 1.0


class ProgressSender:
    """Sends the progress of the jobs of one queue. Thread-safe."""

    def __init__(self, queue: QueueResources, stats: WorkerStats) -> None:
        self._queue = queue
        self._stats = stats
        self._lock = threading.Lock()
        self._log_throttle = LogThrottle(initial=10, maximum=60)
        self._retry_at = 0.0

    def update(self, job: ActiveJob, data: bytes) -> None:
        """Send progress for a job, or for each job of a batch. A rejected fencing token marks a job as lost."""
        data = fit_progress(job, data)
        for member in job.members:
            _remember(member, data)
            if not self._is_backing_off():
                with self._drop_on_error(member):
                    verdict = self._queue.run_sync(update_progress, member.job_id, data, token=member.token)
                    _record_verdict(member, data, verdict)

    async def aupdate(self, job: ActiveJob, data: bytes) -> None:
        """Asynchronous version of `update`."""
        data = fit_progress(job, data)
        await asyncio.gather(*(self._aupdate_one(member, data) for member in job.members))

    async def _aupdate_one(self, job: ActiveJob, data: bytes) -> None:
        _remember(job, data)
        if not self._is_backing_off():
            with self._drop_on_error(job):
                _record_verdict(job, data, await self._queue.run(update_progress, job.job_id, data, token=job.token))

    def _is_backing_off(self) -> bool:
        """Return whether to skip this update because of a recent slow failure. If so, count it as dropped."""
        if SYSTEM_CLOCK.monotonic() >= self._retry_at:
            return False
        with self._lock:
            self._stats.dropped_updates += 1
        return True

    @contextmanager
    def _drop_on_error(self, job: ActiveJob) -> Iterator[None]:
        """Suppress an error of echomq in the block, and count the update as dropped."""
        started_at = SYSTEM_CLOCK.monotonic()
        try:
            yield
        except EchoMQError as error:
            now = SYSTEM_CLOCK.monotonic()
            # After a slow failure, skip updates for as long as that failure took. Otherwise a task that reports often
            # would wait out a timeout for every report.
            if now - started_at > _SLOW_FAILURE_S:
                self._retry_at = now + (now - started_at)
            self.record_dropped(job, 1, error)

    def record_dropped(self, job: ActiveJob, count: int, error: EchoMQError) -> None:
        """Count and log progress reports or chunks that did not reach the server."""
        with self._lock:
            self._stats.errors += 1
            self._stats.dropped_updates += count
            should_log = self._log_throttle.should_log(now=int(SYSTEM_CLOCK.monotonic()))
        if should_log:
            message = "Dropping job progress and output (%d so far): %s"
            log_job_event(logging.WARNING, "update_dropped", job, message, self._stats.dropped_updates, error)


def fit_progress(job: ActiveJob, data: bytes) -> bytes:
    """Hide the secrets in a report that the server must not get, and cut its message."""
    is_batch = job.batch_size > 1 or type(job) is ActiveBatch
    if len(data) <= MAX_PROGRESS_BYTES and not (job.secrets or is_batch):
        return data
    report = msgspec.json.decode(data)
    if (value := report.get("value")) is not None:
        # `hide_for_storage` explains why a batch hides more.
        hidden = job.redactor.hide(value, uses_hook=False) if is_batch else job.secrets.hide(value)
        if hidden != value:  # The placeholders can be longer than the secrets.
            report["value"] = hidden if len(msgspec.json.encode(hidden)) <= MAX_PROGRESS_DATA_BYTES else REDACTED
    if "message" in report:
        # Hide first, because a secret that has been cut in two would not be found.
        message = hide_for_storage(job, report["message"])
        room = MAX_PROGRESS_BYTES - len(msgspec.json.encode(report | {"message": ""})) + len('""')
        report["message"] = cut_to_json_size(message, room)
    return msgspec.json.encode(report)


def _remember(job: ActiveJob, data: bytes) -> None:
    if len(data) <= MAX_PROGRESS_BYTES:  # A generator can yield more, which is dropped.
        job.last_report = job.unsent_report = data


def _record_verdict(job: ActiveJob, data: bytes, verdict: object) -> None:
    if job.unsent_report is data:  # Another thread may have made a newer report.
        job.unsent_report = b""
    if isinstance(verdict, Gone | Stale):
        job.lease.reject_update()
