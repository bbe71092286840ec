"""Create the clients of an application, and implement the methods of job handles with them.

`ClientBackend` creates one sync and one async instance of the class below. The first half of the class builds the
clients that `app.jobs()`, `app.inspector()` and similar methods return. The second half, from `jobs_for` on, mostly
serves `JobHandle`: it finds a job, reads its status and waits for its result.

Finding a job can take a search. A queue may be split into shards, and a handle does not always know the job's shard. A
handle that was made from an id (`is_new` is false) only assumes its task's queue, so the other queues are searched too.
The job may also have been moved to another queue, where it has a new id.

A change that is made inside a database transaction can be *deferred*: it is sent after the commit, or stored in the
*outbox*, a database table from which a *relay* sends it later.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, Protocol

from echomq._stopping.interrupts import shield
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import task_mismatch_error
from echomq.engine.producer.aio import AsyncJobWriter
from echomq.engine.session.results.common import TerminalState
from echomq.engine.session.session import SessionManager
from echomq.engine.tasks.definition import TaskDefinition, define_reference
from echomq.engine.tasks.handle import JobHandle, unwrap_result
from echomq.engine.tasks.message import Message
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import JobStatus
from echomq.errors import EchoMQError, ResultNotFoundError, ResultTimeoutError, ServerError, WorkflowNotFoundError
from echomq.features.admin.bulk.aio import AsyncBulk, AsyncBulkRunner
from echomq.features.admin.inspection.health import HealthFinding
from echomq.features.admin.inspection.inspector_aio import AsyncInspector, assess_queue
from echomq.features.admin.inspection.merged_aio import AsyncMergedQueue
from echomq.features.admin.inspection.queues import Backlog, QueueInfo
from echomq.features.admin.inspection.status_aio import AsyncStatusReader
from echomq.features.admin.shared_state_aio import AsyncSharedState
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.admin.workers.activity_aio import AsyncActivityReader, read_marks, read_namespaces
from echomq.features.admin.workers.control_aio import AsyncWorkers
from echomq.features.audit.aio import AsyncAuditLog, record_action
from echomq.features.history.budget import ServerMemory
from echomq.features.history.lookup_aio import AsyncHistory, find_completed
from echomq.features.limits.options import check_placement
from echomq.features.output.aio import AsyncOutputReader, AsyncWorkflowOutputReader, read_stored_output
from echomq.features.output.snapshot import StoredOutput
from echomq.features.queue_clients.advance_aio import AsyncFlowAdvancer
from echomq.features.queue_clients.base_aio import pin, router_of
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.queue_clients.lanes_aio import AsyncLanes
from echomq.features.queue_clients.moves_aio import describe_move, find_copy
from echomq.features.schedules.aio import AsyncSchedules, apply_schedule_change, register_schedules
from echomq.features.schedules.firing_aio import AsyncScheduleFirer
from echomq.features.transactions.aio import AsyncChangeDeferrer
from echomq.features.transactions.deferred import DeferredSends
from echomq.features.transactions.requests_aio import AsyncJobRequests, AsyncRequestBackend, check_applied
from echomq.features.transactions.rows import Action, Change, encode_schedule
from echomq.features.workflows.handle import WorkflowHandle, WorkflowStatus
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.features.workflows.submission_aio import AsyncGraphClient
from echomq.protocol import Deferred, Finished, Gone
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import Removed
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.results.calls import get_result
from echomq.protocol.schedules.records import NewSchedule, ScheduleRegistered
from echomq.protocol.sizes import check_size
from echomq.serialization.envelope import check_task
from echomq.wiring.enqueue_aio import AsyncEnqueueClients, create_retention
from echomq.wiring.settings import ClientSettings


class _Backend(AsyncRequestBackend, Protocol):
    """The parts of `ClientBackend` that the clients call back."""

    deferred_workflows: DeferredSends[WorkflowStatus]

    @property
    def sync(self) -> Any: ...  # The generated synchronous version of the clients class below.


class AsyncClients:
    """The clients of an application. They share a runner, which sends requests, and a directory of shard counts."""

    def __init__(
        self, sessions: SessionManager, settings: ClientSettings, base: AsyncEnqueueClients, backend: _Backend
    ) -> None:
        self._sessions = sessions
        self._settings = settings
        self._backend = backend
        namespace, max_payload_bytes = sessions.namespace, settings.max_payload_bytes
        self.runner = runner = base.runner
        self.directory = directory = base.directory
        self.limits, self.references, self.producer = base.limits, base.references, base.producer
        minter, publish = base.producer.minter, base.publish_enqueued
        self.jobs = partial(
            AsyncJobs,
            runner=runner,
            node_id_lease=sessions.node_id_lease,
            max_payload_bytes=max_payload_bytes,
            namespace=namespace,
            directory=directory,
            publish_enqueued=publish,
            registry=settings.registry,
        )
        self.audit_log = AsyncAuditLog(runner, namespace, sessions.keyring)
        self.record_action = partial(record_action, runner, namespace)
        self.marks = partial(read_marks, runner, namespace)
        self.namespaces = partial(read_namespaces, runner)
        self.merged_queue = partial(AsyncMergedQueue, runner, directory, self._read_servers, self._count_workers)
        self._list_queues = AsyncActivityReader(runner, sessions.anow_ms, namespace=namespace).queues
        self.describe_move = partial(describe_move, self._stored_jobs, self._list_queues)
        self.create_advancer = partial(AsyncFlowAdvancer, runner)
        self.shared = AsyncSharedState(runner, namespace)
        self.lanes = partial(AsyncLanes, runner=runner, namespace=namespace, directory=directory)
        self.workflows = cache(partial(AsyncWorkflows, runner=runner, namespace=namespace, directory=directory))
        # Cached, because building a queue's keys costs more than a call.
        self._jobs = jobs = cache(self.jobs)
        self._shard = cache(lambda queue, index: jobs(queue).shard(index))
        self._workflow_row = cache(
            lambda queue: define_reference("workflow", queue=queue, version=1, types=settings.registry.types)
        )
        self._status_reader = AsyncStatusReader(
            runner, self._count_workers, sessions.describe_server, settings.registry.types
        )
        self._writer = AsyncJobWriter(runner, minter, publish)
        self.create_firer = partial(
            AsyncScheduleFirer, runner=runner, minter=minter, publishes_events=settings.publishes_events
        )
        self._changes = AsyncChangeDeferrer(
            settings.middleware,
            backend.get_outbox,
            partial(self._send_deferred, lambda sync: sync.apply_change),
            namespace,
            sessions.keyring,
        )
        self._requests = requests = AsyncJobRequests(
            self,
            backend,
            self._changes,
            settings.middleware,
            search_queues=self._search_queues,
            find_definition=self._find_definition,
        )
        self.cancel, self.signal, self.unsent_status = requests.cancel, requests.signal, requests.unsent_status
        self.graphs = AsyncGraphClient(
            jobs,
            self.workflows,
            settings.middleware,
            settings.registry,
            sessions=sessions,
            producer=self.producer,
            check_placement=lambda node: check_placement(node, directory.declared_count(node.definition.queue) or 1),
            references=self.references,
            known_queues=lambda: settings.registry.used_queues,
            list_queues=self._list_queues,
            wait=self._wait_for_workflow,
            send_deferred=partial(self._send_deferred, lambda sync: sync.graphs.send),
            deferred=backend.deferred_workflows,
            changes=self._changes,
            get_outbox=backend.get_outbox,
            max_payload_bytes=max_payload_bytes,
        )

    def _send_deferred(self, select: Callable[[Any], Callable[..., Any]], *arguments: object) -> Any:
        """Call the method that `select` picks from the sync clients. Commit callbacks are sync, even for `aenqueue`."""
        return shield(select(self._backend.sync))(*arguments)

    def schedules(self, queue: str) -> AsyncSchedules:
        """Return a client for the schedules of a queue."""
        return AsyncSchedules(
            self.jobs(queue),
            self.runner,
            self._sessions.node_id_lease,
            max_payload_bytes=self._settings.max_payload_bytes,
            directory=self.directory,
            subscription=self._settings.middleware.subscription,
            defer=self._changes.defer,
        )

    def inspector(self) -> AsyncInspector:
        """Return a client for inspecting queues, workers and jobs."""
        return AsyncInspector(
            self.runner,
            get_queue=self.merged_queue,
            get_jobs=self._stored_jobs,
            get_workflows=self._stored_workflows,
            history=self.history(uses_outbox=False),
            known_queues=lambda: self._settings.registry.used_queues,
            now_ms=self._sessions.anow_ms,
            status_reader=self._status_reader,
            namespace=self._sessions.namespace,
        )

    async def assess(
        self, info: QueueInfo, backlog: Backlog, workers: Sequence[WorkerInfo] | None
    ) -> list[HealthFinding]:
        """Like `Inspector.health`, for a caller that has already read the queue's info, backlog and workers."""
        return await assess_queue(self.inspector(), self.merged_queue(info.name), self.marks, info, backlog, workers)

    async def _stored_jobs(self, queue: str) -> AsyncJobs:
        """Return a client that follows the server's shard count, since the queue may be another application's."""
        return pin(self.jobs(queue), (await self.directory.load_stored(queue)).shards)

    async def _stored_workflows(self, queue: str) -> AsyncWorkflows:
        client = AsyncWorkflows(queue, self.runner, namespace=self._sessions.namespace)
        return pin(client, (await self.directory.load_stored(queue)).shards)

    async def _count_workers(self, keys: QueueKeys) -> int | None:
        """Count the subscribers of the cancellation channel, one per worker. None if the server forbids it.

        Unlike the worker registry, this is cheap enough for every status and does not depend on another cluster node.
        The cluster node that owns the queue is queried, because workers subscribe there.
        """
        with suppress(ServerError):
            match await self.runner.command("PUBSUB", "NUMSUB", keys.cancels, key=keys.cancels):
                case [_, int(count)]:
                    return count
        return None

    async def _read_servers(self, shards: Sequence[QueueKeys]) -> list[ServerMemory]:
        session = self._sessions.current
        nodes = () if session.is_simulated else {await session.aio.node_for(keys.base) for keys in shards}
        return [await create_retention(session.aio, self._sessions.namespace).read_server(node) for node in nodes]

    def history(self, *, uses_outbox: bool = True) -> AsyncHistory:
        """Return a client for finding jobs and listing finished ones."""
        registry, get_outbox = self._settings.registry, self._backend.get_outbox if uses_outbox else lambda: None
        return AsyncHistory(
            self.runner, self.jobs, self._stored_jobs, self._list_queues, lambda: registry.used_queues, get_outbox
        )

    def workers(self) -> AsyncWorkers:
        """Return a client for controlling workers."""
        return AsyncWorkers(self.runner, self.inspector().workers, self._sessions.namespace)

    def bulk(self) -> AsyncBulk:
        """Return a client for changing many jobs."""
        return AsyncBulk(self.bulk_runner())

    def bulk_runner(self) -> AsyncBulkRunner:
        """Return the object that carries out bulk actions for the `bulk` client, the CLI and the dashboard."""
        return AsyncBulkRunner(
            self.runner,
            self.directory,
            self._stored_jobs,
            self.inspector(),
            self.history(),
            writer=self._writer,
            references=self.references,
            registry=self._settings.registry,
            namespace=self._sessions.namespace,
            command=self.runner.command,
            now_ms=self._sessions.anow_ms,
            publishes_events=self._settings.publishes_events,
        )

    def jobs_for(self, handle: JobHandle[Any]) -> AsyncJobs:
        """Return the client for the job's shard if the job handle knows it, and otherwise for the whole queue."""
        return (
            self._jobs(handle.queue) if handle.routed_to is None else self._shard(handle.queue, handle.routed_to.shard)
        )

    async def possible_keys(self, handle: JobHandle[Any]) -> Sequence[QueueKeys]:
        """Return the keys of each shard that may have the job."""
        return await router_of(self.jobs_for(handle)).list_keys()

    async def find_keys(self, handle: JobHandle[Any]) -> QueueKeys:
        """Return the keys of the shard that has the job."""
        jobs = self.jobs_for(handle)
        return jobs.keys if jobs.declared_shards == 1 else await router_of(jobs).locate_job(handle.job_id)

    async def check_not_moved(self, handle: JobHandle[Any]) -> None:
        """Raise an error that names the copy of a missing job, if it was moved to another queue."""
        await self._check_not_moved_from(await self.possible_keys(handle), handle)

    async def _check_not_moved_from(self, sources: Sequence[QueueKeys], handle: JobHandle[Any]) -> None:
        if copy := await find_copy(self.runner, sources, handle.job_id):
            raise ResultNotFoundError(
                str(handle.job_id), handle.definition.name, new_queue=copy.target.queue, new_job_id=str(copy.job_id)
            )

    async def _search_queues(self, handle: JobHandle[Any]) -> JobHandle[Any] | None:
        """Look for a missing job in the other queues, and return a handle for it or None. Raise if it was moved."""
        # This handle comes from the enqueue itself, so its queue is right.
        if handle.is_new:
            return None
        queues = [self.jobs(name) for name in await self._list_queues() if name != handle.queue]
        shards = [
            QueueKeys(jobs.queue, self._sessions.namespace, index)
            for jobs in queues
            for index in range(jobs.declared_shards or 1)
        ]
        verdicts = await self.runner.run_all([get_result(keys, handle.job_id) for keys in shards])
        missing_from = []
        for keys, verdict in zip(shards, verdicts, strict=True):
            if isinstance(verdict, EchoMQError) and verdict.is_transient:
                raise verdict
            if isinstance(verdict, Gone):
                missing_from.append(keys)
            elif not isinstance(verdict, EchoMQError):  # The user may have no access to a queue.
                await self.check_task(found := self._handle_on(keys, handle))
                return found
        await self._check_not_moved_from(missing_from, handle)
        return None

    def _handle_on(self, keys: QueueKeys, handle: JobHandle[Any]) -> JobHandle[Any]:
        definition = handle.definition.on_queue(keys.queue)
        return JobHandle(handle.job_id, definition, handle.is_new, self._backend, keys)

    async def locate(self, handle: JobHandle[Any]) -> JobHandle[Any]:
        """Return a job handle for the queue that has the job. If no other queue has it, return `handle` itself."""
        with suppress(EchoMQError):  # The caller's next request will retry or report the error.
            if await self.read_phase(handle) is None:
                return await self._search_queues(handle) or handle
        return handle

    def output_reader(self, handle: JobHandle[Any] | WorkflowHandle[Any], cursor: str) -> AsyncOutputReader:
        """Return a reader of the output of a job, or of a workflow's last node."""
        if isinstance(handle, JobHandle):
            return AsyncOutputReader(self, self._requests.find_missing, handle, cursor)
        row = JobHandle[Any](handle.workflow_id, self._workflow_row(handle.queue or "default"))
        find_node = partial(self.graphs.find_last_node, handle)
        return AsyncWorkflowOutputReader(self, self._requests.find_missing, find_node, row, cursor)

    async def stored_output(self, queue: str, job_id: JobId) -> StoredOutput:
        """Return the output that a job has now, without waiting for more."""
        return await read_stored_output(self.runner, self._jobs(queue), job_id)

    async def read_phase(self, handle: JobHandle[Any]) -> object:
        """Return a value that changes with the job's state and attempts, or None if it is missing."""
        jobs = self.jobs_for(handle)
        verdict = await jobs.get_result(handle.job_id)
        return None if isinstance(verdict, Gone) else (verdict, await jobs.get_state(handle.job_id))

    async def result(self, handle: JobHandle[Any], timeout_ms: int | None) -> Any:
        """Wait for the job to finish and return its result."""
        # In a test, the hook may run the jobs in place of a worker.
        if hook := self._sessions.current.hook:
            timeout_ms = await hook.aon_wait(timeout_ms)
        # If the job is deferred until a commit, first wait until it has been sent.
        remaining_ms = await self._backend.deferred_jobs.await_(handle.job_id, timeout_ms)
        started, awaited = SYSTEM_CLOCK.monotonic(), handle
        outcome = await self._backend.await_finished(handle, remaining_ms)
        if isinstance(outcome, Gone):
            outcome, awaited = await self._requests.wait_for_missing(handle, started, remaining_ms)
        if isinstance(outcome, Gone | Removed):
            await self.check_not_moved(awaited)
        if isinstance(outcome, Gone):
            outcome = await self._search_histories(awaited) or outcome
        # A string means that the wait has timed out, and says why.
        if isinstance(outcome, str):
            assert timeout_ms is not None
            if self._sessions.current.is_simulated:
                outcome += ". In a test, delays, retries and sleeps only pass with `run_for(duration)`"
            raise ResultTimeoutError(str(handle.job_id), handle.definition.name, timeout_ms, outcome)
        return unwrap_result(handle, outcome)

    async def status(self, handle: JobHandle[Any]) -> JobStatus:
        """Return the job's current status."""
        if status := self.unsent_status(handle):
            return status
        names = handle.definition.names
        status = await self._status_reader.status(self.jobs_for(handle), handle.job_id, names=names)
        if status.state is not JobState.ABSENT or (found := await self._requests.find_missing(handle)) is None:
            return status
        if isinstance(found, JobHandle):
            status = await self._status_reader.status(self.jobs_for(found), found.job_id, names=names)
            if status.state is JobState.ABSENT:
                await self.check_not_moved(found)
            return status
        # The job is still in the outbox.
        task = handle.definition.name
        return JobStatus(job_id=handle.job_id, state=JobState.PENDING, queue=handle.queue, task=task, awaits_relay=True)

    async def is_known(self, handle: JobHandle[Any]) -> bool:
        """Return whether the job's queue has the job, or a record of it."""
        status = await self._status_reader.status(self.jobs_for(handle), handle.job_id, names=handle.definition.names)
        return status.state is not JobState.ABSENT

    async def register_schedule(self, message: Message[Any], schedule: NewSchedule) -> ScheduleRegistered | Deferred:
        """Implement `EchoMQ.schedule`."""
        queue = message.definition.queue
        await self.references.check([message.definition])
        check_size("payload", schedule.payload, self._settings.max_payload_bytes)
        change = Change(Action.REGISTER_SCHEDULE, queue, schedule.name, value=encode_schedule(schedule))
        if await self._changes.defer(change, message.options.on_commit):
            return Deferred()
        return (await register_schedules(self.schedules(queue), [schedule]))[0]

    async def apply_change(self, change: Change) -> None:
        """Send a deferred change, such as a cancellation. Its caller has moved on, so a missing target is only logged.

        Raises:
            EchoMQError: The change cannot be made now.
        """
        verdict: object
        change = change.decrypted(self._sessions.keyring)
        try:
            if change.action.subject == "workflow":
                verdict = await self.graphs.apply_change(change)
            elif change.action.subject == "schedule":
                verdict = await apply_schedule_change(self.schedules(change.home), change)
            else:
                verdict = await self._requests.apply_change(change)
        except WorkflowNotFoundError as error:
            verdict = error
        check_applied(change, verdict)

    def _find_definition(self, name: str, queue: str) -> TaskDefinition:
        registry = self._settings.registry
        return task.definition if (task := registry.find(name)) else registry.reference(name, queue=queue, version=1)

    async def check_task(self, handle: JobHandle[Any]) -> None:
        """Raise `ValidationError` if the job handle was created from the id of another task's job."""
        if not handle.is_new and isinstance(row := await self.jobs_for(handle).get_job(handle.job_id), StoredJob):
            check_task(row.payload, handle.job_id, handle.definition.names)

    async def read_outcome(self, handle: JobHandle[Any], outcome: TerminalState | str) -> TerminalState | str:
        """Return a job's outcome. If it is `Gone`, look for the job and its result in the history."""
        if not isinstance(outcome, Gone) or handle.definition is self._workflow_row(handle.queue):
            return outcome
        return await self._read_from_history(handle, self.jobs_for(handle)) or outcome

    async def _read_from_history(self, handle: JobHandle[Any], jobs: AsyncJobs) -> Finished | None:
        if (record := await find_completed(jobs, handle.job_id)) is None:
            return None
        job_id, definition = str(handle.job_id), handle.definition
        if record.task is not None and record.task not in definition.names:
            raise task_mismatch_error(job_id, definition.name, record.task)
        if definition.result_ttl_ms is None:
            return Finished(handle.job_id, b"", record.attempt_count, 0)
        if record.result is None:
            reason = "it has completed, but its result has expired (see `result_ttl`), and the history has no copy"
            raise ResultNotFoundError(job_id, definition.name, reason)
        return Finished(handle.job_id, record.result, record.attempt_count, 0)

    async def _search_histories(self, handle: JobHandle[Any]) -> Finished | None:
        """Look for a completed job in the histories of the other queues, as `_search_queues` does for its result."""
        for name in [] if handle.is_new else sorted({*await self._list_queues()} - {handle.queue}):
            try:
                if finished := await self._read_from_history(handle, await self._stored_jobs(name)):
                    return finished
            except ServerError as error:  # The user may have no access to a queue.
                if error.is_transient:
                    raise
        return None

    async def _wait_for_workflow(self, queue: str, workflow_id: JobId, timeout_ms: int | None) -> object:
        """Wait for a workflow to end. The server stores a running workflow like a job, so wait as for a job."""
        row = JobHandle[Any](workflow_id, self._workflow_row(queue), backend=self._backend)
        return await self._backend.await_finished(row, timeout_ms)
