"""What jobs carry, their payload, progress and log: the protocol face for asyncio.

`blocking_jobs/data.py` is made from this file by `tools/blocking.py`; change this one.
"""

from echomq.batches import MAX_BATCH_SIZE
from echomq.codec import check_size
from echomq.ids import JobId
from echomq.jobs.part import Part
from echomq.records import Gone, Logged, Logs, Stale, Token, Updated
from echomq.transitions.add_log import add_log
from echomq.transitions.logs import logs
from echomq.transitions.update_data import update_data
from echomq.transitions.update_progress import update_progress

__all__ = ["Data"]


class Data(Part):
    """What changes the data of jobs."""

    async def update_data(
        self, job_id: JobId | str, payload: bytes, *, token: Token | None = None
    ) -> Updated | Gone | Stale:
        """Replace a job's payload (protocol 4.13). With `token`, only while that attempt is the current one."""
        check_size("payload", payload, self._max_payload_bytes)
        return await self._executor.run(update_data(self._keys, JobId.parse(job_id), payload, token=token))

    async def update_progress(
        self, job_id: JobId | str, progress: bytes, *, token: Token | None = None
    ) -> Updated | Gone | Stale:
        """Set a job's progress and publish it on the queue's events channel (protocol 4.13). Fenced by `token`."""
        check_size("progress", progress, self._max_payload_bytes)
        return await self._executor.run(update_progress(self._keys, JobId.parse(job_id), progress, token=token))

    async def add_log(
        self, job_id: JobId | str, line: bytes, *, keep: int | None = 1000, token: Token | None = None
    ) -> Logged | Gone | Stale:
        """Append a line to a job's log and keep the last `keep`; None keeps all (protocol 4.13). Fenced by `token`."""
        check_size("log line", line, self._max_payload_bytes)
        return await self._executor.run(add_log(self._keys, JobId.parse(job_id), line, keep=keep, token=token))

    async def logs(self, job_id: JobId | str, *, start: int = 0, count: int = MAX_BATCH_SIZE) -> Logs | Gone:
        """Return up to `count` lines of a job's log from `start` on, the oldest being 0."""
        return await self._executor.run(logs(self._keys, JobId.parse(job_id), start=start, count=count))
