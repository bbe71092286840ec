"""Connect tasks and job handles, which do no I/O themselves, to the current session."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Coroutine, Generator, Sequence
from contextlib import aclosing, suppress
from functools import cache, partial
from typing import Any, TypeVar

from echomq._utils.aio import BlockingCallGuard
from echomq.client._async.inspection.activity import AsyncActivityReader
from echomq.client._async.inspection.history import AsyncHistory, find_completed
from echomq.client._async.inspection.inspector import AsyncInspector
from echomq.client._async.inspection.status import AsyncStatusReader
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client._async.queue.lanes import AsyncLanes
from echomq.client._async.queue.limits import AsyncLimitDeclarer
from echomq.client._async.queue.resharding import AsyncResharder
from echomq.client._async.queue.schedules import AsyncSchedules
from echomq.client._async.queue.workflows import AsyncWorkflows
from echomq.client._async.tasks.hooks import AsyncHookedProducer
from echomq.client._async.tasks.producer import AsyncProducer
from echomq.client._sync.inspection.activity import SyncActivityReader
from echomq.client._sync.inspection.history import History
from echomq.client._sync.inspection.history import find_completed as find_completed_sync
from echomq.client._sync.inspection.inspector import Inspector
from echomq.client._sync.inspection.status import SyncStatusReader
from echomq.client._sync.queue.jobs import Jobs
from echomq.client._sync.queue.lanes import Lanes
from echomq.client._sync.queue.limits import SyncLimitDeclarer
from echomq.client._sync.queue.resharding import SyncResharder
from echomq.client._sync.queue.schedules import Schedules
from echomq.client._sync.queue.workflows import Workflows
from echomq.client._sync.tasks.hooks import SyncHookedProducer
from echomq.client._sync.tasks.producer import SyncProducer
from echomq.client.events import AsyncSubscription, Subscription
from echomq.client.job_stream import astream_events, stream_events
from echomq.client.results import diagnostics
from echomq.client.results.common import MAX_POLL_INTERVAL_S, TerminalState
from echomq.client.results.diagnostics import DEADLOCK_CHECK, LOOKUP_ERRORS, WaitDiagnostics, describe_lookup_error
from echomq.client.session import SessionManager
from echomq.client.workflow_backend import ClientWorkflowBackend
from echomq.errors import EchoMQError, ResultTimeoutError
from echomq.protocol import Absent, Finished, Gone, StoredJob, Waiting
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.tasks import (
    CancelResult,
    JobEvent,
    JobHandle,
    JobStatus,
    Message,
    ResolvedOptions,
    TaskDefinition,
    TaskRegistry,
)
from echomq.tasks.handle import unwrap_result
from echomq.tasks.middleware import Deferral, MiddlewareStack
from echomq.tasks.serialization.envelope import check_task
from echomq.tasks.workflows.handle import WorkflowHandle

__all__ = ["ClientBackend"]

R = TypeVar("R")


class ClientBackend:
    """Implements `TaskBackend` and `HandleBackend`, and creates the low-level clients of an application."""

    def __init__(
        self,
        sessions: SessionManager,
        middleware: MiddlewareStack,
        registry: TaskRegistry,
        *,
        max_payload_bytes: int,
        publishes_events: bool,
    ) -> None:
        self.middleware = middleware
        self.sessions = sessions
        self._registry = registry
        self._max_payload_bytes = max_payload_bytes
        self._publishes_events = publishes_events
        self._guard = BlockingCallGuard()
        self._diagnostics = WaitDiagnostics()
        aio, sync = sessions.async_executor, sessions.sync_executor
        namespace = sessions.namespace
        lease, shards, shards_sync = sessions.node_lease, sessions.async_shards, sessions.sync_shards

        self.ajobs = partial(
            AsyncJobs,
            runner=aio,
            node_lease=lease,
            max_payload_bytes=max_payload_bytes,
            namespace=namespace,
            directory=shards,
            publishes_events=publishes_events,
        )
        self.jobs = partial(
            Jobs,
            runner=sync,
            node_lease=lease,
            max_payload_bytes=max_payload_bytes,
            namespace=namespace,
            directory=shards_sync,
            publishes_events=publishes_events,
        )
        self.alanes = partial(AsyncLanes, runner=aio, namespace=namespace, directory=shards)
        self.lanes = partial(Lanes, runner=sync, namespace=namespace, directory=shards_sync)
        self.aworkflows = cache(partial(AsyncWorkflows, runner=aio, namespace=namespace, directory=shards))
        self.workflows = cache(partial(Workflows, runner=sync, namespace=namespace, directory=shards_sync))
        self.asubscription = partial(AsyncSubscription, sessions)
        self.subscription = partial(Subscription, sessions)
        self.alimits = AsyncLimitDeclarer(aio, shards, sessions.declared_limits, lambda: sessions.current.limits_due_at)
        self.limits = SyncLimitDeclarer(
            sync, shards_sync, sessions.declared_limits, lambda: sessions.current.limits_due_at
        )
        # Cached, because building a queue's keys costs more than a call.
        self._ajobs = ajobs = cache(self.ajobs)
        self._jobs = jobs = cache(self.jobs)
        self._ashard = cache(lambda queue, index: ajobs(queue).shard(index))
        self._shard = cache(lambda queue, index: jobs(queue).shard(index))
        self._aproducer = AsyncProducer(
            ajobs,
            sessions.aenqueue_time_ms,
            self,
            max_payload_bytes=max_payload_bytes,
            limits=self.alimits,
            sleep=aio.sleep,
        )
        self._producer = SyncProducer(
            jobs,
            sessions.enqueue_time_ms,
            self,
            max_payload_bytes=max_payload_bytes,
            limits=self.limits,
            sleep=sync.sleep,
        )
        self._ahooked = AsyncHookedProducer(
            self._aproducer,
            middleware,
            ajobs,
            self,
            lambda messages, originals: self._hooked.send(messages, originals),  # noqa: PLW0108 - not assigned yet
            apply_deferral=Deferral.aapply,
            subscribed_until=lambda: sessions.current.subscribed_until,
            max_payload_bytes=max_payload_bytes,
        )
        self._hooked: SyncHookedProducer = SyncHookedProducer(
            self._producer,
            middleware,
            jobs,
            self,
            lambda messages, originals: self._hooked.send(messages, originals),  # noqa: PLW0108 - not assigned yet
            apply_deferral=Deferral.apply,
            subscribed_until=lambda: sessions.current.subscribed_until,
            max_payload_bytes=max_payload_bytes,
        )
        self.astatus_reader = AsyncStatusReader(
            aio,
            lambda channel: sessions.current.aio.command("PUBSUB", "NUMSUB", channel, key=channel),
            sessions.describe_server,
        )
        self.status_reader = SyncStatusReader(
            sync,
            lambda channel: sessions.current.sync.command("PUBSUB", "NUMSUB", channel, key=channel),
            sessions.describe_server,
        )
        self.workflow_backend = ClientWorkflowBackend(
            self,
            registry,
            list_queues=AsyncActivityReader(aio, sessions.anow_ms, namespace=namespace).queues,
            list_queues_sync=SyncActivityReader(sync, sessions.now_ms, namespace=namespace).queues,
            max_payload_bytes=max_payload_bytes,
        )

    def with_stored_shards(self) -> "ClientBackend":
        """Return a backend that shares this one's connections but follows the server's shard counts."""
        return ClientBackend(
            self.sessions.with_stored_shards(),
            self.middleware,
            self._registry,
            max_payload_bytes=self._max_payload_bytes,
            publishes_events=self._publishes_events,
        )

    def workflow_handle(self, workflow_id: JobId, home: str | None) -> WorkflowHandle[Any]:
        """Return a handle for an existing workflow, whose queue is `home` if that is known."""
        return WorkflowHandle(workflow_id, home, self.workflow_backend)

    def schedules(self, queue: str) -> Schedules:
        """Return a client for the schedules of a queue."""
        return Schedules(
            self.jobs(queue),
            self.sessions.sync_executor,
            self.sessions.node_lease,
            max_payload_bytes=self._max_payload_bytes,
            directory=self.sessions.sync_shards,
            subscription=self.middleware.subscription,
        )

    def aschedules(self, queue: str) -> AsyncSchedules:
        """Asynchronous version of `schedules`."""
        return AsyncSchedules(
            self.ajobs(queue),
            self.sessions.async_executor,
            self.sessions.node_lease,
            max_payload_bytes=self._max_payload_bytes,
            directory=self.sessions.async_shards,
            subscription=self.middleware.subscription,
        )

    def inspector(self) -> Inspector:
        """Return a client for inspecting queues, workers and jobs."""
        return Inspector(
            self.sessions.sync_executor,
            get_jobs=self.jobs,
            known_queues=lambda: self._registry.used_queues,
            now_ms=self.sessions.now_ms,
            status_reader=self.status_reader,
            namespace=self.sessions.namespace,
            directory=self.sessions.sync_shards,
        )

    def ainspector(self) -> AsyncInspector:
        """Asynchronous version of `inspector`."""
        return AsyncInspector(
            self.sessions.async_executor,
            get_jobs=self.ajobs,
            known_queues=lambda: self._registry.used_queues,
            now_ms=self.sessions.anow_ms,
            status_reader=self.astatus_reader,
            namespace=self.sessions.namespace,
            directory=self.sessions.async_shards,
        )

    def history(self) -> History:
        """Return a client for finding jobs and listing finished ones."""
        return History(self.jobs, self.inspector(), lambda: self._registry.used_queues, self.sessions.now_ms)

    def ahistory(self) -> AsyncHistory:
        """Asynchronous version of `history`."""
        return AsyncHistory(self.ajobs, self.ainspector(), lambda: self._registry.used_queues, self.sessions.anow_ms)

    def resharder(self, queue: str) -> SyncResharder:
        """Return a client for adding shards to a queue."""
        clients = self.jobs(queue), self.lanes(queue), self.schedules(queue)
        return SyncResharder(self.sessions.sync_executor, self.sessions.sync_shards, *clients)

    def aresharder(self, queue: str) -> AsyncResharder:
        """Asynchronous version of `resharder`."""
        clients = self.ajobs(queue), self.alanes(queue), self.aschedules(queue)
        return AsyncResharder(self.sessions.async_executor, self.sessions.async_shards, *clients)

    # TaskBackend. The async methods return the producer's coroutine to avoid wrapping it for every job.

    def send(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue one job."""
        self._guard.check("enqueue", "aenqueue")
        return self._select_producer().enqueue(message)

    def send_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue several jobs."""
        self._guard.check("enqueue_many", "aenqueue_many")
        return self._select_producer().enqueue_many(messages)

    def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], options: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """Enqueue jobs that differ only in their arguments."""
        self._guard.check("enqueue_many", "aenqueue_many")
        return self._select_producer().enqueue_uniform(definition, arguments, options)

    def asend(self, message: Message[R]) -> Coroutine[Any, Any, JobHandle[R]]:
        """Asynchronous version of `send`."""
        return self._aselect_producer().enqueue(message)

    def asend_many(self, messages: Sequence[Message[R]]) -> Coroutine[Any, Any, list[JobHandle[R]]]:
        """Asynchronous version of `send_many`."""
        return self._aselect_producer().enqueue_many(messages)

    def aenqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], options: ResolvedOptions
    ) -> Coroutine[Any, Any, list[JobHandle[Any]]]:
        """Asynchronous version of `enqueue_uniform`."""
        return self._aselect_producer().enqueue_uniform(definition, arguments, options)

    def handle(self, definition: TaskDefinition, job_id: JobId) -> JobHandle[Any]:
        """Return a handle for an existing job."""
        return JobHandle(job_id, definition, is_new=False, backend=self)

    # HandleBackend

    def result(self, handle: JobHandle[R], timeout_ms: int | None) -> R:
        """Wait for the job to finish and return its result."""
        self._guard.check("result", "aresult")
        return _unwrap(handle, timeout_ms, self.wait_finished(handle, timeout_ms))

    async def aresult(self, handle: JobHandle[R], timeout_ms: int | None) -> R:
        """Asynchronous version of `result`."""
        return _unwrap(handle, timeout_ms, await self.await_finished(handle, timeout_ms))

    def wait_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> TerminalState | str:
        """Return the job's terminal state, or the reason why it has none at the timeout.

        A blocking call cannot be interrupted, so once a call fails after the deadline, no further calls are made.
        """
        now = time.monotonic()
        deadline = math.inf if timeout_ms is None else now + timeout_ms / 1000
        try:
            if not handle.is_new:
                self._check_task(handle)
        except LOOKUP_ERRORS as error:
            if error.is_transient and time.monotonic() >= deadline:
                return describe_lookup_error(error)
        outcome = self._wait(handle, min(now + diagnostics.SLOW_WAIT_S, deadline))
        if not isinstance(outcome, TerminalState) and time.monotonic() < deadline:
            self._diagnostics.report_slow_wait(handle, outcome)
            if time.monotonic() < deadline:
                outcome = self._wait(handle, deadline)
        outcome = outcome or self._final_check(handle)
        if _needs_history(handle, outcome):
            record = find_completed_sync(self._client(handle), handle.job_id)
            outcome = outcome if record is None else Finished(handle.job_id, b"", record.attempt_count, 0)
        return outcome

    async def await_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> TerminalState | str:
        """Asynchronous version of `wait_finished`."""
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        timer = None
        if timeout_s is None or timeout_s > diagnostics.SLOW_WAIT_S:
            loop = asyncio.get_running_loop()
            timer = loop.call_later(diagnostics.SLOW_WAIT_S, self._diagnostics.areport_slow_wait, handle)
        state: TerminalState | None = None
        try:
            async with asyncio.timeout(timeout_s):
                if not handle.is_new:
                    with suppress(*LOOKUP_ERRORS):
                        await self._acheck_task(handle)
                state = await self._await(handle)
        except TimeoutError:
            pass
        finally:
            if timer is not None:
                timer.cancel()
        outcome = state or await self._afinal_check(handle)
        if _needs_history(handle, outcome):
            record = await find_completed(self._aclient(handle), handle.job_id)
            outcome = outcome if record is None else Finished(handle.job_id, b"", record.attempt_count, 0)
        return outcome

    def status(self, handle: JobHandle[Any]) -> JobStatus:
        """Return the job's current status."""
        return self.status_reader.status(self._client(handle), handle.job_id, names=handle.definition.names)

    async def astatus(self, handle: JobHandle[Any]) -> JobStatus:
        """Asynchronous version of `status`."""
        return await self.astatus_reader.status(self._aclient(handle), handle.job_id, names=handle.definition.names)

    def cancel(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        """Cancel the job."""
        if not handle.is_new:
            self._check_task(handle)
        return self._client(handle).cancel(handle.job_id, reason=reason)

    async def acancel(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        """Asynchronous version of `cancel`."""
        if not handle.is_new:
            await self._acheck_task(handle)
        return await self._aclient(handle).cancel(handle.job_id, reason=reason)

    def events(self, handle: JobHandle[Any]) -> Generator[JobEvent, None, None]:
        """Stream the job's events until it finishes."""
        return stream_events(self.sessions, self._client(handle), handle)

    async def aevents(self, handle: JobHandle[Any]) -> AsyncGenerator[JobEvent, None]:
        """Asynchronous version of `events`."""
        keys = await self._await_for_keys(handle)
        async with aclosing(astream_events(self.sessions.current, keys, handle)) as events:
            async for event in events:
                yield event

    def _aclient(self, handle: JobHandle[Any]) -> AsyncJobs:
        """Return the client for the job's shard if the handle knows it, and otherwise for the whole queue."""
        queue = handle.definition.queue
        return self._ajobs(queue) if handle.shard is None else self._ashard(queue, handle.shard)

    def _client(self, handle: JobHandle[Any]) -> Jobs:
        queue = handle.definition.queue
        return self._jobs(queue) if handle.shard is None else self._shard(queue, handle.shard)

    async def _find_keys(self, handle: JobHandle[Any]) -> QueueKeys:
        jobs = self._aclient(handle)
        return jobs.keys if jobs.declared_shards == 1 else (await jobs.locate(handle.job_id)).keys

    async def _await_for_keys(self, handle: JobHandle[Any]) -> QueueKeys:
        """Find the job's shard, waiting out connection failures as the result waiters do."""
        while True:
            try:
                return await self._find_keys(handle)
            except EchoMQError as error:
                if not error.is_transient:
                    raise
            await asyncio.sleep(MAX_POLL_INTERVAL_S)

    def _wait_for_keys(self, handle: JobHandle[Any], deadline: float) -> QueueKeys | str:
        """Like `_wait_for_keys`, but return the reason for the last failure at the deadline."""
        jobs = self._client(handle)
        while True:
            try:
                return jobs.keys if jobs.declared_shards == 1 else jobs.locate(handle.job_id).keys
            except EchoMQError as error:
                if not error.is_transient:
                    raise
                time.sleep(max(0, min(MAX_POLL_INTERVAL_S, deadline - time.monotonic())))
                if time.monotonic() >= deadline:
                    return describe_lookup_error(error)

    def _aselect_producer(self) -> AsyncProducer | AsyncHookedProducer:
        return self._ahooked if self.middleware.has_producer_hooks else self._aproducer

    def _select_producer(self) -> SyncProducer | SyncHookedProducer:
        return self._hooked if self.middleware.has_producer_hooks else self._producer

    async def _acheck_task(self, handle: JobHandle[Any]) -> None:
        _check_row(handle, await self._aclient(handle).get_job(handle.job_id))

    def _check_task(self, handle: JobHandle[Any]) -> None:
        _check_row(handle, self._client(handle).get_job(handle.job_id))

    async def _await(self, handle: JobHandle[Any]) -> TerminalState:
        """Return the terminal state. Inside a task, check for a deadlock while waiting."""
        keys = await self._await_for_keys(handle)
        waiter = await self.sessions.current.aresult_waiter(keys)
        if (deadlock_check := DEADLOCK_CHECK.get()) is None:
            return await waiter.wait(keys, handle.job_id)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(diagnostics.DEADLOCK_CHECK_INTERVAL_S):
                    return await waiter.wait(keys, handle.job_id)
            await deadlock_check.acheck(keys.queue, handle.job_id)

    def _wait(self, handle: JobHandle[Any], deadline: float) -> TerminalState | str | None:
        """Return the terminal state. On timeout, return None, or a reason if the server was unreachable."""
        if isinstance(keys := self._wait_for_keys(handle, deadline), str):
            return keys
        deadlock_check = DEADLOCK_CHECK.get()
        interval_s = math.inf if deadlock_check is None else diagnostics.DEADLOCK_CHECK_INTERVAL_S
        while True:
            until = min(deadline, time.monotonic() + interval_s)
            outcome: TerminalState | str | None
            try:
                outcome = self.sessions.current.result_waiter(keys).wait(keys, handle.job_id, deadline=until)
            except EchoMQError as error:
                if not error.is_transient:
                    raise
                outcome = describe_lookup_error(error)
            if isinstance(outcome, TerminalState) or deadlock_check is None or until == deadline:
                return outcome
            deadlock_check.check(keys.queue, handle.job_id)

    async def _afinal_check(self, handle: JobHandle[Any]) -> TerminalState | str:
        """After a timeout, return the terminal state if there is one by now, or else the reason why not."""
        try:
            async with asyncio.timeout(diagnostics.LOOKUP_TIMEOUT_S):
                keys = await self._find_keys(handle)
                waiter = await self.sessions.current.aresult_waiter(keys)
                verdict = await waiter.check(keys, handle.job_id)
                if not isinstance(verdict, Waiting):
                    return verdict
                with self._diagnostics.lookup_slot() as acquired:
                    return str(await self.astatus(handle)) if acquired else f"the job is {verdict.state}"
        except (TimeoutError, *LOOKUP_ERRORS) as error:
            return describe_lookup_error(error)

    def _final_check(self, handle: JobHandle[Any]) -> TerminalState | str:
        try:
            verdict = self._client(handle).get_result(handle.job_id)
            if not isinstance(verdict, Waiting):
                return verdict
            with self._diagnostics.lookup_slot() as acquired:
                return str(self.status(handle)) if acquired else f"the job is {verdict.state}"
        except LOOKUP_ERRORS as error:
            return describe_lookup_error(error)


def _check_row(handle: JobHandle[Any], row: StoredJob | Absent) -> None:
    """Raise `TaskMismatchError` if the handle was created from the id of another task's job."""
    if isinstance(row, StoredJob):
        check_task(row.payload, handle.job_id, handle.definition.names)


def _needs_history(handle: JobHandle[Any], outcome: TerminalState | str) -> bool:
    """Return whether the job stores no result and may have completed so long ago that its receipt has expired."""
    return isinstance(outcome, Gone) and handle.definition.result_ttl_ms is None


def _unwrap(handle: JobHandle[R], timeout_ms: int | None, outcome: TerminalState | str) -> R:
    """Return the job's result, or raise `ResultTimeoutError` if `outcome` is a reason."""
    if isinstance(outcome, str):
        assert timeout_ms is not None
        raise ResultTimeoutError(str(handle.job_id), handle.definition.name, timeout_ms, outcome)
    return unwrap_result(handle, outcome)
