# Generated from ../_async/status.py by tools/generate_sync.py. Do not edit.
"""Where jobs stand, put together from several looks at the server, for asyncio.

`blocking_statuses.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.errors import NoPermissionError
from echomq.protocol.call import Reply
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Absent, BrowsedJob, Failed, Finished, StoredJob
from echomq.protocol.states import CountName, JobState, SetName
from echomq.tasks import JobStatus
from echomq.tasks.serialization.envelope import check_task

__all__ = ["SyncStatusReader"]

# A job that has been due for so long should have been made ready by a worker.
_OVERDUE_MS: Final = 3_000


class SyncStatusReader:
    """Looks at jobs. A few round trips for each: for people, and for whoever asks now and then."""

    def __init__(
        self,
        jobs_of: Callable[[str], SyncJobs],
        lanes_of: Callable[[str], SyncLanes],
        numsub: Callable[[bytes], Reply],
        now_ms: Callable[[], int],
        server: Callable[[], str],
    ) -> None:
        self._jobs_of = jobs_of
        self._lanes_of = lanes_of
        self._numsub = numsub
        self._now_ms = now_ms
        self._server = server

    def status(self, queue: str, job_id: JobId, *, task: str | None = None) -> JobStatus:
        """Return where a job stands. Raises what a call can raise, and `TaskMismatchError` unless it is of `task`, if given.

        Of a job that is done nobody can tell any more which task it was of.
        """
        jobs = self._jobs_of(queue)
        state = jobs.get_state(job_id)
        row = Absent(job_id) if state is JobState.ABSENT else jobs.get_job(job_id)
        if isinstance(row, Absent):
            return self._ended(jobs, job_id)
        if task is not None:
            check_task(row.payload, job_id, task)
        status = _status(queue, row, state)
        match status.state:
            case JobState.PENDING:
                return self._waiting(queue, status)
            case JobState.SCHEDULED:
                return self._scheduled(jobs, status)
            case _:
                return status

    def _ended(self, jobs: SyncJobs, job_id: JobId) -> JobStatus:
        match jobs.get_result(job_id):
            case Finished(attempts=attempts):
                return JobStatus(job_id=job_id, state=JobState.COMPLETED, attempts=attempts)
            case Failed(error=error, attempts=attempts):
                return JobStatus(job_id=job_id, state=JobState.DEAD, attempts=attempts, error=error)
            case _:
                return JobStatus(job_id=job_id, state=JobState.ABSENT)

    def _scheduled(self, jobs: SyncJobs, status: JobStatus) -> JobStatus:
        """Say when a job is due, and who should have made it ready when it has been for a while."""
        page = jobs.browse(SetName.SCHEDULE, limit=MAX_BATCH_SIZE)
        status = replace(status, due_at_ms=_at_ms(page.jobs, status.job_id))
        if status.due_at_ms is None:
            return status
        overdue_ms = self._now_ms() - status.due_at_ms
        return status if overdue_ms < _OVERDUE_MS else self._served(jobs, replace(status, overdue_ms=overdue_ms))

    def _served(self, jobs: SyncJobs, status: JobStatus) -> JobStatus:
        """Say how many jobs of the queue run, and how many workers listen for wishes that running ones end.

        All workers of tasks do, but for those on a link that has no messages.
        """
        counts = jobs.counts([CountName.ACTIVE])
        return replace(
            status,
            active_jobs=counts[CountName.ACTIVE],
            workers=self._count_workers(jobs),
            server=self._server(),
        )

    def _count_workers(self, jobs: SyncJobs) -> int | None:
        """Count the subscribers of the cancellation channel, one per worker. None if the ACL forbids it."""
        with suppress(NoPermissionError):
            match self._numsub(jobs.keys.cancels):
                case [_, int(count)]:
                    return count
        return None

    def _waiting(self, queue: str, status: JobStatus) -> JobStatus:
        """Say what a job waits for: pauses, and those ahead of it, as far as the first thousand."""
        jobs, lane = self._jobs_of(queue), status.lane
        pauses = [f"the queue {queue}"] if jobs.is_paused() else []
        if lane is not None and (self._lanes_of(queue).get(lane)).paused:
            pauses.append("the lane")
        page = jobs.browse(SetName.PENDING, lane=lane, limit=MAX_BATCH_SIZE, newest_first=False)
        ahead = next((at for at, each in enumerate(page.jobs) if each.job_id == status.job_id), None)
        if ahead is None and page.after is None:  # it was taken between two looks
            return replace(status, pauses=tuple(pauses))
        status = replace(
            status,
            pauses=tuple(pauses),
            ahead=len(page.jobs) if ahead is None else ahead,
            ahead_is_lower_bound=ahead is None,
        )
        return status if pauses else self._served(jobs, status)


def _status(queue: str, row: StoredJob, stage: JobState) -> JobStatus:
    claimed_at = row.extra.get(b"claimed_at", b"")  # only the module's claim leaves it
    return JobStatus(
        job_id=row.job_id,
        state=stage,
        queue=queue,
        attempts=row.attempts,
        lane=row.lane,
        started_at_ms=int(claimed_at) if stage is JobState.ACTIVE and claimed_at.isdigit() else None,
        progress=row.progress,
        error=row.last_error,
        unknown_task_count=_unknown(row),
    )


def _unknown(row: StoredJob) -> int:
    """Return how often in a row its task was not known, up to its last attempt (docs/wire.md, the field `unknown`)."""
    times, _, attempts = row.extra.get(b"unknown", b"").partition(b" ")
    return int(times) if times.isdigit() and attempts == b"%d" % row.attempts else 0


def _at_ms(page: tuple[BrowsedJob, ...], job_id: JobId) -> int | None:
    return next((each.at_ms for each in page if each.job_id == job_id), None)
