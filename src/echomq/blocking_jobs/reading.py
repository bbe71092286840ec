"""Where jobs are, and how many: the protocol face for plain blocking code.

Made from `jobs/reading.py` by `tools/blocking.py`; change that one.
"""

from collections.abc import Sequence

from echomq.blocking_jobs.part import Part
from echomq.ids import JobId
from echomq.records import Absent, BrowsedJob, Corrupt, Counts, Gone, JobSummary, Metrics, Page, StoredJob
from echomq.states import COUNT_NAMES, CountName, JobState, SetName
from echomq.transitions.browse import browse
from echomq.transitions.counts import counts
from echomq.transitions.get_job import get_job
from echomq.transitions.get_state import get_state
from echomq.transitions.glance import get_summaries
from echomq.transitions.metrics import metrics
from echomq.transitions.retry import MAX_ERROR_BYTES

__all__ = ["Reading"]


class Reading(Part):
    """What looks at jobs."""

    def browse(
        self,
        name: SetName | str,
        *,
        lane: str | None = None,
        limit: int = 100,
        newest_first: bool | None = None,
        after: BrowsedJob | None = None,
    ) -> Page:
        """Return a page of `pending`, `active`, `schedule` or `dead`. Ask for the next with the page's `after` (ours).

        `scheduled`, as the state is called, is `schedule` too.

        By default `pending` and `dead` come newest mint first, `active` and `schedule` soonest first. What waits in a
        lane is not in `pending`: name the `lane`, which goes with `pending` alone.
        """
        return self._executor.run(
            browse(self._keys, SetName(name), lane=lane, limit=limit, newest_first=newest_first, after=after)
        )

    def counts(self, names: Sequence[CountName | str] = COUNT_NAMES) -> Counts:
        """Return how many jobs are in each set, and how many completed and failed so far (protocol 4.18.6).

        What waits in lanes is in none of them: `SyncLanes.list_all` tells how many there are.
        """
        return self._executor.run(counts(self._keys, names))

    def metrics(self, name: CountName | str) -> Metrics:
        """Return how often jobs `completed` or `failed` (protocol 4.18.8)."""
        return self._executor.run(metrics(self._keys, CountName(name)))

    def get_job(self, job_id: JobId | str) -> StoredJob | Absent:
        """Return a job's row (protocol 4.18.7)."""
        return self._executor.run(get_job(self._keys, JobId.parse(job_id)))

    def get_summaries(
        self, jobs: Sequence[JobId | str], *, error_bytes: int = MAX_ERROR_BYTES, payload_bytes: int = 0
    ) -> list[JobSummary | Gone | Corrupt]:
        """Return of each job what a list tells, in the order of the jobs, by one call for many (ours).

        Of a longer error its first `error_bytes`, and payloads of up to `payload_bytes`; none unless that is asked for.
        """
        return self._told(
            jobs, lambda some: get_summaries(self._keys, some, error_bytes=error_bytes, payload_bytes=payload_bytes)
        )

    def get_state(self, job_id: JobId | str) -> JobState:
        """Return where a job is (protocol 4.18.7)."""
        return self._executor.run(get_state(self._keys, JobId.parse(job_id)))
