"""Connect tasks and job handles, which do no I/O themselves, to the application's connections.

`task.enqueue()` and `handle.result()` delegate to a *backend*. An application has one `ClientBackend`, which it creates
on first use. The backend holds the sync and async clients (`clients_aio.py`), and looks up the current *session*, the
set of connections to the server, through `sessions`.

Most synchronous code in echomq is generated from its async version. That does not work for the waits for a job's
result, events and output, so both versions of those are written by hand here.

The *outbox* is a table in the application's database that holds jobs until a *relay* sends them to the server.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from echomq._stopping.blocking import blocking_client
from echomq._stopping.interrupts import limit_wait
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.lazy import import_before_fork
from echomq.engine.session.encryption import decrypt_verdict
from echomq.engine.session.results import diagnostics
from echomq.engine.session.results.common import MAX_POLL_INTERVAL_S, TerminalState
from echomq.engine.session.results.diagnostics import (
    DEADLOCK_CHECK,
    LOOKUP_ERRORS,
    ResultWait,
    WaitDiagnostics,
    describe_lookup_error,
)
from echomq.engine.tasks.chunk import Chunk
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.status import JobChanged, JobEvent
from echomq.errors import EchoMQError, ResultTimeoutError
from echomq.features.admin.bulk.aio import AsyncBulk
from echomq.features.admin.bulk.sync import Bulk
from echomq.features.admin.inspection.inspector_aio import AsyncInspector
from echomq.features.admin.inspection.inspector_sync import Inspector
from echomq.features.admin.shared_state_aio import AsyncSharedState
from echomq.features.admin.shared_state_sync import SharedState
from echomq.features.admin.workers.control_aio import AsyncWorkers
from echomq.features.admin.workers.control_sync import Workers
from echomq.features.audit.aio import AsyncAuditLog
from echomq.features.audit.sync import AuditLog
from echomq.features.events.job_stream import astream_events, stream_events
from echomq.features.events.subscription import AsyncSubscription, Subscription
from echomq.features.history.lookup_aio import AsyncHistory
from echomq.features.history.lookup_sync import History
from echomq.features.output.reader import afollow_output, follow_output
from echomq.features.queue_clients.consumer_aio import AsyncConsumerClient
from echomq.features.queue_clients.consumer_sync import ConsumerClient
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.queue_clients.lanes_aio import AsyncLanes
from echomq.features.queue_clients.lanes_sync import Lanes
from echomq.features.schedules.aio import AsyncSchedules
from echomq.features.schedules.sync import Schedules
from echomq.features.sharding.counts import RecentShardCounts, ShardCounts
from echomq.features.transactions.deferred import DeferredSends
from echomq.features.transactions.producer import OutboxProducer
from echomq.features.transactions.relay import Relay
from echomq.features.transactions.sender import RowSender
from echomq.features.transactions.servers import ServerTags
from echomq.features.workflows.backend import ClientWorkflowBackend
from echomq.features.workflows.handle import WorkflowHandle, WorkflowStatus
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.features.workflows.queue_sync import Workflows
from echomq.protocol import Waiting
from echomq.protocol.keys import QueueKeys
from echomq.protocol.states import StoredState
from echomq.wiring.clients_aio import AsyncClients
from echomq.wiring.clients_sync import SyncClients
from echomq.wiring.enqueue import EnqueueBackend
from echomq.wiring.enqueue_aio import AsyncEnqueueClients

if TYPE_CHECKING:
    from echomq.features.lookup.backend import LookupBackend

import_before_fork("echomq.features.lookup.backend")  # See `ClientBackend.lookup`.


class ClientBackend:
    """Implements `TaskBackend` and `HandleBackend`.

    Args:
        base: Provides the sessions, the settings and the synchronous producer.
        counts: The number of shards of each queue, to use instead of the counts in `base`. If this is given, the
            backend creates its own producer.

    Attributes:
        sync: The synchronous clients of the application.
        aio: The asyncio clients of the application.
        deferred_jobs: The jobs that were enqueued in a database transaction, and are sent when it commits.
        deferred_workflows: The same for workflows.
    """

    def __init__(self, base: EnqueueBackend, counts: ShardCounts | None = None) -> None:
        sessions, settings = base.sessions, base.settings
        if counts is not None:
            base = EnqueueBackend(sessions, settings, counts, self)
        self._base = base
        self.middleware = settings.middleware
        self.sessions = sessions
        self.settings = settings
        self.guard = base.guard
        self._diagnostics = WaitDiagnostics()
        self.deferred_jobs = base.deferred_jobs
        self.deferred_workflows = DeferredSends[WorkflowStatus]()
        self.sync = SyncClients(sessions, settings, base.clients, self)
        async_base = AsyncEnqueueClients(
            sessions,
            settings,
            base.counts,
            self,
            deferred=base.deferred_jobs,
            send_deferred=base.send_deferred,
            get_outbox=self.get_outbox,
        )
        self.aio = AsyncClients(sessions, settings, async_base, self)
        self.producer, self.aproducer = self.sync.producer, self.aio.producer
        self.workflow_backend = ClientWorkflowBackend(
            self.sync.graphs,
            self.aio.graphs,
            self.middleware,
            settings.registry,
            output=self.output,
            aoutput=self.aoutput,
            add_handle_types=lambda types: self.lookup.add_handle_type(types),  # noqa: PLW0108 - `lookup` is lazy
        )
        self._row_sender = RowSender(
            self.sync.runner,
            sessions,
            apply_change=self.sync.apply_change,
            declare_limits=self.sync.limits.before_enqueue,
            check_exists=self.sync.directory.check_exists,
            find_elsewhere=self.sync.directory.find_elsewhere,
            publishes_events=settings.publishes_events,
        )
        self._server_tags = ServerTags(self.sync.runner, sessions)
        self._outbox = OutboxProducer(
            self._row_sender,
            self._server_tags,
            sessions,
            self.sync.directory,
            self.middleware,
            mint_many=self.sync.producer.minter.mint_many,
            check_references=self.sync.references.check,
        )
        self.subscription = partial(Subscription, sessions, self.sync.directory.list_keys)
        self.asubscription = partial(AsyncSubscription, sessions, self.aio.directory.list_keys)

    def with_stored_shards(self) -> "ClientBackend":
        """Return a backend that shares this one's connections but uses the shard counts stored on the server."""
        return ClientBackend(self._base, RecentShardCounts(self.sessions, self._base.counts))

    def get_outbox(self) -> OutboxProducer | None:
        """Return the transactional outbox, if any. Tests have none: a row left behind would run on the real server."""
        if not self.middleware.outbox_databases or self.sessions.is_overridden:
            return None
        self.sessions.current.address.check_settings()  # The outbox would mistake this error for an outage.
        return self._outbox

    def create_relays(self) -> list[Relay]:
        """Return a relay for each database that has, or may have, an outbox table."""
        databases = self.middleware.outbox_databases if self.get_outbox() else ()
        return [Relay(each, self._row_sender, self._server_tags, self.middleware, self.sessions) for each in databases]

    def wait_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> TerminalState | str:
        """Return the job's terminal state, or the reason why it has none at the timeout.

        A blocking request to the server cannot be interrupted, and may end after the deadline. If such a late request
        fails, this method returns the failure as the reason, instead of overrunning the deadline with more requests.
        """
        # The guard detects a blocking call on an event loop.
        self.guard.check("result", "aresult")
        now = SYSTEM_CLOCK.monotonic()
        deadline = math.inf if timeout_ms is None else now + timeout_ms / 1000
        try:
            self.sync.check_task(handle)
        except LOOKUP_ERRORS as error:
            if error.is_transient and SYSTEM_CLOCK.monotonic() >= deadline:
                return describe_lookup_error(error)
        # Wait in two parts, so that a slow wait can be logged in between. An outcome is a terminal state, a string that
        # says why the server was unreachable, or None if the job is still unfinished.
        wait = ResultWait(handle.definition.queue, handle.job_id, now, deadline)
        outcome = self._wait(handle, wait, min(now + diagnostics.SLOW_WAIT_S, deadline))
        if not isinstance(outcome, TerminalState) and SYSTEM_CLOCK.monotonic() < deadline:
            self._diagnostics.report_slow_wait(handle, outcome)
            if SYSTEM_CLOCK.monotonic() < deadline:
                outcome = self._wait(handle, wait, deadline)
        # Most calls go through `self.sync.runner`, which decrypts their replies. The result waiter does not, so decrypt
        # its outcome here. The outcome of `_final_check` is already decrypted.
        outcome = decrypt_verdict(self.sessions.keyring, outcome)
        return self.sync.read_outcome(handle, outcome or self._final_check(handle))

    async def await_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> TerminalState | str:
        """Asynchronous version of `wait_finished`."""
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        now = SYSTEM_CLOCK.monotonic()
        timer = None
        if timeout_s is None or timeout_s > diagnostics.SLOW_WAIT_S:
            loop = asyncio.get_running_loop()
            timer = loop.call_later(diagnostics.SLOW_WAIT_S, self._diagnostics.areport_slow_wait, handle)
        state: TerminalState | None = None
        try:
            async with asyncio.timeout(timeout_s):
                # A handle that was made from an id may point to another task's job.
                if not handle.is_new:
                    with suppress(*LOOKUP_ERRORS):
                        await self.aio.check_task(handle)
                state = await self._await(handle, now, math.inf if timeout_s is None else now + timeout_s)
        except TimeoutError:
            pass
        finally:
            if timer is not None:
                timer.cancel()
        outcome = decrypt_verdict(self.sessions.keyring, state or await self._afinal_check(handle))
        return await self.aio.read_outcome(handle, outcome)

    @cached_property
    def lookup(self) -> "LookupBackend":
        """The backend of the handles that know only an id. Imported on first use, because few workers need it."""
        from echomq.features.lookup import backend, finder_aio, finder_sync, requests_aio, requests_sync  # noqa: PLC0415

        sync, aio, registry = self.sync, self.aio, self.settings.registry
        finder = finder_sync.SyncFinder(sync.runner, sync.directory, self, sync.jobs, lambda: registry.used_queues)
        afinder = finder_aio.AsyncFinder(aio.runner, aio.directory, self, aio.jobs, lambda: registry.used_queues)
        return backend.LookupBackend(
            requests_sync.SyncLookupRequests(finder, self, registry, sync.workflows),
            requests_aio.AsyncLookupRequests(afinder, self, registry, aio.workflows),
            self,
            registry,
        )

    def events(self, handle: JobHandle[Any], keepalive_ms: int | None) -> Generator[JobEvent]:
        """Stream the job's events until it finishes."""
        while status := self.sync.unsent_status(handle):
            yield JobChanged(status)
            with suppress(ResultTimeoutError):
                self.deferred_jobs.wait(handle.job_id, keepalive_ms)
        handle = self.sync.locate(handle)
        yield from stream_events(
            self.sessions, lambda _: self.sync.possible_keys(handle), handle, self.sync.read_phase, keepalive_ms
        )

    async def aevents(self, handle: JobHandle[Any], keepalive_ms: int | None) -> AsyncGenerator[JobEvent]:
        """Asynchronous version of `events`."""
        while status := self.sync.unsent_status(handle):
            yield JobChanged(status)
            with suppress(ResultTimeoutError):
                await self.deferred_jobs.await_(handle.job_id, keepalive_ms)
        handle = await self.aio.locate(handle)
        keys = await self._await_for_keys(handle)
        events = astream_events(self.sessions.current, keys, handle, self.aio.read_phase, keepalive_ms)
        async with aclosing(events):
            async for event in events:
                yield event

    def output(
        self, handle: JobHandle[Any] | WorkflowHandle[Any], cursor: str, keepalive_ms: int | None
    ) -> Generator[Chunk]:
        """Follow the output of a job, or of a workflow's last node, until it has ended."""
        return follow_output(self.sessions, self.sync.output_reader(handle, cursor), keepalive_ms)

    def aoutput(
        self, handle: JobHandle[Any] | WorkflowHandle[Any], cursor: str, keepalive_ms: int | None
    ) -> AsyncGenerator[Chunk]:
        """Asynchronous version of `output`."""
        return afollow_output(self.sessions, self.aio.output_reader(handle, cursor), keepalive_ms)

    async def _await_for_keys(self, handle: JobHandle[Any]) -> QueueKeys:
        """Find the job's shard, waiting out connection failures as the result waiters do."""
        while True:
            try:
                return await self.aio.find_keys(handle)
            except EchoMQError as error:
                if not error.is_transient:
                    raise
            await asyncio.sleep(MAX_POLL_INTERVAL_S)

    def _wait_for_keys(self, handle: JobHandle[Any], deadline: float) -> QueueKeys | str:
        """Like `_await_for_keys`, but return the reason for the last failure at the deadline."""
        while True:
            try:
                return self.sync.find_keys(handle)
            except EchoMQError as error:
                if not error.is_transient:
                    raise
                SYSTEM_CLOCK.sleep(limit_wait(max(0, min(MAX_POLL_INTERVAL_S, deadline - SYSTEM_CLOCK.monotonic()))))
                if SYSTEM_CLOCK.monotonic() >= deadline:
                    return describe_lookup_error(error)

    async def _await(self, handle: JobHandle[Any], started_at: float, deadline: float) -> TerminalState:
        """Return the terminal state. Inside a task, check for a deadlock while waiting."""
        keys = await self._await_for_keys(handle)
        waiter = await self.sessions.current.aresult_waiter(keys)
        if (deadlock_check := DEADLOCK_CHECK.get()) is None:
            return await waiter.wait(keys, handle.job_id)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(diagnostics.DEADLOCK_CHECK_INTERVAL_S):
                    return await waiter.wait(keys, handle.job_id)
            await deadlock_check.acheck(ResultWait(keys.queue, handle.job_id, started_at, deadline))

    def _wait(self, handle: JobHandle[Any], wait: ResultWait, deadline: float) -> TerminalState | str | None:
        """Return the terminal state. At `deadline`, return None, or a reason if the server was unreachable.

        `deadline` ends this part of the wait, and may be earlier than `wait.deadline`, which is the user's timeout.
        """
        if isinstance(keys := self._wait_for_keys(handle, deadline), str):
            return keys
        deadlock_check = DEADLOCK_CHECK.get()
        interval_s = math.inf if deadlock_check is None else diagnostics.DEADLOCK_CHECK_INTERVAL_S
        while True:
            until = min(deadline, SYSTEM_CLOCK.monotonic() + interval_s)
            outcome: TerminalState | str | None
            try:
                outcome = self.sessions.current.result_waiter(keys).wait(keys, handle.job_id, deadline=until)
            except EchoMQError as error:
                if not error.is_transient:
                    raise
                outcome = describe_lookup_error(error)
            if isinstance(outcome, TerminalState) or deadlock_check is None or until == wait.deadline:
                return outcome
            deadlock_check.check(wait)
            if until == deadline:  # The caller logs the slow wait, and then continues it.
                return outcome

    async def _afinal_check(self, handle: JobHandle[Any]) -> TerminalState | str:
        """After a timeout, return the terminal state if there is one by now, or else the reason why not."""
        try:
            async with asyncio.timeout(diagnostics.LOOKUP_TIMEOUT_S):
                keys = await self.aio.find_keys(handle)
                waiter = await self.sessions.current.aresult_waiter(keys)
                verdict = await waiter.check(keys, handle.job_id)
                if not isinstance(verdict, Waiting):
                    return verdict
                with self._diagnostics.lookup_slot() as acquired:
                    return str(await self.aio.status(handle)) if acquired else _describe_briefly(verdict.state)
        except (TimeoutError, *LOOKUP_ERRORS) as error:
            return describe_lookup_error(error)

    def _final_check(self, handle: JobHandle[Any]) -> TerminalState | str:
        try:
            verdict = self.sync.jobs_for(handle).get_result(handle.job_id)
            if not isinstance(verdict, Waiting):
                return verdict
            with self._diagnostics.lookup_slot() as acquired:
                return str(self.sync.status(handle)) if acquired else _describe_briefly(verdict.state)
        except LOOKUP_ERRORS as error:
            return describe_lookup_error(error)


def _describe_briefly(state: StoredState) -> str:
    """Describe a job without another request. The state `scheduled` covers delayed, retrying and sleeping jobs."""
    return "the job is waiting to run later" if state is StoredState.SCHEDULED else f"the job is {state}"


# Mark each sync client as blocking, and name the async client and the method of `EchoMQ` to use on an event loop.
blocking_client(AuditLog, AsyncAuditLog, "aaudit_log")
blocking_client(Bulk, AsyncBulk, "abulk")
blocking_client(ConsumerClient, AsyncConsumerClient, "ajobs")
blocking_client(History, AsyncHistory, "ahistory")
blocking_client(Inspector, AsyncInspector, "ainspector")
blocking_client(Jobs, AsyncJobs, "ajobs")
blocking_client(Lanes, AsyncLanes, "alanes")
blocking_client(Schedules, AsyncSchedules, "aschedules")
blocking_client(SharedState, AsyncSharedState, "ashared")
blocking_client(Workers, AsyncWorkers, "aworkers")
blocking_client(Workflows, AsyncWorkflows, "aworkflows")
blocking_client(Subscription, AsyncSubscription, "aevents", runs=False)
