"""Implements `Bulk.rerun`, which runs finished jobs again as new jobs.

A completed job is rerun from its record in the *history*. A *durable* job saves the result of each of its steps in a
*journal*. With `from_step`, such a job is rerun from that step and keeps the earlier results. This also works for a
dead job, which still has its row.

The new job is called a *copy*. It has the tag `rerun` and a header with the original's id, so that a repeated
`Bulk.rerun` can skip the jobs that already have a copy. Two reruns at the same time cannot see each other's copies, so
the copy of a completed job also has a unique key. A dead job names its copy in its own row instead.

The bulk runner calls `survey` once, `select` for each matching job, and `enqueue` after the operator has confirmed.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final, NamedTuple

from echomq._failures.text import split_cause
from echomq._utils.text import join_names, pluralize
from echomq.engine.producer.aio import AsyncJobWriter
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.engine.tasks.registry import TaskRegistry
from echomq.engine.tasks.states import LISTED_STATES, JobState
from echomq.errors import InvalidTaskError
from echomq.features.admin.bulk.selection import LEFT_STATE, BulkRequest
from echomq.features.admin.inspection.inspector_aio import AsyncInspector
from echomq.features.admin.search.filters import JobFilter
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.history.record import JobRecord, copy_of, record_from_row, stored_steps
from echomq.features.limits.options import accepts_by_name
from echomq.features.limits.references_aio import AsyncReferenceChecker
from echomq.features.sharding.directory_aio import AsyncShardDirectory
from echomq.features.sharding.layout import ShardLayout
from echomq.features.steps.rerun import OriginalSteps, Refusal, RerunPlan, RerunPreview, plan_rerun
from echomq.protocol import Duplicate, Enqueued, NewJob
from echomq.protocol.enqueue.records import UniqueKey, UniqueRule
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.calls import get_job
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.states import StoredState
from echomq.protocol.steps.calls import rerun_job
from echomq.protocol.steps.records import Journal, RecordKind, parse_journal
from echomq.protocol.tags import MAX_TAGS
from echomq.serialization.envelope import (
    RERUN_HEADER,
    RERUN_STEPS_HEADER,
    add_tick,
    copy_payload,
    decode_envelope,
    peek_task_name,
)
from echomq.serialization.history import decode_journal
from echomq.serialization.secrets import find_withheld, name_removed_secrets

_TAG: Final = "rerun"
# A copy holds its unique key for a day, because a concurrent rerun may wait long for its operator to confirm.
_UNIQUE_MS: Final = 86_400_000
_MAX_NAMED_ARGUMENTS: Final = 10
_ALL_STEPS_REPEAT: Final = (
    "Every durable step runs again, with a new idempotency key. To keep the earlier ones, choose a step to start from."
)
_FAILED: Final = (JobState.RETRYING, JobState.DEAD)
_COMPLETED: Final = (JobState.COMPLETED,)
_NOT_COMPLETED: Final = tuple(state for state in LISTED_STATES if state not in _COMPLETED)


class _Source(NamedTuple):
    """What the copy of a durable job is made from. A completed job has no row."""

    plan: RerunPlan
    journal: Journal
    row: StoredJob | None = None


class AsyncRerun:
    """Decides which jobs one action may run again, and copies them.

    Attributes:
        copies: The id of each new job by the id of its original.
    """

    def __init__(
        self,
        request: BulkRequest,
        runner: AsyncCallRunner,
        inspector: AsyncInspector,
        directory: AsyncShardDirectory,
        *,
        writer: AsyncJobWriter,
        references: AsyncReferenceChecker,
        registry: TaskRegistry,
    ) -> None:
        self._steps = RerunPreview(request.limit, request.redactor)
        self.copies: dict[JobId, JobId] = {}
        self._request = request
        self._runner = runner
        self._writer = writer
        self._inspector = inspector
        self._directory = directory
        self._references = references
        self._registry = registry
        self._workers: Sequence[WorkerInfo] = ()
        self._unfinished: dict[str, str] = {}  # The newest copy of each original that has yet to complete.
        self._last_copies: dict[str, str] = {}  # The newest completed copy of each original.
        self._task_reasons: dict[tuple[str, str], str | None] = {}
        self._has_durable_job = False
        self._removed: set[str] = set()

    async def survey(self) -> tuple[str, ...]:
        """Find the existing copies, and return notes on the jobs that a filter misses. Call this first."""
        async for scan in self._inspector.scan(JobFilter(tags=[_TAG], states=_NOT_COMPLETED)):
            for job in scan.jobs:
                if not copy_of(job.record):  # Otherwise this copy has itself been replaced by a newer copy.
                    self._note_unfinished(job.record)
        if (wanted := self._request.filter) and JobState.COMPLETED not in wanted.states:
            return ()
        self._workers = await self._inspector.workers()
        # The history is read newest first, so the last time that is stored for a shard is where its history starts.
        starts: dict[tuple[str, int], datetime] = {}
        async for scan in self._inspector.scan(JobFilter(queues=wanted.queues if wanted else (), states=_COMPLETED)):
            for job in scan.jobs:
                if original := job.record.headers.get(RERUN_HEADER):
                    self._last_copies[original] = max(self._last_copies.get(original, ""), str(job.record.job_id))
            starts |= {(job.record.queue, job.shard): at for job in scan.jobs if (at := job.record.finished_at)}
        # A queue's history is only complete from the latest start among its shards.
        by_queue = {queue: start for (queue, _), start in sorted(starts.items(), key=lambda item: item[1])}
        notes = [
            f"The history of queue {queue} goes back to {start:%Y-%m-%d %H:%M:%S} UTC."
            for queue, start in sorted(by_queue.items())
        ]
        return (*(notes or ["The history is empty."]), *await self._describe_misses(wanted)) if wanted else ()

    async def select(self, keys: QueueKeys, job: JobRecord) -> str | None:
        """Return why a job must be skipped, or else None after noting that it is going to be copied."""
        if job.payload is None:
            return "no_payload"
        if find_withheld(job.payload):
            if len(self._removed) < _MAX_NAMED_ARGUMENTS:
                self._removed.update(f"`{name}` of {job.task}" for name in name_removed_secrets(job.payload))
            return "secret"
        if (task := peek_task_name(job.payload)) is None or job.external_id is not None:
            return "foreign"
        if job.workflow_id is not None:
            return "workflow"
        if job.state is JobState.COMPLETED and (reason := await self._check_completed(job, task, job.payload)):
            return reason
        if self._request.from_step is not None:
            source = await self._load_source(keys, job)
            self._steps.add(job.job_id, job.task, source if isinstance(source, Refusal) else source.plan)
            if isinstance(source, Refusal):
                return source.reason
        elif stored_steps(job) is not None:
            self._has_durable_job = True
        self._note_unfinished(job)
        return None

    def describe(self) -> list[str]:
        """Return notes on the durable steps of the selected jobs, and on the secrets that the skipped jobs lack."""
        notes = [_ALL_STEPS_REPEAT] if self._has_durable_job else self._steps.describe()
        if self._removed:
            notes.append(f"The history does not keep these secret arguments: {join_names(sorted(self._removed))}.")
        return notes

    def _note_unfinished(self, job: JobRecord) -> None:
        original = _original_of(job)
        self._unfinished[original] = max(self._unfinished.get(original, ""), str(job.job_id))

    async def _check_completed(self, job: JobRecord, task: str, payload: bytes) -> str | None:
        if (original := _original_of(job)) in self._unfinished:
            return "copied"
        if original in self._last_copies and not self._request.force:
            return "rerun"
        if (task, job.queue) not in self._task_reasons:
            self._task_reasons[task, job.queue] = await self._check_task(task, job.queue, payload)
        return self._task_reasons[task, job.queue]

    async def _load_source(self, keys: QueueKeys, job: JobRecord) -> _Source | Refusal:
        """Read a job's steps, and decide which of them its copy keeps."""
        if job.state is JobState.COMPLETED:
            row, journal = None, decode_journal(stored_steps(job))
            ambiguity = "checkpoint" if any(step.kind is RecordKind.CHECKPOINT for step in journal.steps) else None
        else:
            found = await self._runner.run(get_job(keys, job.job_id))
            if not isinstance(found, StoredJob) or not _is_unchanged(job, found):
                return Refusal(LEFT_STATE)
            row, journal, ambiguity = found, parse_journal(found.extra), _find_ambiguity(job, found)
            if refusal := await self._check_dead(keys, job, found, journal.rerun_as):
                return refusal
        assert self._request.from_step is not None
        plan = plan_rerun(
            journal,
            self._request.from_step,
            job_id=str(job.job_id),
            error=(row and row.last_error) or "",
            ambiguity=ambiguity,
            allow_ambiguous=self._request.allow_ambiguous,
        )
        return plan if isinstance(plan, Refusal) else _Source(plan, journal, row)

    async def _check_dead(self, keys: QueueKeys, job: JobRecord, row: StoredJob, copy_id: str) -> Refusal | None:
        """Return why a dead job cannot be copied, if there is a reason. `copy_id` names its earlier copy, if any."""
        if b"parent" in row.extra:
            return Refusal("workflow")
        # With an ordered key, the copy would wait behind its own dead original. With debouncing, the next enqueue would
        # replace the copy's arguments.
        if b"ordered" in row.extra or row.unique_rule == UniqueRule.DEBOUNCE:
            return Refusal("needs_task")
        if not copy_id:
            return None
        # The copy that the job names may have completed, and have a copy of its own.
        if (newest_id := self._unfinished.get(_original_of(job), "")) > str(job.job_id):
            return Refusal("copied", [newest_id])
        if isinstance(await self._runner.run(get_job(keys, JobId.parse(copy_id))), StoredJob):
            return Refusal("copied", [copy_id])
        return None if self._request.force else Refusal("rerun")

    async def enqueue(self, keys: QueueKeys, jobs: Sequence[JobRecord]) -> list[str | None]:
        """Enqueue a copy of each job of a shard, in order, and return for each why it was skipped, or None."""
        copy_ids = await self._writer.minter.mint_many(len(jobs))
        layout = await self._directory.load_stored(keys.queue)
        if self._request.from_step is not None:
            return [await self._enqueue_from_step(keys, layout, *pair) for pair in zip(jobs, copy_ids, strict=True)]
        copies = list(map(self._copy, jobs, copy_ids, strict=True))
        verdicts = await self._writer.write_many(layout.route, copies, minted=range(len(jobs)))
        self.copies |= {
            job.job_id: verdict.job_id
            for job, verdict in zip(jobs, verdicts, strict=True)
            if not isinstance(verdict, Duplicate)
        }
        return [None if job.job_id in self.copies else "copied" for job in jobs]

    async def _enqueue_from_step(
        self, keys: QueueKeys, layout: ShardLayout, job: JobRecord, copy_id: JobId
    ) -> str | None:
        """Enqueue one copy with the steps that it keeps, and return why the job was skipped, or None.

        The steps are read again here, because the steps of all selected jobs might not fit in memory.
        """
        if isinstance(source := await self._load_source(keys, job), Refusal):
            return source.reason
        plan, journal, row = source
        copy = self._copy(job, copy_id, row, plan)
        # A dead job's copy goes to the same shard, because one script enqueues the copy and notes it in the row.
        keys, dead = (layout.route(copy), None) if row is None else (keys, (row.attempts, journal))
        verdict = await self._runner.run(rerun_job(keys, copy, [*plan.kept, *plan.signals], job.job_id, dead))
        if isinstance(verdict, Duplicate):
            return "copied" if row is None else "replaced"
        if not isinstance(verdict, Enqueued):
            return LEFT_STATE
        self.copies[job.job_id] = copy_id
        if self._writer.publish_enqueued:
            await self._writer.publish_enqueued([(keys, verdict, copy.payload, copy.lane)])
        return None

    async def _check_task(self, name: str, queue: str, payload: bytes) -> str | None:
        """Return a reason to skip a task's completed jobs, unless copies are known to respect its `unique` and `limit`.

        If this application does not have the task, rely on what the running workers have declared about it.
        """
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
        """Return notes on the jobs that the operator may expect to be rerun, but that the filter does not select."""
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
        if failed and self._request.from_step is None:
            notes.append(f"This leaves out {pluralize(failed, 'failed job')} of the same kind, which you can retry.")
        return notes

    def _copy(
        self, job: JobRecord, job_id: JobId, row: StoredJob | None = None, plan: RerunPlan | None = None
    ) -> NewJob:
        """Build the copy of a job.

        The `row` of a dead job has its limiter and unique key, which the copy takes over. The history lacks both. The
        copy of a completed job is therefore marked as enqueued *by name*, like the job of a producer that only knows
        the task's name.
        """
        original, tags = _original_of(job), list(dict.fromkeys([_TAG, *job.tags]))[:MAX_TAGS]
        headers = {**job.headers, RERUN_HEADER: original}
        headers.pop(RERUN_STEPS_HEADER, None)  # The job may be a copy itself.
        if plan is not None and plan.kept and not self._request.allow_ambiguous:
            headers[RERUN_STEPS_HEADER] = OriginalSteps.of(plan).encode()
        payload = copy_payload(job.payload or b"", tags=tags, headers=headers, by_name=row is None)
        if row is not None:
            if row.tick_ms is not None:
                payload = add_tick(payload, row.tick_ms, row.tick_zone or "UTC")
            key = UniqueKey(row.dedup_id) if row.dedup_id and row.unique_rule == UniqueRule.FINISHED else None
            return NewJob(job_id, payload, row.max_attempts, row.lane, row.priority, unique=key, limiter=row.limiter)
        # Concurrent reruns derive the same key. Once a copy has completed, a forced rerun gets a new key from its id.
        unique = UniqueKey(f"{RERUN_HEADER}.{self._last_copies.get(original, original)}", period_ms=_UNIQUE_MS)
        envelope = decode_envelope(payload)[0]
        return NewJob(job_id, payload, envelope.max_attempts, job.lane, envelope.priority, unique=unique)


def _find_ambiguity(job: JobRecord, row: StoredJob) -> str | None:
    """Return why it is unclear which work a copy of a dead job would repeat, or None if that is clear.

    A step that was in progress when its job was cut off has no record, so a preview could not list it. A checkpoint may
    belong to an earlier step.
    """
    has_crashed = job.attempt_count in job.lost_attempts or b"crashes" in row.extra
    if has_crashed or split_cause(row.last_error or "")[0] == "interrupted: ":
        return "interrupted"
    return None if row.checkpoint is None else "checkpoint"


def _is_unchanged(job: JobRecord, row: StoredJob) -> bool:
    """Return whether a job is still dead, and has not run since it was selected."""
    return row.state is StoredState.DEAD and record_from_row(job.queue, row).attempt_count == job.attempt_count


def _original_of(job: JobRecord) -> str:
    return job.headers.get(RERUN_HEADER, str(job.job_id))
