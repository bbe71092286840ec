# Generated from jobs_aio.py by tools/generate_sync.py. Do not edit.
"""The low-level client for the jobs of one queue, which applications, the CLI and the dashboard use.

Most methods run one transition from `echomq.protocol` and return its verdict. `@audited` records a call in the audit
log.

`_router` chooses the shard for each call. A *durable step* is a part of a task whose result is saved in the job's
*journal*. A *rerun* starts a dead job again from such a step, as a copy with a new id.
"""

import math
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final, Unpack

from echomq._utils.errors import UnexpectedReplyError, WrongTypeError
from echomq.engine.tasks.options.naming import check_task_name
from echomq.engine.tasks.registry import TaskRegistry
from echomq.errors import EchoMQError, ValidationError
from echomq.features.audit.entries import Actor
from echomq.features.audit.sync import audited
from echomq.features.events.publisher_sync import publish
from echomq.features.limits.options import LimitOptions, TaskLimitOptions, check_queue_limits, check_task_limits
from echomq.features.limits.reports import QueueLimitInfo, TaskLimitInfo
from echomq.features.limits.sync import SyncLimitStore
from echomq.features.queue_clients.base_sync import pin
from echomq.features.queue_clients.consumer_sync import ConsumerClient
from echomq.features.queue_clients.enqueue_sync import SyncEnqueuer
from echomq.features.queue_clients.purge_sync import purge_queue, shrink
from echomq.features.queue_clients.reconcile_sync import SyncLaneIndexer, correct_counts
from echomq.features.sharding.layout import merge_pages
from echomq.protocol import (
    Absent,
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Children,
    Compensated,
    Corrupt,
    Duplicate,
    Failed,
    Finished,
    Gone,
    HasActiveJobs,
    Locked,
    MoreToObliterate,
    NotDead,
    NotPaused,
    NotScheduled,
    Paused,
    Stale,
    Waiting,
)
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import get_children
from echomq.protocol.events import EventType, encode_event
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, promote_now, remove, reprocess, reschedule, update_data
from echomq.protocol.jobs.records import Promoted, Removed, Reprocessed, Rescheduled
from echomq.protocol.keys import LaneName, QueueKeys
from echomq.protocol.limits.calls import pause_for
from echomq.protocol.limits.records import PausedUntil
from echomq.protocol.maintenance.calls import promote, reap, repair
from echomq.protocol.maintenance.records import PromotedMany, Reaped, Repaired
from echomq.protocol.monitoring.calls import unregister_queue
from echomq.protocol.queries.calls import browse, counts, get_job, get_state, logs, metrics
from echomq.protocol.queries.records import BrowsedJob, Counts, Logs, Metrics, Page, StoredJob
from echomq.protocol.queues.calls import is_paused, obliterate, pause, resume
from echomq.protocol.queues.records import Obliterated, Resumed
from echomq.protocol.records import Token, Updated
from echomq.protocol.results.calls import get_result
from echomq.protocol.retention.calls import retention_policy
from echomq.protocol.retention.records import RetainedKind
from echomq.protocol.sizes import MAX_BATCH_SIZE, check_size
from echomq.protocol.states import COUNT_NAMES, CountName, SetName, StoredState
from echomq.protocol.steps.calls import SignalResult, load_journal, send_signal
from echomq.protocol.steps.records import RecordKind, Replaced, SignalSent

if TYPE_CHECKING:
    from echomq.features.limits.keys import PausedKey, PausedKeyPage
    from echomq.features.limits.pauses_sync import SyncKeyPauses


# A signal or cancellation for a job that was rerun goes to its copy, which may have been rerun too. This limits how
# many copies are followed, as in `find_last_copy.lua`.
_MAX_RERUNS: Final = 100


