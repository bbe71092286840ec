# Generated from client/_async/inspection/history.py by tools/generate_sync.py. Do not edit.
"""Look up jobs by id, and retry or delete dead ones."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any, Final, Protocol

from echomq._utils.redaction import Redactor
from echomq._utils.validation import MAX_SAFE_INTEGER, check_number
from echomq.client._sync.queue.jobs import Jobs
from echomq.client.records.inspection import BulkProgress
from echomq.errors import CANCELLED, InvalidOptionError, parse_dead_reason
from echomq.protocol import Finished, JobSummary, Reprocessed, StoredJob
from echomq.protocol.ids import JobId
from echomq.protocol.shards import ShardLayout
from echomq.protocol.states import CountName, SetName
from echomq.tasks.filters import JobFilter, JobMatcher
from echomq.tasks.history import (
    JobRecord,
    decode_completions,
    record_from_completion,
    record_from_result,
    record_from_row,
    record_from_summary,
)

__all__ = ["History", "find_completed", "find_job", "scan_dead_jobs"]

_SCAN_BATCH_SIZE: Final = 250


class _Inspector(Protocol):
    def queues(self) -> list[str]: ...
    def layout(self, queue: str) -> ShardLayout: ...


class History:
    """Reads job records. Returned by `EchoMQ.ahistory` (asyncio) or `EchoMQ.history`.

    Methods make as many small requests as they need, so they never block the server for long, and their results are
    not atomic snapshots. They can raise `ConnectionFailedError`, `OutcomeUnknownError` and `ServerError`.
    """

    def __init__(
        self,
        get_jobs: Callable[[str], Jobs],
        inspector: _Inspector,
        known_queues: Callable[[], Iterable[str]],
        now_ms: Callable[[], int],
    ) -> None:
        self._get_jobs = get_jobs
        self._inspector = inspector
        self._known_queues = known_queues
        self._now_ms = now_ms

    def get(self, job_id: JobId | str, *, queues: Iterable[str] | None = None) -> JobRecord | None:
        """Return a job in any state.

        Args:
            job_id: The id of the job.
            queues: The queues to search. By default, the queues of the application's tasks are searched first, and then
                all other registered queues.

        Returns:
            The job, or None if it was removed, has been dropped from the history or never existed.

        Raises:
            InvalidIdError: The id is malformed.
        """
        job_id = JobId.parse(job_id)
        if isinstance(queues, str):
            raise InvalidOptionError("queues", queues, "a list of queue names")
        first = sorted(self._known_queues()) if queues is None else list(queues)
        record = find_job(job_id, [self._get_jobs(queue) for queue in first])
        if record is None and queues is None:
            names = self._inspector.queues()
            # These may belong to other applications, so this one need not know their shard counts.
            others = [
                self._get_jobs(name).with_layout(self._inspector.layout(name)) for name in names if name not in first
            ]
            record = find_job(job_id, others)
        return record

    def retry_dead(
        self,
        queue: str,
        *,
        limit: int | None = None,
        reset_attempts: bool = False,
        cancelled: bool = False,
        dry_run: bool = False,
        on_progress: Callable[[BulkProgress], None] | None = None,
        **filters: Any,
    ) -> int:
        """Make dead jobs pending again, oldest first. Expired jobs are skipped.

        Args:
            queue: The queue name.
            limit: The maximum number of jobs to retry. None retries all that match.
            reset_attempts: Restore the full number of attempts. Otherwise a job that has exhausted them gets one more.
            cancelled: Also retry cancelled jobs.
            dry_run: Only count the jobs.
            on_progress: Called after each batch. Raise an exception from it, or cancel the call, to stop.
            **filters: See `JobFilter`.

        Returns:
            The number of jobs retried.

        Raises:
            InvalidOptionError: The limit or a filter is invalid.
        """
        matcher, jobs = (
            JobMatcher(JobFilter(**filters), now_ms=self._now_ms(), redact=Redactor()),
            self._get_jobs(queue),
        )

        def select(job: JobRecord) -> bool:
            return matcher.matches(job) and _is_retryable(job, cancelled=cancelled)

        def retry(job_ids: list[JobId]) -> int:
            verdicts = jobs.reprocess_each(job_ids, reset_attempts=reset_attempts)
            return sum(isinstance(verdict, Reprocessed) for verdict in verdicts)

        return _update_dead(jobs, select, None if dry_run else retry, limit, on_progress)

    def delete_dead(
        self,
        queue: str,
        *,
        limit: int | None = None,
        dry_run: bool = False,
        on_progress: Callable[[BulkProgress], None] | None = None,
        **filters: Any,
    ) -> int:
        """Delete dead jobs with their logs, oldest first. A job that is retried meanwhile is kept.

        Args:
            queue: The queue name.
            limit: The maximum number of jobs to delete. None deletes all that match.
            dry_run: Only count the jobs.
            on_progress: Called after each batch. Raise an exception from it, or cancel the call, to stop.
            **filters: See `JobFilter`.

        Returns:
            The number of jobs deleted.

        Raises:
            InvalidOptionError: The limit or a filter is invalid.
        """
        matcher, jobs = (
            JobMatcher(JobFilter(**filters), now_ms=self._now_ms(), redact=Redactor()),
            self._get_jobs(queue),
        )
        return _update_dead(jobs, matcher.matches, None if dry_run else jobs.purge_each, limit, on_progress)


def _update_dead(
    jobs: Jobs,
    select: Callable[[JobRecord], bool],
    update: Callable[[list[JobId]], int] | None,
    limit: int | None,
    on_progress: Callable[[BulkProgress], None] | None,
) -> int:
    """Apply `update` to batches of the selected dead jobs, or else count them, and return the total."""
    if limit is not None:
        check_number("limit", limit, minimum=1)
    total = (jobs.counts([CountName.DEAD]))[CountName.DEAD]
    # Stopping at the job that is newest now ensures an end, however fast new jobs die.
    newest = (jobs.browse(SetName.DEAD, limit=1)).jobs
    scanned = affected = 0
    for batch, is_last in scan_dead_jobs(jobs, newest_first=False):
        records = [job for job in batch if newest and job.job_id <= newest[0].job_id]
        job_ids = [job.job_id for job in records if select(job)][: None if limit is None else limit - affected]
        affected += len(job_ids) if update is None else update(job_ids)
        scanned += len(records)
        is_done = is_last or len(records) < len(batch)
        if on_progress is not None:
            total = scanned if is_done else max(total, scanned)
            on_progress(BulkProgress(scanned=scanned, total=total, affected=affected))
        if is_done or affected == limit:
            break
    return affected


def scan_dead_jobs(
    jobs: Jobs, *, newest_first: bool, error_bytes: int = MAX_SAFE_INTEGER
) -> Iterator[tuple[list[JobRecord], bool]]:
    """Yield batches of dead jobs with only the fields that filters use, and whether the batch is the last."""
    after = None
    while True:
        page = jobs.browse(SetName.DEAD, limit=_SCAN_BATCH_SIZE, newest_first=newest_first, after=after)
        job_ids, after = [job.job_id for job in page.jobs], page.after
        # The task name is in the payload.
        found = jobs.get_summaries(job_ids, error_bytes=error_bytes, payload_bytes=MAX_SAFE_INTEGER)
        summaries = [summary if isinstance(summary, JobSummary) else JobSummary(summary.job_id, 0) for summary in found]
        yield [record_from_summary(jobs.queue, summary) for summary in summaries], after is None
        if after is None:
            return


def find_job(job_id: JobId, queues: list[Jobs]) -> JobRecord | None:
    """Return a job in any state from the first of these queues that has it."""
    # Reading a row or a result is cheap, so try those in every queue before searching whole histories.
    for queue in queues:
        jobs = queue.locate(job_id)
        if isinstance(row := jobs.get_job(job_id), StoredJob):
            return record_from_row(jobs.queue, row)
        if isinstance(finished := jobs.get_result(job_id), Finished):
            record = find_completed(jobs, job_id) or record_from_result(jobs.queue, finished)
            return replace(record, result=finished.result or record.result)
    for queue in queues:
        if (completed := find_completed(queue, job_id)) is not None:
            return completed
    return None


def find_completed(jobs: Jobs, job_id: JobId) -> JobRecord | None:
    """Return a job's most recent record in the history of one queue."""
    for shard in jobs.shards():
        before = None
        while True:
            page = shard.read_history(limit=1, before=before, job_id=job_id)
            if page.batches:
                found = dict(decode_completions(page.batches[0])).get(job_id)
                return found and record_from_completion(jobs.queue, job_id, found)
            if (before := page.before) is None:
                break
    return None


def _is_retryable(job: JobRecord, *, cancelled: bool) -> bool:
    reason = parse_dead_reason(job.error or "")
    return reason is None or (cancelled and reason.kind == CANCELLED)
