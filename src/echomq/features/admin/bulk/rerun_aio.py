"""Runs completed jobs again, as new jobs with the payloads from the history.

The new job is called a copy. It has the tag `rerun` and a header with the original's id, so that a repeated
`Bulk.rerun` can skip the jobs that already have one. Two reruns at the same time cannot see each other's copies, so
each copy also has a unique key.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from echomq._utils.text import pluralize
from echomq.engine.producer.aio import AsyncJobWriter
from echomq.engine.tasks.registry import TaskRegistry
from echomq.engine.tasks.states import LISTED_STATES, JobState
from echomq.errors import InvalidTaskError
from echomq.features.admin.bulk.selection import BulkRequest
from echomq.features.admin.inspection.inspector_aio import AsyncInspector
from echomq.features.admin.search.filters import JobFilter
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.history.record import JobRecord
from echomq.features.limits.options import accepts_by_name
from echomq.features.limits.references_aio import AsyncReferenceChecker
from echomq.features.sharding.directory_aio import AsyncShardDirectory
from echomq.protocol import Duplicate, NewJob
from echomq.protocol.enqueue.records import UniqueKey
from echomq.protocol.ids import JobId
from echomq.protocol.tags import MAX_TAGS
from echomq.serialization.envelope import RERUN_HEADER, copy_payload, decode_envelope, peek_task_name

_TAG: Final = "rerun"
_UNIQUE_MS: Final = 86_400_000  # The other rerun may wait a long time for its operator to confirm.
_FAILED: Final = (JobState.RETRYING, JobState.DEAD)
_COMPLETED: Final = (JobState.COMPLETED,)
_NOT_COMPLETED: Final = tuple(state for state in LISTED_STATES if state not in _COMPLETED)


class AsyncRerun:
    """Decides which jobs one action may run again, and copies them."""

    def __init__(
        self,
        request: BulkRequest,
        inspector: AsyncInspector,
        directory: AsyncShardDirectory,
        references: AsyncReferenceChecker,
        registry: TaskRegistry,
    ) -> None:
        self._request = request
        self._inspector = inspector
        self._directory = directory
        self._references = references
        self._registry = registry
        self._workers: Sequence[WorkerInfo] = ()
        self._unfinished: set[str] = set()  # Originals whose copy has yet to complete.
        self._last_copies: dict[str, str] = {}  # The newest completed copy of each original.
        self._task_reasons: dict[tuple[str, str], str | None] = {}

    async def survey(self) -> tuple[str, ...]:
        """Find the existing copies, and return notes on the jobs that a filter misses. Call this first."""
        wanted = self._request.jobs if isinstance(self._request.jobs, JobFilter) else None
        self._workers = await self._inspector.workers()
        async for scan in self._inspector.scan(JobFilter(tags=[_TAG], states=_NOT_COMPLETED)):
            self._unfinished.update(_original_of(job.record) for job in scan.jobs)
        starts: dict[tuple[str, int], datetime] = {}
        async for scan in self._inspector.scan(JobFilter(queues=wanted.queues if wanted else (), states=_COMPLETED)):
            for job in scan.jobs:
                if original := job.record.headers.get(RERUN_HEADER):
                    self._last_copies[original] = max(self._last_copies.get(original, ""), str(job.record.job_id))
            starts |= {(job.record.queue, job.shard): at for job in scan.jobs if (at := job.record.finished_at)}
        by_queue = {queue: start for (queue, _), start in sorted(starts.items(), key=lambda item: item[1])}
        notes = [
            f"The history of queue {queue} goes back to {start:%Y-%m-%d %H:%M:%S} UTC."
            for queue, start in sorted(by_queue.items())
        ]
        return (*(notes or ["The history is empty."]), *await self._describe_misses(wanted)) if wanted else ()

    async def select(self, job: JobRecord) -> str | None:
        """Return why a completed job must be skipped, or else None after noting that it is going to be copied."""
        if job.payload is None:
            return "no_payload"
        if (task := peek_task_name(job.payload)) is None or job.external_id is not None:
            return "foreign"
        if job.workflow_id is not None:
            return "workflow"
        if (original := _original_of(job)) in self._unfinished:
            return "copied"
        if original in self._last_copies and not self._request.force:
            return "rerun"
        if (task, job.queue) not in self._task_reasons:
            self._task_reasons[task, job.queue] = await self._check_task(task, job.queue, job.payload)
        if (reason := self._task_reasons[task, job.queue]) is None:
            self._unfinished.add(original)
        return reason

    async def enqueue(self, writer: AsyncJobWriter, queue: str, jobs: Sequence[JobRecord]) -> list[str | None]:
        """Enqueue a copy of each job, in order, and return for each why it was skipped, or None."""
        copies = list(map(self._copy, jobs, await writer.minter.mint_many(len(jobs))))
        layout = await self._directory.load_stored(queue)
        verdicts = await writer.write_many(layout.route, copies, minted=range(len(jobs)))
        return ["copied" if isinstance(verdict, Duplicate) else None for verdict in verdicts]

    async def _check_task(self, name: str, queue: str, payload: bytes) -> str | None:
        """Return a reason to skip a task's jobs, unless copies are known to respect its `unique` and `limit`."""
        if (task := self._registry.find(name)) is not None:
            shards = len((await self._directory.load_stored(queue)).shards)
            return None if accepts_by_name(task.definition, queue, shards) else "needs_task"
        if not any(queue in worker.queues and name in (*worker.tasks, *worker.aliases) for worker in self._workers):
            return "no_worker"
        try:
            await self._references.check_payload(payload, queue)
        except InvalidTaskError:
            return "needs_task"
        return None

    async def _describe_misses(self, wanted: JobFilter) -> list[str]:
        redactor, counts, failed = self._request.redactor, Counter[str | None](), 0
        # A job without its payload cannot match a condition on arguments or tags.
        async for scan in self._inspector.scan(replace(wanted, args={}, tags=(), without=None), redactor=redactor):
            counts.update(job.record.task for job in scan.jobs if job.record.payload is None)
        async for scan in self._inspector.scan(replace(wanted, states=_FAILED), redactor=redactor):
            failed += len(scan.jobs)
        notes = [
            f"The history lacks the arguments of {pluralize(count, 'job')} of {task or 'no task'}."
            for task, count in counts.most_common()
        ]
        if failed:
            notes.append(f"This leaves out {pluralize(failed, 'failed job')} of the same kind, which you can retry.")
        return notes

    def _copy(self, job: JobRecord, job_id: JobId) -> NewJob:
        original, tags = _original_of(job), list(dict.fromkeys([_TAG, *job.tags]))[:MAX_TAGS]
        payload = copy_payload(job.payload or b"", tags=tags, headers={**job.headers, RERUN_HEADER: original})
        unique = UniqueKey(f"{RERUN_HEADER}.{self._last_copies.get(original, original)}", period_ms=_UNIQUE_MS)
        envelope = decode_envelope(payload)[0]
        return NewJob(job_id, payload, envelope.max_attempts, job.lane, envelope.priority, unique=unique)


def _original_of(job: JobRecord) -> str:
    return job.headers.get(RERUN_HEADER, str(job.job_id))