class Jobs(SyncEnqueuer):
    """The jobs of one queue. Returned by `EchoMQ.ajobs` (asyncio) or `EchoMQ.jobs`.

    Job ids may be `JobId` objects or strings. Payloads and results are bytes, and durations are milliseconds.

    Expected outcomes are returned as verdicts. `Gone` means that the job does not exist. `Stale` means that the fencing
    token no longer owns the job, so nothing was changed.

    Every method can raise `ConnectionFailedError` (the call was not sent), `OutcomeUnknownError` (it was sent, but no
    reply arrived) or `ServerError` (the server rejected it).

    For a sharded queue, methods that take a job id find its shard, and the queries and queue controls cover all shards.
    `promote` and `reap` need the client of one shard; see `shard` and `shards`.
    """

    @property
    def consumer(self) -> ConsumerClient:
        """The client for claiming and acknowledging the jobs of the same queue or shard."""
        consumer = ConsumerClient(
            self.queue,
            self._runner,
            max_payload_bytes=self._max_payload_bytes,
            namespace=self.keys.namespace,
            directory=self._router.directory,
        )
        return consumer if self._router.pinned is None else pin(consumer, self._router.pinned.shards)

    # Reading and changing a job

    def update_data(self, job_id: JobId | str, payload: bytes, *, token: Token | None = None) -> Updated | Gone | Stale:
        """Replace a job's payload. If `token` is given, it must belong to the current attempt."""
        check_size("payload", payload, self._max_payload_bytes)
        return self._router.run_for_job(update_data, job_id, payload, token=token)

    @audited("signal_job", routine=True)
    def signal(
        self, job_id: JobId | str, name: str, value: bytes = b"null", *, key: str | None = None, late: bool = False
    ) -> SignalResult:
        """Send a signal whose value is encoded as JSON, like `JobHandle.signal`.

        While the job is being moved to another queue, the verdict is `Locked`. If a dead job has been run again from a
        step, its copy gets the signal, and the verdict has the copy's id.

        With `late`, a job that waits for the signal receives it even after the wait's timeout, unless a worker has
        already acted on that timeout.
        """
        for _ in range(_MAX_RERUNS):
            due_ms = None
            if late:
                keys = self._router.locate_job(job_id)
                journal = self._runner.run(load_journal(keys, JobId.parse(job_id)))
                due_ms = min((step.due_ms for step in journal.steps if step.kind is RecordKind.WAIT), default=None)
            verdict = self._router.run_for_job(
                send_signal, job_id, name, value, key=key, due_ms=due_ms, sender=str(Actor.current())
            )
            if not isinstance(verdict, Replaced):
                # Without a key, `Duplicate` can only mean that this very call was sent again after a lost reply.
                return SignalSent(verdict.job_id) if key is None and isinstance(verdict, Duplicate) else verdict
            job_id = verdict.job_id
        raise _too_many_reruns(job_id)

    def logs(self, job_id: JobId | str, *, start: int = 0, count: int = MAX_BATCH_SIZE) -> Logs | Gone:
        """Return up to `count` of the lines that `add_log` has stored, starting at index `start`.

        The lines of `Context.log` are not among them, because they go to the job's output.
        """
        return self._router.run_for_job(logs, job_id, start=start, count=count)

    # Results

    def get_result(self, job_id: JobId | str) -> Finished | Failed | Waiting | Gone:
        """Read a job's outcome without waiting.

        Returns:
            `Finished` with the stored result, `Failed` for a dead job, `Waiting` for an unfinished job, or `Gone` if
            there is no trace of it. A job that a worker completed without storing a result is `Finished`,
            with an empty result, for 10 minutes.
        """
        return self._router.run_for_job(get_result, job_id)

    def get_results(self, job_ids: Sequence[JobId | str]) -> list[Finished | Failed | Waiting | Gone]:
        """Pipeline `get_result` for several jobs, and return the verdicts in order."""
        return self._search(
            job_ids,
            lambda keys, ids: self._router.run_all(
                [get_result(keys, job_id) for job_id in ids], pipeline_size=MAX_BATCH_SIZE
            ),
        )

    # Managing jobs

    @audited("reschedule_job", routine=True)
    def reschedule(
        self, job_id: JobId | str, *, delay_ms: int | None = None, at_ms: int | None = None
    ) -> Rescheduled | NotScheduled | Gone:
        """Change a scheduled job's due time to `delay_ms` from now, or to the Unix time `at_ms`."""
        return self._router.run_for_job(reschedule, job_id, delay_ms=delay_ms, at_ms=at_ms)

    def promote(self, *, limit: int = 100) -> PromotedMany:
        """Make up to `limit` due jobs pending, most overdue first. Workers do this automatically."""
        return self._router.run_on_only_shard(promote, limit=limit)

    @audited("run_job", routine=True)
    def promote_now(self, job_id: JobId | str) -> Promoted | NotScheduled | Gone:
        """Make a scheduled job pending immediately."""
        return self._router.run_for_job(promote_now, job_id)

    def reap(
        self,
        *,
        limit: int = 100,
        max_attempts: int | None = None,
        max_crashes: int | None = None,
    ) -> Reaped:
        """Recover jobs whose leases have expired, dead-lettering those with no attempts left.

        Workers do this automatically.

        Args:
            limit: The maximum number of jobs.
            max_attempts: The limit for jobs that do not have their own. None means unlimited.
            max_crashes: Dead-letter a job on this many crashes, even if it has attempts left. None means unlimited.
        """
        return self._router.run_on_only_shard(reap, limit=limit, max_attempts=max_attempts, max_crashes=max_crashes)

    @audited("delete_job", routine=True)
    def remove(
        self, job_id: JobId | str, *, dedup_id: str | None = None, force: bool = False
    ) -> Removed | Gone | Locked:
        """Delete a job in any state, with its output, its result and the deduplication key `dedup_id`.

        Deleting a running job does not stop it. The verdict is therefore `Locked` if the deletion would let the next
        job start beside it. That applies to a running job with a concurrency limit, a unique key or `overlaps=False`,
        and to a running node of a workflow. Use `cancel` for these jobs.

        Without `force`, a job with outstanding undos, such as a refund, is `Locked` too. To run the undos, cancel the
        job, or retry it if it is dead.
        """
        return self._router.run_for_job(remove, job_id, dedup_id=dedup_id, force=force)

    @audited("cancel_job", routine=True)
    def cancel(
        self, job_id: JobId | str, *, reason: str = ""
    ) -> Cancelled | CancelRequested | AlreadyDead | Gone | Locked:
        """Cancel a waiting job at once, or ask the worker to stop a running one.

        A parent job treats a cancelled child like a dead one. If a dead job has been run again from a step, this
        cancels its copy, and the verdict has the copy's id.

        Returns:
            `Cancelled` if the job was waiting, `CancelRequested` if it is active or has durable steps, or the
            reason why nothing was done.
        """
        self._router.validate(lambda keys: cancel(keys, JobId.parse(job_id), reason=reason))
        keys = self._router.locate_job(job_id)
        for _ in range(_MAX_RERUNS):
            verdict = self._runner.run(cancel(keys, JobId.parse(job_id), reason=reason))
            if not isinstance(verdict, AlreadyDead):
                break
            # A dead job may have been rerun. If so, cancel its copy in the next iteration.
            if not (job_id := (self._runner.run(load_journal(keys, verdict.job_id))).rerun_as):
                break
        else:
            raise _too_many_reruns(job_id)
        if self.publishes_events and isinstance(verdict, Cancelled):  # The worker of an active job publishes its own.
            publish(self._runner, {keys: [encode_event(EventType.CANCELLED, verdict.job_id)]})
        return verdict

    @audited("retry_job", routine=True)
    def reprocess(
        self, job_id: JobId | str, *, reset_attempts: bool = False, force: bool = False
    ) -> Reprocessed | Compensated | Duplicate | NotDead | Locked | Gone:
        """Make a dead or cancelled job pending again. With `reset_attempts`, earlier attempts no longer count.

        The job stays dead in two cases. If a rerun or another job with its unique key has replaced it, the verdict is
        `Duplicate`. If the job has cleaned up after itself, for example with a refund, the verdict is `Compensated`,
        unless you pass `force`.
        """
        return self._router.run_for_job(reprocess, job_id, reset_attempts=reset_attempts, force=force)

    @audited("free_memory", deletes="record")
    def free_memory(self, kind: RetainedKind, *, failed_before: datetime | None = None) -> int:
        """Delete all records of one kind that `Inspector.memory` counts, apart from those that a guarantee needs.

        Args:
            kind: `history`, `charts`, `workflows`, `output`, `results` or `dead`, which includes failed workflows.
            failed_before: With `dead`, keep the jobs and workflows that have failed after this time.

        Returns:
            The number of deleted records.

        Raises:
            InvalidOptionError: The kind is something else.
            ValidationError: The queue's retention policy keeps this kind.
        """
        count, until_ms = 0, math.inf if failed_before is None else round(failed_before.timestamp() * 1000)
        for keys in self._router.list_keys():
            if (policy := self._runner.run(retention_policy(keys))) and policy.keeps(kind):
                kept = "results. Let them expire" if kind == "results" else "failures. Retry or remove them"
                raise ValidationError(
                    f"The retention policy of queue {keys.queue} keeps its {kept},"
                    " or change the application's `retention`."
                )
            count += shrink(self._runner, keys, kind, 0, until_ms=until_ms)
        return count

    def repair(self, *, cursor: str | None = None, budget: int = 1000) -> Repaired:
        """Requeue orphaned jobs, such as those left by deleting keys manually, and correct the lanes' counts.

        This scans the keyspace and is meant for operators. Pass the returned `cursor` to continue.

        Args:
            cursor: The cursor returned by the previous call. None starts a new scan.
            budget: The approximate number of keys to scan, from 1 to 1000.
        """
        layout = self._router.layout()
        keys, inner = layout.open_cursor(cursor)
        call = repair(keys, cursor=inner, budget=budget)
        # The scan of this shard is just starting, so correct its lane data once.
        if inner is None:
            correct_counts(self._runner, keys)
            SyncLaneIndexer(self._runner, [keys]).finish()
        verdict = self._runner.run(call)
        return Repaired(verdict.job_ids, layout.next_cursor(keys, verdict.cursor))

    # Queries

    def browse(
        self,
        name: SetName | str,
        *,
        lane: LaneName | None = None,
        limit: int = 100,
        newest_first: bool | None = None,
        after: BrowsedJob | None = None,
    ) -> Page:
        """Return a page of jobs in one state.

        Args:
            name: `pending`, `active`, `scheduled` or `dead`.
            lane: List this lane instead of the jobs without a lane. Only valid with `pending`.
            limit: The page size.
            newest_first: The sort order. By default, pending and dead jobs are listed newest first, and the others by
                earliest deadline.
            after: The `after` value of the previous page.
        """

        def build_call(keys: QueueKeys) -> Call[Page]:
            return browse(keys, SetName(name), lane=lane, limit=limit, newest_first=newest_first, after=after)

        if lane is not None:
            return self._router.run_for_lane(lane, build_call)
        return merge_pages(self._router.run_on_shards(build_call), limit, newest_first=newest_first)

    def counts(self, names: Sequence[CountName | str] = COUNT_NAMES) -> Counts:
        """Return the number of jobs per state, and the completed and failed totals. Excludes jobs pending in lanes.

        These are the stored states, so `dead` includes the jobs that were cancelled after they had started.

        Args:
            names: The counts to read. By default, all of them.
        """
        parts = self._router.run_on_shards(lambda keys: counts(keys, names))
        return Counts({name: sum(part[name] for part in parts) for name in parts[0].by_name})

    def metrics(self, name: CountName | str) -> Metrics:
        """Return the `completed` or `failed` metric."""
        parts = self._router.run_on_shards(lambda keys: metrics(keys, CountName(name)))
        return Metrics(sum(part.count for part in parts), max(part.series_length for part in parts))

    def get_job(self, job_id: JobId | str) -> StoredJob | Absent:
        """Return all stored fields of a job."""
        return self._router.run_for_job(get_job, job_id)

    def get_jobs(self, job_ids: Sequence[JobId | str]) -> list[StoredJob | Absent | Corrupt]:
        """Pipeline `get_job` for several jobs, and return the verdicts in order."""
        return self._search(job_ids, self._read_rows)

    def get_children(self, job_id: JobId | str) -> Children | Gone:
        """Return the results and errors of the children of a flow parent, which another implementation has created.

        The results and errors are deleted when the parent completes.
        """
        return self._router.run_for_job(get_children, job_id)

    def get_state(self, job_id: JobId | str) -> StoredState:
        """Return a job's state."""
        return self._router.run_for_job(get_state, job_id)

    # Queue control

    @audited("pause_queue")
    def pause(self) -> Paused:
        """Stop jobs from being claimed. Active jobs keep running. Idempotent."""
        return (self._router.run_on_shards(pause))[0]

    @audited("pause_queue", routine=True)
    def pause_for(self, *, duration_ms: int) -> PausedUntil:
        """Stop jobs from being claimed for a time.

        If a longer timed pause is in effect, it is kept. A duration of 0 ends any timed pause.
        """
        return (self._router.run_on_shards(lambda keys: pause_for(keys, duration_ms=duration_ms)))[0]

    @audited("resume_queue")
    def resume(self) -> Resumed:
        """Resume a paused queue, and end its timed pause. Idempotent."""
        self.pause_for(duration_ms=0)
        return (self._router.run_on_shards(resume))[0]

    def is_paused(self) -> bool:
        """Return whether the queue is paused, on all of its shards."""
        return all(self._router.run_on_shards(is_paused))

    @audited("limit_queue")
    def set_limits(self, **limits: Unpack[LimitOptions]) -> None:
        """Change the given limits for all workers, and keep the others. None removes a limit. Idempotent.

        A change outlasts restarts, even if `EchoMQ.limits` declares another value, until that declaration changes.

        Args:
            **limits: See `LimitOptions`.

        Raises:
            InvalidOptionError: A limit is invalid. Nothing was changed.
        """
        check_queue_limits(limits)
        layout = self._router.layout()
        SyncLimitStore(self._runner, layout).write(check_queue_limits(limits, shards=len(layout.shards)), {})

    @audited("pause_task")
    def pause_task(self, task: str) -> bool:
        """Stop the jobs of one task from starting, including those that already wait. Idempotent.

        They become `blocked` and use no attempts. Running jobs finish, and the other tasks of the queue continue.

        Args:
            task: The name of the task.

        Returns:
            False if the task was already paused.
        """
        name = check_task_name(task)
        return SyncLimitStore(self._runner, self._router.layout()).write_task(name, {}, paused=True)

    @audited("resume_task")
    def resume_task(self, task: str) -> bool:
        """Undo `pause_task`, and return whether the task was paused. Its limits still apply. Idempotent."""
        name = check_task_name(task)
        return SyncLimitStore(self._runner, self._router.layout()).write_task(name, {}, paused=False)

    @property
    def key_pauses(self) -> "SyncKeyPauses":
        """The implementation of the methods for paused keys. Internal."""
        from echomq.features.limits.pauses_sync import SyncKeyPauses  # noqa: PLC0415 - most processes never need it

        return SyncKeyPauses(self._runner, self._router, TaskRegistry() if self._registry is None else self._registry)

    def pause_key(
        self, task: str, key: object, *, lane: LaneName | None = None, duration_ms: int | None = None
    ) -> "PausedKey":
        """Stop the jobs of one key of a task's `Limit` from starting. Running jobs finish. Safe to retry.

        Args:
            task: The name of the task. This process or a running worker has to define it.
            key: The value of the limit's `key`, or a list of values if it has several parts. A string is converted to
                the argument's type. If the annotation allows several types, start it with `int:`, `str:` or `uuid:`.
            lane: The lane, if the limit is `per_lane`. An empty string stands for the jobs without a lane.
            duration_ms: How long the pause lasts, or None until `resume_key`. A pause that ends later stays.

        Returns:
            The key, with the pause that is now in force.

        Raises:
            ValidationError: No job could have this key, for example because the task has no limit.
        """
        return self.key_pauses.pause(task, key, lane, duration_ms)

    def resume_key(self, task: str, key: object, *, lane: LaneName | None = None) -> bool:
        """End the pause of a key, which is named as in `pause_key`, and return whether it had one. Idempotent.

        One job tries first, and the others follow unless that job pauses the key again.
        """
        return self.resume_key_by_id(self.key_pauses.find_id(task, key, lane))

    def resume_key_by_id(self, key_id: str) -> bool:
        """Like `resume_key`, for the `key_id` of a paused key. It needs neither the task nor the encryption keys."""
        return self.key_pauses.resume(key_id)

    def get_paused_keys(self, *, limit: int = 100, cursor: str | None = None) -> "PausedKeyPage":
        """Return up to `limit` paused keys (at most 1,000), starting at the `cursor` of the previous page."""
        return self.key_pauses.read_page(limit, cursor)

    @audited("limit_task")
    def set_task_limits(self, task: str, **limits: Unpack[TaskLimitOptions]) -> None:
        """Change the given limits of a task for all workers, and keep the others. None removes a limit. Idempotent.

        They apply in addition to the task's own `Limit`. Jobs that are already running are not counted.

        Args:
            task: The name of the task.
            **limits: See `TaskLimitOptions`.

        Raises:
            ValidationError: The name or a limit is invalid. Nothing was changed.
        """
        check_task_name(task)
        check_task_limits(limits)
        layout = self._router.layout()
        changes = check_task_limits(limits, shards=len(layout.shards))
        SyncLimitStore(self._runner, layout).write_task(task, changes)

    def get_task_limits(self) -> list[TaskLimitInfo]:
        """Return the tasks that an operator has paused or limited, and the declared limits that workers have used."""
        return SyncLimitStore(self._runner, self._router.layout()).read_tasks()

    def get_limits(self) -> QueueLimitInfo:
        """Return the queue's limits and the defaults for its lanes."""
        return SyncLimitStore(self._runner, self._router.layout()).read_queue()

    @audited("purge_queue", deletes="job")
    def purge(self, *, scheduled: bool = False) -> int:
        """Delete the pending and blocked jobs, including those in lanes, and return their number.

        Works in batches, so a job that is enqueued meanwhile may or may not be deleted. Safe to repeat after an error.
        Jobs with outstanding undos stay.

        Args:
            scheduled: Also delete delayed, retrying and suspended jobs.
        """
        shards = self._router.list_keys()
        return sum([purge_queue(self._runner, keys, schedule=scheduled) for keys in shards])

    @audited("obliterate_queue")
    def obliterate(
        self, *, force: bool = False, budget: int = MAX_BATCH_SIZE, cursor: str | None = None
    ) -> Obliterated | MoreToObliterate | NotPaused | HasActiveJobs:
        """Delete a paused queue and all its data, one batch at a time, and then unregister it.

        A cursor belongs to one server. After a failover or a slot migration, start again, or some keys may remain.

        Args:
            force: Proceed even if jobs are active. The queue must still be paused, and running jobs with a task limit
                or a unique key must be cancelled first.
            budget: The batch size.
            cursor: The cursor returned by the previous call.

        Returns:
            `Obliterated` when done, `MoreToObliterate` with a cursor, or `NotPaused` or `HasActiveJobs` if nothing was
            deleted.
        """
        layout = self._router.layout()
        # Check all shards first, so that a refusal by a later shard does not leave the queue partly deleted.
        if cursor is None and layout.only is None:
            if not self.is_paused():
                return NotPaused()
            if not force and (self.counts([CountName.ACTIVE]))[CountName.ACTIVE]:
                return HasActiveJobs()
        keys, inner = layout.open_cursor(cursor)
        verdict = self._runner.run(obliterate(keys, force=force, budget=budget, cursor=inner))
        if isinstance(verdict, NotPaused | HasActiveJobs):
            return verdict
        cursor = layout.next_cursor(keys, verdict.cursor if isinstance(verdict, MoreToObliterate) else None)
        if cursor is not None:
            return MoreToObliterate(cursor)
        if self._router.directory is not None:
            self._router.directory.forget(self.queue)  # The stored count is gone too.
        # A client for a single shard has not deleted the whole queue, so it leaves the queue registered.
        if self._router.pinned is None or self._router.directory is None:
            self._runner.run(unregister_queue(keys))
        return Obliterated()

    def _search[T](
        self, job_ids: Sequence[JobId | str], query: Callable[[QueueKeys, Sequence[JobId]], list[T]]
    ) -> list[T]:
        """Query one shard after another for the jobs that are still missing, and return the verdicts in order."""
        ids = [JobId.parse(job_id) for job_id in job_ids]
        verdicts: dict[int, T] = {}
        missing: Sequence[int] = range(len(ids))
        failure: EchoMQError | None = None
        for keys in self._router.list_keys() if ids else ():
            try:
                verdicts.update(zip(missing, query(keys, [ids[index] for index in missing]), strict=True))
            except EchoMQError as error:
                failure = failure or error
                continue
            if not (missing := [index for index in missing if isinstance(verdicts[index], Gone | Absent)]):
                break
        if missing and failure is not None:
            raise failure
        return list(verdicts.values())

    def _read_rows(self, keys: QueueKeys, job_ids: Sequence[JobId]) -> list[StoredJob | Absent | Corrupt]:
        """Pipeline one call per job. A corrupt job does not affect the others."""
        results = self._runner.run_all([get_job(keys, job_id) for job_id in job_ids])
        verdicts: list[StoredJob | Absent | Corrupt] = []
        for job_id, result in zip(job_ids, results, strict=True):
            if isinstance(result, WrongTypeError | UnexpectedReplyError):
                verdicts.append(Corrupt(job_id))
            elif isinstance(result, EchoMQError):
                raise result
            else:
                verdicts.append(result)
        return verdicts


def _too_many_reruns(copy_id: JobId | str) -> EchoMQError:
    return EchoMQError(
        f"The job has been run again from a step {_MAX_RERUNS} times or more, or its `rerun_as` field is corrupt. Use"
        f" the id of a later copy, such as {copy_id}."
    )
