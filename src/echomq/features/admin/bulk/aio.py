"""Change all jobs that match a filter, as in `app.bulk().retry("queue:mail state:dead")`.

The first class is the public API. It passes each request to the runner below it, which the dashboard also uses
directly.

An action first collects the ids and then changes those jobs, each in its own atomic script. The action therefore ends
even if the jobs that it has changed fail again and match once more. A confirmation can take long, so the jobs are
collected again after it, and those that have changed meanwhile are skipped (see `preview.py`).

The *history* has the records of completed jobs.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import product
from typing import Any, Final, NamedTuple, Unpack

from echomq._utils.errors import CorruptCounterError, MissingKeyError, WrongTypeError
from echomq._utils.paths import parse_path
from echomq.engine.producer.aio import AsyncJobWriter
from echomq.engine.session.runner_aio import AsyncSessionRunner
from echomq.engine.tasks.registry import TaskRegistry
from echomq.engine.tasks.states import LISTED_STATES
from echomq.errors import COMPENSATED, EchoMQError
from echomq.features.admin.bulk.erasure.aio import erase_planned
from echomq.features.admin.bulk.erasure.plan import ErasurePlan
from echomq.features.admin.bulk.erasure.survey_aio import AsyncSources, AsyncSurvey
from echomq.features.admin.bulk.preview import PreviewedJobs, fingerprint_id, fingerprint_job
from echomq.features.admin.bulk.rerun_aio import AsyncRerun
from echomq.features.admin.bulk.selection import (
    HAS_UNDOS,
    LEFT_STATE,
    STOP_REQUESTED,
    BulkAction,
    BulkOptions,
    BulkPhase,
    BulkProgress,
    BulkRequest,
    JobSelection,
    StopRequestedError,
    after_changes,
    after_recheck,
    after_scan,
    describe_result,
    parse_selection,
    row_state,
)
from echomq.features.admin.inspection.inspector_aio import AsyncInspector
from echomq.features.admin.search.filters import JobFilter, fix_window, has_ages
from echomq.features.admin.search.results import JobScan, ListedJob
from echomq.features.audit.aio import AsyncAuditLog
from echomq.features.events.publisher_aio import publish
from echomq.features.history.lookup_aio import AsyncHistory
from echomq.features.history.record import JobRecord, copy_of
from echomq.features.limits.references_aio import AsyncReferenceChecker
from echomq.features.queue_clients.advance_aio import apply_change
from echomq.features.queue_clients.base_aio import router_of
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.queue_clients.moves_aio import finish_moves, move_jobs
from echomq.features.sharding.directory_aio import AsyncShardDirectory
from echomq.protocol import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Compensated,
    Duplicate,
    Gone,
    Locked,
    NotDead,
    NotScheduled,
)
from echomq.protocol.call import Call
from echomq.protocol.events import EventType, encode_event
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel_in_state, move_to_front, promote_now, remove_in_state, reprocess
from echomq.protocol.jobs.records import BehindBlocked, BehindOrdered, HasUndos, StateChanged
from echomq.protocol.keys import QueueKeys, is_lane_name
from echomq.protocol.monitoring.calls import read_audit
from echomq.protocol.moves.calls import Movable, begin_move
from echomq.protocol.queues.calls import is_paused
from echomq.protocol.states import StoredState

_BATCH_SIZE: Final = 250
# The verdicts with which the server does not change a job at once, and the reason under which each is counted.
_REASONS: Final[dict[type, str]] = {
    CancelRequested: STOP_REQUESTED,
    Gone: "gone",
    Duplicate: "replaced",
    Locked: "locked",
    BehindOrdered: "behind_ordered",
    BehindBlocked: "behind_blocked",
    Compensated: COMPENSATED,
    HasUndos: HAS_UNDOS,
    **dict.fromkeys((StateChanged, NotDead, NotScheduled, AlreadyDead), LEFT_STATE),
}


class _Route(NamedTuple):
    """What the jobs of one batch have in common: their shard, and the state that they must still have when changed."""

    source: QueueKeys
    state: StoredState


_Batch = dict[JobId, JobRecord | str | None]
"""Selected jobs, each with what `_needed_for_change` has kept of its record."""


@dataclass(slots=True)
class _Selection:
    """What one search has selected. An erasure only fills `erasure`."""

    rerun: AsyncRerun | None
    batches: defaultdict[_Route, _Batch] = field(default_factory=lambda: defaultdict(dict))
    fingerprints: bytearray = field(default_factory=bytearray)
    erasure: ErasurePlan = field(default_factory=ErasurePlan)


class AsyncBulk:
    """Changes many jobs at once. Returned by `EchoMQ.abulk` (asyncio) or `EchoMQ.bulk`.

    Every method takes a `JobFilter`, the text of one, or a list of job ids, and the `BulkOptions`. It returns the final
    `BulkProgress`. A job that has left the state in which it matched is skipped.

    An action first collects the matching jobs, which takes up to 180 MB of memory per million jobs.

    An action is not atomic as a whole. If it is interrupted, every job is intact and it can simply be repeated.
    Methods raise a `ValidationError` before any change, and `ConnectionFailedError`, `OutcomeUnknownError` or
    `ServerError` at any time.
    """

    def __init__(self, runner: "AsyncBulkRunner") -> None:
        self._runner = runner

    async def run_now(self, jobs: JobSelection, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Make delayed and retrying jobs pending immediately, and send pending ones to the front of their lane.

        A delayed or retrying job goes to the front too if it is given by id. A filter only selects pending jobs if it
        names that state. A job at the front is ahead of every priority, until a worker has claimed it once.

        Pauses and limits still apply. A job is skipped if it has to wait behind other jobs because of its ordered key
        or its task's limit.
        """
        return await self._start(BulkAction.RUN, jobs, options)

    async def retry(
        self,
        jobs: JobSelection,
        *,
        reset_attempts: bool = False,
        force: bool = False,
        **options: Unpack[BulkOptions],
    ) -> BulkProgress:
        """Make dead and retrying jobs pending. A filter skips expired jobs, and cancelled ones unless it names them.

        Args:
            jobs: The jobs to retry.
            reset_attempts: Give dead jobs their full number of attempts. Otherwise those that have none left get one.
            force: Also retry jobs that have cleaned up, for example with the undo of a step, and expired ones if the
                filter has an `error`.
            **options: See `BulkOptions`.
        """
        return await self._start(BulkAction.RETRY, jobs, options, reset_attempts=reset_attempts, force=force)

    async def cancel(self, jobs: JobSelection, *, reason: str = "", **options: Unpack[BulkOptions]) -> BulkProgress:
        """Cancel waiting jobs, and ask workers to stop active ones. `reason` is shown with each.

        A waiting job that has not begun a durable step loses its arguments at once, and cannot be retried. Its id,
        task, lane, time and reason are kept for 7 days, for the last 1,000 such jobs of each queue or shard.
        """
        return await self._start(BulkAction.CANCEL, jobs, options, reason=reason)

    async def remove(self, jobs: JobSelection, *, force: bool = False, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Delete jobs with their output. A filter that names no state only selects dead jobs.

        Removing a running job does not stop its code. Such a job is therefore skipped if other jobs may have to wait
        for it, as under a concurrency limit. Cancel the job instead.

        Without `force`, a job with outstanding undos, such as a refund, is skipped too. A dry run only recognizes such
        a job by the error `undo incomplete:`.
        """
        return await self._start(BulkAction.REMOVE, jobs, options, force=force)

    async def move(self, jobs: JobSelection, *, to: str, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Replace waiting and dead jobs with copies in the queue `to`, which have new ids.

        A copy has the job's state, due time, lane, priority, attempts, output and idempotency keys. Active jobs are
        skipped, and so are those with steps, and those that a workflow, a schedule or a key binds to their queue.

        The pauses and limits of `to` apply to a copy, except for the backlog limit. For a day, a handle of the original
        raises a `ResultNotFoundError` with the new id.

        During its move, a job is dead with the error `unfinished move`. After an interruption, a worker of its queue
        finishes the move, if it may write to `to`. So does the next move out of that queue, within 30 days.
        """
        return await self._start(BulkAction.MOVE, jobs, options, to=to)

    async def rerun(
        self,
        jobs: JobSelection,
        *,
        from_step: str | None = None,
        allow_ambiguous: bool = False,
        force: bool = False,
        **options: Unpack[BulkOptions],
    ) -> BulkProgress:
        """Enqueue a copy of each job, unless it has one. Read the `notes` and `skipped` of the result.

        A copy has the job's arguments, lane, priority, attempt limit, headers and tags, plus the tag `rerun`. The copy
        obeys all limits, and does not expire.

        Args:
            jobs: The jobs to run again. Without `from_step`, they must have completed, and be in the history.
            from_step: The name of a durable step. Each copy keeps the steps before that one, and runs the rest with
                new idempotency keys. A filter then selects dead jobs, unless it names `cancelled` or `completed`.
                With `dry_run`, the `notes` list the steps that would run again.
            allow_ambiguous: Also run the jobs in which a crash, a checkpoint or a concurrent step leaves it unclear
                what would be repeated. Also let a copy run new steps although it has not replayed all kept steps.
            force: Also run the jobs whose earlier copies have completed.
            **options: See `BulkOptions`.
        """
        return await self._start(
            BulkAction.RERUN, jobs, options, from_step=from_step, allow_ambiguous=allow_ambiguous, force=force
        )

    async def erase(self, jobs: JobSelection, **options: Unpack[BulkOptions]) -> BulkProgress:
        """Delete jobs in any state, and their data in results, output, the history, tags and workflows.

        Running jobs and jobs with outstanding undos are left. Read `skipped` and `notes` in the result for what the
        erasure could not reach.

        The conditions `contains`, `error` and `args` ignore letter case here. `contains` also searches steps, signals,
        progress, output and tags, and finds text that JSON or a URL has escaped.

        A job's id also selects the job's moved and rerun copies. A workflow's id selects its jobs.

        An erased result raises `DecodeError`. A workflow continues, but an erased node that had not finished fails, and
        so does a node that still has to read an erased result. A filter with a condition on states, ages, attempts or
        errors does not select nodes that have yet to start. The audit log loses the filter values and reasons that
        concern the erased jobs, and erasing a whole lane deletes its usage statistics.

        A job that exists when the erasure begins, and keeps matching, is erased or reported. Do not move jobs or retry
        workflows meanwhile. In two rare cases, data stays without a report. A worker that has lost a job's lease can
        write one more record, which the next erasure in that queue deletes. A workflow whose submission was interrupted
        is not searched, and expires after an hour.

        With ACLs, an erasure needs the worker role. Without the admin role, it cannot scan keys, so it can miss a job
        that changes its state meanwhile, or a record whose index was evicted. A note then says so.
        """
        return await self._start(BulkAction.ERASE, jobs, options)

    async def _start(
        self, action: BulkAction, jobs: JobSelection, options: BulkOptions, **arguments: Any
    ) -> BulkProgress:
        limit = options.pop("limit", None)
        selection = parse_selection(action, jobs, arguments.get("from_step"))
        request = BulkRequest(action=action, jobs=selection, limit=limit, **arguments)
        return await self._runner.apply(request, **options)  # type: ignore[misc]  # `limit` was removed


class AsyncBulkRunner:
    """Selects the jobs of a request, and changes them in batches."""

    def __init__(
        self,
        runner: AsyncSessionRunner,
        directory: AsyncShardDirectory,
        get_jobs: Callable[[str], Awaitable[AsyncJobs]],
        inspector: AsyncInspector,
        history: AsyncHistory,
        *,
        writer: AsyncJobWriter,
        references: AsyncReferenceChecker,
        registry: TaskRegistry,
        namespace: str | None,
        command: Callable[..., Awaitable[object]],
        now_ms: Callable[[], Awaitable[int]],
        publishes_events: bool,
    ) -> None:
        self._sources = AsyncSources(runner, command, inspector, history, get_jobs, registry.keyring, namespace, now_ms)
        self._runner = runner
        self._directory = directory
        self._get_jobs = get_jobs
        self._inspector = inspector
        self._history = history
        self._writer = writer
        self._references = references
        self._registry = registry
        self._audit_log = AsyncAuditLog(runner, namespace)
        self._keys = cache(lambda queue, shard: QueueKeys(queue, namespace, shard))
        self._publishes_events = publishes_events

    async def preview(self, request: BulkRequest) -> AsyncIterator[tuple[BulkProgress, bytes | None]]:
        """Yield the progress of a dry run. The last item also has the fingerprints for `PreviewedJobs`."""
        selection = _Selection(self._new_rerun(request))
        async for progress in self._find(request, selection):
            selection.batches.clear()
            if progress.phase is BulkPhase.FINDING:
                yield progress, None
            else:
                yield progress, b"".join([selection.fingerprints, *map(fingerprint_id, selection.erasure.jobs)])

    async def apply(
        self,
        request: BulkRequest,
        *,
        dry_run: bool = False,
        confirm: Callable[[BulkProgress], bool] | None = None,
        on_progress: Callable[[BulkProgress], None] | None = None,
    ) -> BulkProgress:
        """Select the jobs, ask `confirm`, and change the jobs in batches. The audit log gets one entry for it all."""
        report, progress = on_progress or (lambda _: None), BulkProgress(action=request.action)
        if request.action is BulkAction.MOVE and not dry_run:
            await self._finish_moves(request.jobs)
        window = None
        # An age such as `max_age:1h` moves with the clock. A dry run replaces it with fixed times and returns those as
        # `window`, so that the operator can later act on the same period.
        if dry_run and request.filter and has_ages(request.filter):
            fixed = fix_window(request.filter, await self._sources.now_ms())
            request = replace(request, jobs=fixed)
            window = None if has_ages(fixed) else str(JobFilter(since=fixed.since, until=fixed.until))
        selection = _Selection(self._new_rerun(request))
        if request.previewed is None:
            async for progress in self._find(request, selection):
                report(progress)
            if dry_run or (progress.selected and confirm is not None and not confirm(progress)):
                return replace(progress, window=window)
            # A rerun checks each job again itself, and an erasure is meant to reach a job in any state.
            if confirm is not None and selection.batches and selection.rerun is None:
                request, selection = replace(request, previewed=PreviewedJobs(selection.fingerprints)), _Selection(None)
        return await self._carry_out(request, selection, progress, report)

    async def _carry_out(
        self, request: BulkRequest, selection: _Selection, found: BulkProgress, report: Callable[[BulkProgress], None]
    ) -> BulkProgress:
        """Change the jobs, and record how far that got even if it ends early."""
        async with self._audit_log.action(f"bulk_{request.action}", **request.audit_target) as action:
            action.message = describe_result(result := found)
            with suppress(StopRequestedError):
                async for result in self._run(request, selection, found):
                    action.message = describe_result(result)
                    report(result)
                await self.confirm_queues(request.filter.queues if request.filter else ())
                result = replace(result, phase=BulkPhase.DONE, copies=selection.rerun.copies if selection.rerun else {})
            action.outcome = "done" if result.changed else "no effect"
            if result.phase is not BulkPhase.DONE:
                action.message += " Stopped before the end."
        return result

    async def _run(
        self, request: BulkRequest, selection: _Selection, progress: BulkProgress
    ) -> AsyncIterator[BulkProgress]:
        """Find the previewed jobs again, if there was a preview. Then change the selected jobs in batches."""
        if request.previewed is not None:
            skipped_before = Counter(progress.skipped)
            async for progress in self._find(request, selection):
                if progress.phase is BulkPhase.FINDING:
                    yield progress
            progress = replace(progress, skipped=dict(skipped_before + Counter(progress.skipped)))
            yield (progress := after_recheck(progress, request.previewed))
        if request.action is BulkAction.ERASE:
            async for reasons in erase_planned(self._sources, request, selection.erasure):
                yield (progress := after_changes(progress, reasons))
        deletes = request.action in (BulkAction.CANCEL, BulkAction.REMOVE)
        for route, jobs in selection.batches.items():
            # Ids sort by age. Workers run meanwhile, so the oldest job normally goes first. Deletions go newest first,
            # because deleting an older job could unblock the next job before that is deleted. Moves to the front also
            # go newest first, because each job overtakes the previous job.
            job_ids = sorted(jobs, reverse=deletes or _moves_to_front(request, route))
            for start in range(0, len(job_ids), _BATCH_SIZE):
                batch = {job_id: jobs[job_id] for job_id in job_ids[start : start + _BATCH_SIZE]}
                reasons = await self._change(request, route, batch, selection.rerun)
                yield (progress := after_changes(progress, reasons))
            # The deleted jobs may belong to workflows, which now have to process the loss.
            if deletes:
                await apply_change(self._runner, route.source, len(job_ids))

    async def confirm_queues(self, queues: Iterable[str]) -> None:
        """Wait until all earlier writes to these queues and to the shared keys have reached the disk or the replicas.

        No queues means all of them. If an action was applied but not confirmed as durable, a second try finds nothing
        to change and writes nothing. Without this wait, the second try would report success although a failover can
        still undo the first try.
        """
        if self._runner.is_durable:
            names = [*queues] or await self._inspector.queues()
            shards = [keys for name in names for keys in await self._directory.list_keys(name)]
            # The replies are ignored. These reads only select the servers to wait for.
            await self._runner.confirm([*map(is_paused, shards), read_audit(self._sources.namespace, start=0, count=1)])

    def _new_rerun(self, request: BulkRequest) -> AsyncRerun | None:
        if request.action is not BulkAction.RERUN:
            return None
        return AsyncRerun(
            request,
            self._runner,
            self._inspector,
            self._directory,
            writer=self._writer,
            references=self._references,
            registry=self._registry,
        )

    def _find(self, request: BulkRequest, selection: _Selection) -> AsyncIterator[BulkProgress]:
        if request.action is BulkAction.ERASE:
            return AsyncSurvey(self._sources, request, selection.erasure).run()
        return self._select(request, selection)

    async def _select(self, request: BulkRequest, selection: _Selection) -> AsyncIterator[BulkProgress]:
        """Add the jobs to change to `selection`, and yield the progress after each batch."""
        rerun, previewed = selection.rerun, request.previewed
        progress = BulkProgress(action=request.action, notes=await rerun.survey() if rerun else ())
        tasks: set[str | None] = set()
        async for scan in self._scan(request):
            jobs = [job for job in scan.jobs if previewed is None or previewed.check_off(fingerprint_job(job.record))]
            routes = [self._route(job) for job in jobs]
            reasons = await self._skip_reasons(request, jobs, routes, rerun)
            chosen: list[ListedJob] = []
            is_by_id = previewed is None and not isinstance(request.jobs, JobFilter)
            skipped = ["gone"] * (scan.total - len(jobs)) if is_by_id else []
            for job, route, reason in zip(jobs, routes, reasons, strict=True):
                if progress.selected + len(chosen) == request.limit:
                    break
                if reason is not None:
                    skipped.append(reason)
                elif job.record.job_id not in selection.batches[route]:
                    selection.batches[route][job.record.job_id] = _needed_for_change(request, job.record)
                    chosen.append(job)
            if previewed is None:
                selection.fingerprints += b"".join(fingerprint_job(job.record) for job in chosen)
            progress = after_scan(progress, scan, chosen, skipped)
            tasks.update(job.record.task for job in jobs)
            has_enough = progress.selected == request.limit if previewed is None else not previewed.missing
            if scan.is_complete or has_enough:
                if scan.is_complete and (count := await self._count_without_arguments(request, tasks)):
                    progress = replace(progress, skipped={**progress.skipped, "no_argument": count})
                notes = (*progress.notes, *rerun.describe()) if rerun else ()
                yield replace(progress, phase=BulkPhase.FOUND, notes=notes)
                return
            yield progress

    async def _count_without_arguments(self, request: BulkRequest, matched_tasks: set[str | None]) -> int:
        """Count the jobs that were enqueued without an argument that the filter compares.

        Defaults are not stored, so `region=eu` misses the jobs for which "eu" is the default. The count warns the
        operator about such jobs. Only the jobs of `matched_tasks` are searched. If no job has matched, the filter's own
        condition on the task applies.
        """
        if (
            not isinstance(wanted := request.jobs, JobFilter)
            or wanted.without is not None
            or request.previewed is not None
        ):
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
            # If the scan goes newest first, new jobs cannot keep it from ending. A `limit` takes the oldest jobs
            # instead, except in a rerun, because the history can only be read newest first.
            newest_first = request.limit is None or request.action is BulkAction.RERUN
            # A previewed job may have become too old for the filter while the operator was deciding.
            wanted = request.jobs if request.previewed is None else replace(request.jobs, max_age=None)
            async for scan in self._inspector.scan(wanted, newest_first=newest_first, redactor=request.redactor):
                yield scan
            return
        jobs = []
        # If a job was run again as a copy, cancelling its id cancels the copy, as `Jobs.cancel` does. That does not
        # apply if an operator has picked the job from a list (`seen`).
        follows_copies = request.action is BulkAction.CANCEL and not request.seen
        for job_id in request.jobs:
            seen = request.seen.get(job_id)
            record = await self._history.get(job_id, queues=[seen.queue] if seen else None)
            while follows_copies and record and copy_of(record) > str(record.job_id):
                record = await self._history.get(copy_of(record))  # A copy has a newer id, so this loop ends.
            if record is not None and record.state in LISTED_STATES:
                client = await self._get_jobs(record.queue)
                jobs.append(ListedJob(record, (await router_of(client).locate_job(record.job_id)).shard))
        yield JobScan(tuple(jobs), len(jobs), len(request.jobs), None)

    def _route(self, job: ListedJob) -> _Route:
        return _Route(self._keys(job.record.queue, job.shard), row_state(job.record))

    async def _skip_reasons(
        self, request: BulkRequest, jobs: list[ListedJob], routes: list[_Route], rerun: AsyncRerun | None
    ) -> list[str | None]:
        """Return why each job cannot be changed. Only the server knows what keeps a job from being moved."""
        reasons = [request.skip_reason(job) for job in jobs]
        if rerun is not None:
            return [
                reason or await rerun.select(route.source, job.record)
                for job, route, reason in zip(jobs, routes, reasons, strict=True)
            ]
        if request.to is not None:
            indexes = [index for index, reason in enumerate(reasons) if reason is None]
            # Without a target, `begin_move` only checks the job. `exempt` skips the wait for the disk or the replicas.
            checks = [
                begin_move(routes[at].source, jobs[at].record.job_id, routes[at].state).exempt() for at in indexes
            ]
            for index, verdict in zip(indexes, await self._runner.run_all(checks), strict=True):
                if isinstance(verdict, Movable):
                    has_keys = verdict.key_ids.issubset(self._registry.keyring.key_ids)
                    reasons[index] = None if has_keys else "encrypted"
                else:
                    reasons[index] = _reason_for(verdict)
        return reasons

    async def _change(
        self, request: BulkRequest, route: _Route, batch: _Batch, rerun: AsyncRerun | None
    ) -> list[str | None]:
        """Change one batch, and return for each job why it was skipped, or None."""
        if rerun is not None:
            jobs = [job for job in batch.values() if isinstance(job, JobRecord)]
            return await rerun.enqueue(route.source, jobs)
        if request.to is not None:
            return await self._move(route, batch, request.to)
        verdicts = await self._runner.run_all([_build_call(request, route, *job) for job in batch.items()])
        if request.action is BulkAction.RUN and request.filter is None and not _moves_to_front(request, route):
            # Delayed jobs that are given by id have just become pending, and now also go to the front. The outcome is
            # ignored: the jobs count as changed even if they cannot overtake, or if a worker has claimed them already.
            pending = _Route(route.source, StoredState.PENDING)
            await self._change(request, pending, dict(reversed(batch.items())), rerun)
        # Only waiting jobs are cancelled at once. For an active job, its worker publishes the event.
        if self._publishes_events:
            deleted = [verdict.job_id for verdict in verdicts if isinstance(verdict, Cancelled)]
            await publish(self._runner, {route.source: [encode_event(EventType.CANCELLED, id_) for id_ in deleted]})
        return list(map(_reason_for, verdicts))

    async def _move(self, route: _Route, batch: _Batch, queue: str) -> list[str | None]:
        # If this application declares the target as sharded, it may not have been used yet, so `get` stores its layout.
        # Any other target may belong to another application, so only its stored layout counts.
        if self._directory.declared_count(queue) not in (None, 1):
            await self._directory.get(queue)
        layout = await self._directory.load_stored(queue)
        # Ids are only unique while this process holds its lease on a node id, so renew the lease first. If another move
        # used the same ids, the target would treat our copies as already delivered.
        self._writer.minter.require_renewal()
        copies = {
            job_id: (layout.for_job(copy_id, lane if isinstance(lane, str) else None), copy_id)
            for (job_id, lane), copy_id in zip(
                batch.items(), await self._writer.minter.mint_many(len(batch)), strict=True
            )
        }
        return list(map(_reason_for, await move_jobs(self._runner, self._registry.keyring, *route, copies)))

    async def _finish_moves(self, jobs: JobFilter | tuple[JobId, ...]) -> None:
        """Finish the interrupted moves out of the selected queues.

        The jobs of an interrupted move are dead, so they may no longer match the filter. Their queue may also have no
        worker that would finish the move.
        """
        queues = jobs.queues if isinstance(jobs, JobFilter) else ()
        for queue in queues or await self._inspector.queues():
            for keys in await router_of(await self._get_jobs(queue)).list_keys():
                try:
                    await finish_moves(self._runner, self._registry.keyring, keys)
                except MissingKeyError:
                    # Without named queues, every queue is visited. A queue whose encryption key is missing may then
                    # belong to another application, and must not block this move.
                    if queues:
                        raise


def _needed_for_change(request: BulkRequest, job: JobRecord) -> JobRecord | str | None:
    """Return the part of a selected job's record that has to stay in memory until the job is changed.

    A rerun needs the whole record, because the job may leave the history meanwhile. A run needs the task name, and a
    move needs the lane.
    """
    if request.action is BulkAction.RERUN:
        return job
    if request.action is BulkAction.RUN:
        return job.task
    return job.lane if request.to and job.lane is not None and is_lane_name(job.lane) else None


def _moves_to_front(request: BulkRequest, route: _Route) -> bool:
    return request.action is BulkAction.RUN and route.state is StoredState.PENDING


def _build_call(request: BulkRequest, route: _Route, job_id: JobId, kept: JobRecord | str | None) -> Call[object]:
    if _moves_to_front(request, route):
        return move_to_front(route.source, job_id, task=kept if isinstance(kept, str) else None)
    if request.action is BulkAction.CANCEL:
        return cancel_in_state(route.source, job_id, route.state, reason=request.reason)
    if request.action is BulkAction.REMOVE:
        return remove_in_state(route.source, job_id, route.state, force=request.force)
    if route.state is StoredState.DEAD:
        return reprocess(route.source, job_id, reset_attempts=request.reset_attempts, force=request.force)
    return promote_now(route.source, job_id)


def _reason_for(verdict: object) -> str | None:
    """Return why a job was skipped, or None if it was changed. Raises an error that is not about this job alone."""
    if isinstance(verdict, str):
        return verdict
    if not isinstance(verdict, EchoMQError):
        return _REASONS.get(type(verdict))
    if isinstance(verdict, WrongTypeError | CorruptCounterError):
        return "corrupt"
    raise verdict
