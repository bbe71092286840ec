# Generated from client/_async/inspection/inspector.py by tools/generate_sync.py. Do not edit.
"""The inspection API, which the CLI, the dashboard and the exporter share.

Producers register their queues and workers report themselves, so nothing here scans keys.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import product
from typing import Final, Unpack

from echomq._utils.validation import check_number
from echomq.client._sync.inspection.activity import SyncActivityReader
from echomq.client._sync.inspection.backlog import SyncBacklogReader
from echomq.client._sync.inspection.history import History, find_job, list_completed, scan_dead_jobs
from echomq.client._sync.inspection.listing import SyncJobLister
from echomq.client._sync.inspection.status import SyncStatusReader
from echomq.client._sync.queue.jobs import Jobs
from echomq.client._sync.queue.reconcile import find_miscounts
from echomq.client._sync.queue.workflows import Workflows, find_workflow
from echomq.client._sync.runner import SyncCallRunner
from echomq.client._sync.shards import SyncShardDirectory
from echomq.client.records.activity import WorkerInfo
from echomq.client.records.inspection import (
    Backlog,
    DeadGrouper,
    DeadSummary,
    JobDetails,
    JobListing,
    JobSearch,
    LaneStats,
    LaneStatsPage,
    ListedJob,
    QueueInfo,
    describe_job,
)
from echomq.client.records.outline import OutlineBuilder, WorkflowOutline
from echomq.errors import EchoMQError, InvalidOptionError
from echomq.protocol import MiscountedLane
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, QueueKeys
from echomq.protocol.shards import ShardLayout
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import CountName, JobState
from echomq.protocol.workflows.records import WorkflowInfo
from echomq.tasks.history import JobFilter, RecordMatcher
from echomq.tasks.status import JobStatus, WaitReason

__all__ = ["Inspector"]


_STEPS_PER_BATCH: Final = 500
_MAX_LANES_PER_PAGE: Final = 500
_GROUPED_ERROR_BYTES: Final = 2048  # More than the part of an error that determines its group.
_LISTED_STATES: Final = (JobState.PENDING, JobState.ACTIVE, JobState.SCHEDULED, JobState.DEAD, JobState.COMPLETED)
# In the order of the life cycle, so that a job that moves on during a search is still found.
_SEARCHED_STATES: Final = (JobState.SCHEDULED, JobState.PENDING, JobState.ACTIVE, JobState.DEAD, JobState.COMPLETED)


class Inspector(SyncActivityReader):
    """Reads the state of queues, workers and jobs. Returned by `EchoMQ.ainspector` (asyncio) or `EchoMQ.inspector`.

    The methods change no jobs or settings, and work for any queue of the namespace, whether or not the application
    declares it. They make several small requests, so they never block the server for long, and their results are not
    atomic snapshots.
    They can raise `InvalidNameError`, `ConnectionFailedError`, `OutcomeUnknownError` and `ServerError`.
    """

    def __init__(
        self,
        runner: SyncCallRunner,
        *,
        get_jobs: Callable[[str], Jobs],
        known_queues: Callable[[], Iterable[str]],
        now_ms: Callable[[], int],
        status_reader: SyncStatusReader,
        namespace: str | None = None,
        directory: SyncShardDirectory | None = None,
    ) -> None:
        super().__init__(runner, now_ms, namespace=namespace)
        self._get_jobs = get_jobs
        self._known_queues = known_queues
        self._status_reader = status_reader
        self._directory = directory

    def layout(self, queue: str) -> ShardLayout:
        """Return the shards that a queue has on the server, whatever the application declares."""
        if self._directory is None:
            return ShardLayout([QueueKeys(queue, self._namespace)])
        return self._directory.load_stored(queue)

    # Queues and lanes

    def queue_info(self, queue: str) -> QueueInfo:
        """Return a queue's settings and job counts, with two requests per shard. An unknown queue is empty."""
        return (self._backlog_reader(queue)).queue_info()

    def backlog(self, queue: str) -> Backlog:
        """Return the last snapshot of `scan_backlog`. Takes two round trips per 500 lanes."""
        last = None
        for snapshot in self.scan_backlog(queue):
            last = snapshot
        assert last is not None
        return last

    def scan_backlog(self, queue: str) -> Iterator[Backlog]:
        """Measure the work that is waiting in a queue, reading about 500 lanes at a time.

        Yields:
            A cumulative snapshot after each batch, and at least one. The last has `is_complete` set.
        """
        yield from (self._backlog_reader(queue)).scan()

    def lanes(self, queue: str, *, prefix: str = "", cursor: str | None = None, limit: int = 50) -> LaneStatsPage:
        """List lanes: first those with pending or active jobs, by name, and then those that only have settings.

        Args:
            queue: The queue name.
            prefix: Only list the lanes whose names start with this.
            cursor: The `cursor` of the previous page.
            limit: The page size, from 1 to 500.

        Raises:
            InvalidOptionError: The limit or the cursor is invalid.
        """
        check_number("limit", limit, minimum=1, maximum=_MAX_LANES_PER_PAGE)
        return (self._backlog_reader(queue)).lanes(prefix, cursor, limit, self._now_ms())

    def lane(self, queue: str, name: LaneName) -> LaneStats:
        """Return a lane's jobs and settings. An unknown lane has no jobs and the default settings."""
        return (self._backlog_reader(queue)).lane(name, self._now_ms())

    def miscounted_lanes(self, queue: str) -> list[MiscountedLane]:
        """Return lanes whose count of active jobs is wrong, which other client implementations can cause.

        Workers and `repair` correct the counts. This returns at most 500 lanes per shard, and skips shards with more
        than 10,000 active jobs.
        """
        return find_miscounts(self._runner, (self.layout(queue)).shards)

    # Workflows

    def workflow(self, workflow_id: JobId | str, *, queue: str | None = None) -> WorkflowInfo | None:
        """Return the summary of a workflow, or None if it does not exist or has expired.

        Args:
            workflow_id: The id of the workflow.
            queue: The queue that stores it. By default, all queues are searched.
        """

        def get_from(name: str) -> WorkflowInfo | None:
            return (self._workflows(name)).get(workflow_id)

        if queue is None:
            return find_workflow(get_from, self._known_queues(), self.queues)
        return get_from(queue)

    def scan_workflow(self, info: WorkflowInfo) -> Iterator[WorkflowOutline]:
        """Summarize the graph of a workflow, reading 500 steps at a time.

        Yields:
            A cumulative snapshot after each batch. The last has `is_complete` set.
        """
        workflows, builder = self._workflows(info.queue), OutlineBuilder(info)
        for start in range(0, info.size, _STEPS_PER_BATCH):
            stop = min(start + _STEPS_PER_BATCH, info.size)
            for step in workflows.steps(info.workflow_id, range(start, stop)):
                builder.add(step)
            yield builder.snapshot(is_complete=stop == info.size)

    def _workflows(self, queue: str) -> Workflows:
        return Workflows(queue, self._runner, namespace=self._namespace).with_layout(self.layout(queue))

    # Jobs

    def jobs(
        self,
        queue: str,
        state: JobState | str,
        *,
        cursor: str | None = None,
        limit: int = 50,
        newest_first: bool | None = None,
        **filters: Unpack[JobFilter],
    ) -> JobListing:
        """List the jobs in one state.

        Pending jobs without a lane come first, followed by those of each lane in name order. A page ends early once
        about 1,000 jobs have not matched the filters, so continue until its `cursor` is None.

        Args:
            queue: The queue name.
            state: `pending`, `active`, `scheduled`, `dead` or `completed`.
            cursor: The `cursor` of the previous page.
            limit: The page size.
            newest_first: The sort order. By default, active and scheduled jobs are listed soonest first, and the others
                newest first. Completed jobs have only that order. For pending jobs, False is the order in which they
                run, by priority and then by age, and True is its reverse.
            **filters: See `JobFilter`.

        Raises:
            InvalidOptionError: The state, the cursor, the limit, the order or a filter is invalid.
        """
        if state not in _LISTED_STATES:
            raise InvalidOptionError("state", state, f"one of {', '.join(_LISTED_STATES)}")
        check_number("limit", limit, minimum=1)
        matcher = RecordMatcher(filters, now_ms=self._now_ms())
        if state != JobState.COMPLETED:
            layout, lane = self.layout(queue), filters.get("lane")
            lister = SyncJobLister(self._runner, layout, JobState(state), lane=lane, newest_first=newest_first)
            return lister.page(matcher, cursor, limit)
        if newest_first is False:
            raise InvalidOptionError("newest_first", newest_first, "None or True for completed jobs")
        page = list_completed(self._client(queue), matcher, cursor, limit, max_skipped=MAX_BATCH_SIZE)
        return JobListing(tuple(map(ListedJob, page.jobs)), page.cursor)

    def job(self, job_id: JobId | str, *, queue: str | None = None) -> JobDetails | None:
        """Return a job in any state, with its status.

        Args:
            job_id: The id of the job.
            queue: The job's queue. By default, all queues are searched.

        Returns:
            The job, or None if it was removed, has been dropped from the history or never existed.

        Raises:
            InvalidIdError: The id is malformed.
        """
        job_id = JobId.parse(job_id)
        if queue is None:
            record = History(self._get_jobs, self, self._known_queues, self._now_ms).get(job_id)
        else:
            record = find_job(job_id, [self._client(queue)])
        if record is None:
            return None
        jobs = self._client(record.queue)
        status = self._status_reader.status(jobs, job_id)
        if status.state.is_terminal and status.state is not record.state:  # It ended between the two reads.
            record = find_job(job_id, [jobs])
        if record is None or status.state is JobState.ABSENT:
            return None
        workers: list[WorkerInfo] = []
        if not status.state.is_terminal:
            with suppress(EchoMQError):  # The registry may be on a failed node, or closed to this user.
                workers = self.workers(record.queue)
        return describe_job(record, status, workers)

    def search(self, external_id: str, *, queue: str | None = None) -> Iterator[JobSearch]:
        """Look for the job that has an `external_id`. There is no index, so this reads about 1,000 jobs at a time.

        If several jobs of a queue have the id, an unfinished one is preferred, and then the most recent.

        Args:
            external_id: The id of a Celery task.
            queue: The job's queue. By default, all queues are searched.

        Yields:
            A snapshot after each full batch without a match, and then one that has `is_complete` set.
        """
        names, scanned = self.queues() if queue is None else [queue], 0
        for state, name in product(_SEARCHED_STATES, names):
            cursor = None
            while True:
                page = self.jobs(name, state, cursor=cursor, limit=1, external_id=external_id)
                if page.jobs:
                    yield JobSearch(page.jobs[0].record, scanned, is_complete=True)
                    return
                if (cursor := page.cursor) is None:
                    break
                scanned += MAX_BATCH_SIZE
                yield JobSearch(None, scanned, is_complete=False)
        yield JobSearch(None, scanned, is_complete=True)

    def why(self, job_id: JobId | str, *, queue: str | None = None) -> list[WaitReason]:
        """Explain why a job is or is not running. Takes the same arguments as `job`.

        Returns:
            At least one reason, most important first. For an unknown job, its code is `not_found`.
        """
        details = self.job(job_id, queue=queue)
        return list((details or JobStatus(job_id=JobId.parse(job_id), state=JobState.ABSENT)).reasons)

    def scan_dead(self, queue: str) -> Iterator[DeadSummary]:
        """Group a queue's dead jobs by task and error, reading 1,000 at a time from the newest on.

        Yields:
            A cumulative snapshot after each batch, and at least one. The last has `is_complete` set.
        """
        jobs, grouper, scanned = self._client(queue), DeadGrouper(), 0
        total = (jobs.counts([CountName.DEAD]))[CountName.DEAD]
        for batch, is_last in scan_dead_jobs(jobs, newest_first=True, error_bytes=_GROUPED_ERROR_BYTES):
            grouper.add(batch)
            scanned += len(batch)
            if is_last or scanned % MAX_BATCH_SIZE == 0:
                total = scanned if is_last else max(total, scanned)
                yield DeadSummary(groups=grouper.groups(), scanned=scanned, total=total, is_complete=is_last)

    def _client(self, queue: str) -> Jobs:
        """Return a client that follows the server's shard count, since the queue may be another application's."""
        return self._get_jobs(queue).with_layout(self.layout(queue))

    def _backlog_reader(self, queue: str) -> SyncBacklogReader:
        return SyncBacklogReader(self._runner, self.layout(queue))
