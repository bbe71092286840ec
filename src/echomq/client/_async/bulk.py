"""Change all jobs that match a filter.

An action first collects the ids and then changes those jobs, each in its own atomic transition. It therefore ends even
if the jobs that it has changed fail again and match once more, and a confirmation covers exactly the jobs it counted.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import cache
from itertools import product
from typing import Any, Final, NamedTuple, Unpack

from echomq._utils.errors import CorruptCounterError, WrongTypeError
from echomq._utils.paths import parse_path
from echomq.client._async.audit import AsyncAuditLog
from echomq.client._async.events import publish
from echomq.client._async.inspection.history import AsyncHistory
from echomq.client._async.inspection.inspector import AsyncInspector
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client._async.queue.moves import finish_moves, move_jobs
from echomq.client._async.queue.workflows import pump_change
from echomq.client._async.rerun import AsyncRerun
from echomq.client._async.runner import AsyncCallRunner
from echomq.client._async.tasks.references import AsyncReferenceChecker
from echomq.client.records.bulk import (
    LEFT_STATE,
    BulkAction,
    BulkOptions,
    BulkPhase,
    BulkProgress,
    BulkRequest,
    JobSelection,
    parse_selection,
)
from echomq.client.records.inspection.search import JobScan, ListedJob
from echomq.errors import COMPENSATED, EchoMQError
from echomq.protocol import AlreadyDead, Cancelled, Compensated, Duplicate, Gone, Locked, NotDead, NotScheduled
from echomq.protocol.call import Call
from echomq.protocol.events import EventType, encode_event
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel_in_state, promote_now, remove_in_state, reprocess
from echomq.protocol.jobs.records import StateChanged
from echomq.protocol.keys import QueueKeys, is_lane_name
from echomq.protocol.shards import ShardLayout
from echomq.protocol.states import StoredState
from echomq.tasks.jobs.filters import JobFilter
from echomq.tasks.jobs.history import JobRecord
from echomq.tasks.jobs.states import LISTED_STATES, JobState
from echomq.tasks.registry import TaskRegistry

_BATCH_SIZE: Final = 250
_REASONS: Final[dict[type, str]] = {
    Gone: "gone",
    Duplicate: "replaced",
    Locked: "locked",
    Compensated: COMPENSATED,
    **dict.fromkeys((StateChanged, NotDead, NotScheduled, AlreadyDead), LEFT_STATE),
}


class _Route(NamedTuple):
    """What the jobs of one batch have in common. `target` is only set for a move."""

    source: QueueKeys
    state: StoredState
    target: QueueKeys | None


_Selected = defaultdict[_Route, dict[JobId, JobRecord | None]]
"""Only a rerun keeps the records, because its own jobs may push them out of the history."""


class AsyncBulk:
    """Changes many jobs at once. Returned by `EchoMQ.abulk` (asyncio) or `EchoMQ.bulk`.

    Every method takes a `JobFilter`, the text of one, or a list of job ids, and the `BulkOptions`. It returns the final
    `BulkProgress`. A job that has left the state in which it matched is skipped.

    An action is not atomic as a whole. If it is interrupted, every job is intact and it can simply be repeated.
    Methods raise a `ValidationError` before any change, and `ConnectionFailedError`, `OutcomeUnknownError` or
    `ServerError` at any time.
    """

    def __init__(
        self,
        runner: AsyncCallRunner,
        get_jobs: Callable[[str], AsyncJobs],
        inspector: AsyncInspector,
        history: AsyncHistory,
        *,
        references: AsyncReferenceChecker,
        registry: TaskRegistry,
        namespace: str | None,
        publishes_events: bool,
    ) -> None:
        self._runner = runner
        self._get_jobs = get_jobs
        self._inspector = inspector
        self._history = history
        self._references = references
        self._registry = registry
        self._audit_log = AsyncAuditLog(runner, namespace)
        self._keys = cache(lambda queue, shard: QueueKeys(queue, namespace, shard))
        self._publishes_events = publishes_events

    async def run_now(self, jobs: JobSelection, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Make delayed and retrying jobs pending immediately."""
        return await self._start(BulkAction.RUN, jobs, options)

    async def retry(
        self,
        jobs: JobSelection,
        *,
        reset_attempts: bool = False,
        cancelled: bool = False,
        force: bool = False,
        **options: Unpack[BulkOptions],
    ) -> BulkProgress:
        """Make dead and retrying jobs pending. A filter skips dead jobs that have expired or were cancelled.

        Args:
            jobs: The jobs to retry.
            reset_attempts: Give dead jobs their full number of attempts. Otherwise those that have none left get one.
            cancelled: Also retry cancelled jobs.
            force: Also retry jobs that have cleaned up, for example with the undo of a step.
            **options: See `BulkOptions`.
        """
        return await self._start(
            BulkAction.RETRY, jobs, options, reset_attempts=reset_attempts, cancelled=cancelled, force=force
        )

    async def cancel(self, jobs: JobSelection, *, reason: str = "", **options: Unpack[BulkOptions]) -> BulkProgress:
        """Delete waiting jobs, and ask workers to stop active ones, which become dead with `reason` in their error."""
        return await self._start(BulkAction.CANCEL, jobs, options, reason=reason)

    async def remove(self, jobs: JobSelection, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Delete jobs with their output. A filter that names no state only selects dead jobs."""
        return await self._start(BulkAction.REMOVE, jobs, options)

    async def move(self, jobs: JobSelection, *, to: str, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Move waiting and dead jobs to the queue `to`, with their id, state, lane, priority, attempts and output.

        Active jobs are skipped, and so are those that a workflow, a schedule or a key binds to their queue. Earlier
        moves out of the same queues are completed if they were interrupted.
        """
        return await self._start(BulkAction.MOVE, jobs, options, to=to)

    async def rerun(self, jobs: JobSelection, *, force: bool = False, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Enqueue a copy of each completed job from the history, unless it has one. Read the `notes` of the result.

        Args:
            jobs: The jobs to run again.
            force: Also run the jobs whose earlier copies have completed.
            **options: See `BulkOptions`.
        """
        return await self._start(BulkAction.RERUN, jobs, options, force=force)

    async def preview(self, request: BulkRequest) -> AsyncIterator[BulkProgress]:
        """Yield the progress of a dry run. Internal."""
        selected = _Selected(dict)
        async for progress in self._select(request, selected, self._new_rerun(request)):
            selected.clear()
            yield progress

    async def apply(
        self,
        request: BulkRequest,
        *,
        dry_run: bool = False,
        confirm: Callable[[BulkProgress], bool] | None = None,
        on_progress: Callable[[BulkProgress], None] | None = None,
    ) -> BulkProgress:
        """Carry out a request. Internal."""
        report, selected = on_progress or (lambda _: None), _Selected(dict)
        if request.action is BulkAction.MOVE and not dry_run:
            await self._finish_moves(request.jobs)
        rerun = self._new_rerun(request)
        async for progress in self._select(request, selected, rerun):
            report(progress)
        if dry_run or (progress.selected and confirm is not None and not confirm(progress)):
            return progress
        deletes = request.action in (BulkAction.CANCEL, BulkAction.REMOVE)
        async with self._audit_log.action(f"bulk_{request.action}", **request.audit_target) as action:
            for route, records in selected.items():
                # Workers run meanwhile. Release the oldest job first, and delete it last, as that unblocks the next.
                job_ids = sorted(records, reverse=deletes)
                for start in range(0, len(job_ids), _BATCH_SIZE):
                    batch = {job_id: records[job_id] for job_id in job_ids[start : start + _BATCH_SIZE]}
                    reasons = await self._change(request, route, batch, rerun)
                    progress = progress.after_changes(reasons)
                    report(progress)
                if deletes:  # Workflows may have lost nodes.
                    await pump_change(self._runner, route.source, len(job_ids))
            action.message, action.outcome = f"{progress.summary}.", "done" if progress.changed else "no effect"
        return replace(progress, phase=BulkPhase.DONE)

    async def _start(
        self, action: BulkAction, jobs: JobSelection, options: BulkOptions, **arguments: Any
    ) -> BulkProgress:
        limit = options.pop("limit", None)
        request = BulkRequest(action=action, jobs=parse_selection(action, jobs), limit=limit, **arguments)
        return await self.apply(request, **options)  # type: ignore[misc]  # `limit` was removed

    def _new_rerun(self, request: BulkRequest) -> AsyncRerun | None:
        is_rerun = request.action is BulkAction.RERUN
        return AsyncRerun(request, self._inspector, self._references, self._registry) if is_rerun else None

    async def _select(
        self, request: BulkRequest, selected: _Selected, rerun: AsyncRerun | None
    ) -> AsyncIterator[BulkProgress]:
        """Add the jobs to change to `selected`, and yield the progress after each batch."""
        progress = BulkProgress(action=request.action, notes=await rerun.survey() if rerun else ())
        tasks: set[str | None] = set()
        target = None if request.to is None else await self._target_layout(request.to)
        async for scan in self._scan(request):
            jobs = [job for job in scan.jobs if not request.is_too_recent(job)]
            routes = [self._route(job, target) for job in jobs]
            reasons = await self._check(request, jobs, routes, rerun)
            chosen: list[ListedJob] = []
            skipped = [] if isinstance(request.jobs, JobFilter) else ["gone"] * (len(request.jobs) - len(jobs))
            for job, route, reason in zip(jobs, routes, reasons, strict=True):
                if progress.selected + len(chosen) == request.limit:
                    break
                if reason is not None:
                    skipped.append(reason)
                elif job.record.job_id not in selected[route]:
                    selected[route][job.record.job_id] = job.record if rerun else None
                    chosen.append(job)
            progress = progress.after_scan(scan, chosen, skipped)
            tasks.update(job.record.task for job in jobs)
            if scan.is_complete or progress.selected == request.limit:
                if scan.is_complete and (count := await self._count_without_arguments(request, tasks)):
                    progress = replace(progress, skipped={**progress.skipped, "no_argument": count})
                yield replace(progress, phase=BulkPhase.FOUND)
                return
            yield progress

    async def _count_without_arguments(self, request: BulkRequest, matched_tasks: set[str | None]) -> int:
        """Count the jobs that a default could make match, among the tasks that have matched, or else among all."""
        if not isinstance(wanted := request.jobs, JobFilter) or wanted.without is not None:
            return 0
        names, job_ids = {path: parse_path(path)[0] for path in wanted.args}, set[JobId]()
        for name, task in product(set(names.values()), matched_tasks or [wanted.task]):
            others = {path: value for path, value in wanted.args.items() if names[path] != name}
            lacking = replace(wanted, task=task, args=others, without=name)
            async for scan in self._inspector.scan(lacking, newest_first=True, redactor=request.redactor):
                job_ids.update(job.record.job_id for job in scan.jobs)
        return len(job_ids)

    async def _scan(self, request: BulkRequest) -> AsyncIterator[JobScan]:
        if isinstance(request.jobs, JobFilter):
            # In that order, arrivals cannot keep the scan from ending. The history can only be read that way.
            newest_first = request.limit is None or request.action is BulkAction.RERUN
            async for scan in self._inspector.scan(request.jobs, newest_first=newest_first, redactor=request.redactor):
                yield scan
            return
        jobs = []
        for job_id in request.jobs:
            if (record := await self._history.get(job_id)) is not None and record.state in LISTED_STATES:
                client = self._get_jobs(record.queue).with_layout(await self._inspector.layout(record.queue))
                jobs.append(ListedJob(record, (await client.locate(job_id)).keys.shard))
        yield JobScan(tuple(jobs), len(jobs), len(request.jobs), None)

    def _route(self, job: ListedJob, target: ShardLayout | None) -> _Route:
        record = job.record
        lane = record.lane if record.lane is not None and is_lane_name(record.lane) else None
        to = None if target is None else target.for_job(record.job_id, lane)
        return _Route(self._keys(record.queue, job.shard), _row_state(record), to)

    async def _check(
        self, request: BulkRequest, jobs: list[ListedJob], routes: list[_Route], rerun: AsyncRerun | None
    ) -> list[str | None]:
        """Return why each job cannot be changed. Only the server knows what keeps a job from being moved."""
        reasons = [request.skip_reason(job) for job in jobs]
        if rerun is not None:
            return [reason or await rerun.select(job.record) for job, reason in zip(jobs, reasons, strict=True)]
        positions = defaultdict[_Route, list[int]](list)
        for index, route in enumerate(routes):
            if reasons[index] is None and route.target is not None:
                positions[route].append(index)
        for (source, state, target), indexes in positions.items():
            assert target is not None
            job_ids = [jobs[index].record.job_id for index in indexes]
            checked = await move_jobs(self._runner, source, target, state, job_ids, dry_run=True)
            for index, reason in zip(indexes, checked, strict=True):
                reasons[index] = reason
        return reasons

    async def _change(
        self, request: BulkRequest, route: _Route, batch: dict[JobId, JobRecord | None], rerun: AsyncRerun | None
    ) -> list[str | None]:
        """Change one batch, and return for each job why it was skipped, or None."""
        if rerun is not None:
            queue = route.source.queue
            client = self._get_jobs(queue).with_layout(await self._inspector.layout(queue))
            return await rerun.enqueue(client, list(filter(None, batch.values())))
        job_ids = list(batch)
        if route.target is not None:
            return await move_jobs(self._runner, route.source, route.target, route.state, job_ids)
        verdicts = await self._runner.run_all([_build_call(request, route, job_id) for job_id in job_ids])
        if self._publishes_events:  # The worker of an active job publishes its own.
            deleted = [verdict.job_id for verdict in verdicts if isinstance(verdict, Cancelled)]
            await publish(self._runner, {route.source: [encode_event(EventType.CANCELLED, id_) for id_ in deleted]})
        return list(map(_reason_for, verdicts))

    async def _target_layout(self, queue: str) -> ShardLayout:
        """The target may belong to another application, or be a sharded queue that has not been used yet."""
        if (client := self._get_jobs(queue)).declared_shards not in (None, 1):
            await client.check_shards()
        return await self._inspector.layout(queue)

    async def _finish_moves(self, jobs: JobFilter | tuple[JobId, ...]) -> None:
        """Detached jobs match no filter, and their queue may have no workers."""
        for queue in (isinstance(jobs, JobFilter) and jobs.queues) or await self._inspector.queues():
            for keys in (await self._inspector.layout(queue)).shards:
                await finish_moves(self._runner, keys)


def _row_state(job: JobRecord) -> StoredState:
    """Return the state that the job's row must still have when it is changed."""
    if job.is_scheduled or job.state is JobState.BLOCKED:
        return StoredState.SCHEDULED
    return StoredState.ABSENT if job.state is JobState.COMPLETED else StoredState(job.state)


def _build_call(request: BulkRequest, route: _Route, job_id: JobId) -> Call[object]:
    if request.action is BulkAction.CANCEL:
        return cancel_in_state(route.source, job_id, route.state, reason=request.reason)
    if request.action is BulkAction.REMOVE:
        return remove_in_state(route.source, job_id, route.state)
    if route.state is StoredState.DEAD:
        return reprocess(route.source, job_id, reset_attempts=request.reset_attempts, force=request.force)
    return promote_now(route.source, job_id)


def _reason_for(verdict: object) -> str | None:
    """Return why a job was skipped. Raises an error that is not about this job alone."""
    if not isinstance(verdict, EchoMQError):
        return _REASONS.get(type(verdict))
    if isinstance(verdict, WrongTypeError | CorruptCounterError):
        return "corrupt"
    raise verdict
