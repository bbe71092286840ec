"""How jobs ended: the protocol face for asyncio.

`blocking_jobs/endings.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Sequence

from echomq.batches import MAX_BATCH_SIZE
from echomq.ids import JobId
from echomq.jobs.part import Part
from echomq.records import Corrupt, Failed, Finished, Gone, Waiting
from echomq.transitions.get_result import get_result
from echomq.transitions.watch_many import watch_job, watch_many

__all__ = ["Endings"]


class Endings(Part):
    """What tells the results of jobs."""

    async def get_result(self, job_id: JobId | str) -> Finished | Failed | Waiting | Gone:
        """Return how a job ended, while its result is kept, or that it has not ended yet (ours)."""
        return await self._executor.run(get_result(self._keys, JobId.parse(job_id)))

    async def get_results(self, jobs: Sequence[JobId | str]) -> list[Finished | Failed | Waiting | Gone]:
        """Return how many jobs ended, in one round trip; one answer for each, in order."""
        return await self._run_all([get_result(self._keys, JobId.parse(job)) for job in jobs], at_once=MAX_BATCH_SIZE)

    async def watch_job(self, job_id: JobId | str, *, listener: str) -> Finished | Failed | Waiting | Gone | Corrupt:
        """Return how a job ended, or have `listener` told when it does: `watch_many` for one job (ours)."""
        return await self._executor.run(watch_job(self._keys, listener, JobId.parse(job_id)))

    async def watch_many(
        self, jobs: Sequence[JobId | str], *, listener: str
    ) -> list[Finished | Failed | Waiting | Gone | Corrupt]:
        """Return how jobs ended, and have `listener` told when those do that have not; one answer for each (ours).

        Subscribe to the channel `keys.done(listener)` before, and read its messages with
        `echomq.transitions.watch_many.ending_told`. A message can be lost: ask again from time to time.
        """
        return await self._told(jobs, lambda some: watch_many(self._keys, listener, some))
