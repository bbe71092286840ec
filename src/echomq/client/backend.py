"""Who sends the jobs of an application's tasks: the asyncio face and the blocking one, side by side.

Asks about jobs for their handles: the asyncio face and the blocking one, side by side.
"""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeVar

from echomq._utils.aio import BlockingCallGuard
from echomq.client._async.jobs import AsyncJobs
from echomq.client._async.producer import AsyncProducer
from echomq.client._async.status import AsyncStatusReader
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.producer import SyncProducer
from echomq.client._sync.status import SyncStatusReader
from echomq.client.results.async_waiter import AioResults
from echomq.client.results.common import TerminalState, is_transient
from echomq.client.results.diagnostics import Late, Patience, Wonder
from echomq.client.results.stream import stream_events
from echomq.client.results.sync_waiter import BlockingResults
from echomq.errors import ConnectionFailedError, EchoMQError, OutcomeUnknownError, ResultTimeoutError, ServerError
from echomq.protocol.ids import JobId
from echomq.protocol.records import Absent, StoredJob
from echomq.tasks import (
    CancelResult,
    HandleBackend,
    JobEvent,
    JobHandle,
    JobStatus,
    Message,
    ResolvedOptions,
    TaskDefinition,
    unwrap_result,
)
from echomq.tasks.serialization.envelope import check_task

__all__ = ["JobFollower", "TaskSender"]


R = TypeVar("R")


class TaskSender:
    """A `tasks.Sender` over both faces of an application. Nothing connects before the first use."""

    __slots__ = ("_aio", "_blocking", "_follower", "_guard")

    def __init__(
        self, aio: AsyncProducer, blocking: SyncProducer, follower: HandleBackend, guard: BlockingCallGuard
    ) -> None:
        self._guard = guard
        self._aio = aio
        self._blocking = blocking
        self._follower = follower

    # The first three hand on a coroutine: one of their own around it would cost each job a tenth of a microsecond.

    def send(self, message: Message[R]) -> Coroutine[Any, Any, JobHandle[R]]:
        """Enqueue one job."""
        return self._aio.enqueue(message)

    def send_many(self, messages: Sequence[Message[R]]) -> Coroutine[Any, Any, list[JobHandle[R]]]:
        """Enqueue jobs of one queue and answer for each, in order."""
        return self._aio.enqueue_many(messages)

    def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> Coroutine[Any, Any, list[JobHandle[Any]]]:
        """Enqueue jobs of one task that differ in their arguments only."""
        return self._aio.enqueue_uniform(definition, arguments, how)

    def send_sync(self, message: Message[R]) -> JobHandle[R]:
        """As `send`, for plain code."""
        self._guard.check("enqueue_sync", "enqueue")
        return self._blocking.enqueue(message)

    def send_many_sync(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """As `send_many`, for plain code."""
        self._guard.check("enqueue_many_sync", "enqueue_many")
        return self._blocking.enqueue_many(messages)

    def enqueue_uniform_sync(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """As `enqueue_uniform`, for plain code."""
        self._guard.check("enqueue_many_sync", "enqueue_many")
        return self._blocking.enqueue_uniform(definition, arguments, how)

    def handle(self, definition: TaskDefinition, job_id: JobId) -> JobHandle[Any]:
        """Return the handle of a job that was enqueued before."""
        return JobHandle(job_id, definition, is_new=False, backend=self._follower)


# How long whoever has waited in vain waits for the reason.
_REASON_S: Final = 2.0

_CANNOT_ASK: Final = (ConnectionFailedError, OutcomeUnknownError, ServerError)


class JobFollower:
    """A `tasks.Follower` over both faces of an application. Nothing connects before the first use."""

    def __init__(
        self,
        jobs_of: Callable[[str], AsyncJobs],
        blocking_jobs_of: Callable[[str], SyncJobs],
        results: tuple[AioResults, BlockingResults],
        statuses: tuple[AsyncStatusReader, SyncStatusReader],
        guard: BlockingCallGuard,
    ) -> None:
        self._guard = guard
        # One object for each queue that has tasks, since making one costs more than asking for a result.
        self._jobs_of = cache(jobs_of)
        self._blocking_jobs_of = cache(blocking_jobs_of)
        self._aio_results, self._blocking_results = results
        self._aio_statuses, self._blocking_statuses = statuses
        self._late = Late(self._jobs_of, self._blocking_jobs_of, self._aio_results, statuses)
        self._patience = Patience()

    async def result(self, handle: JobHandle[R], timeout_ms: int | None) -> R:
        """Wait for a job's end."""
        jobs = self._jobs_of(handle.definition.queue)
        wonder = None if self._patience.is_short(timeout_ms) else Wonder(self._patience, handle, self._why)
        end: TerminalState | None = None
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                if not handle.is_new:
                    with suppress(*_CANNOT_ASK):
                        await self._check(handle)
                end = await self._aio_results.wait(jobs.keys, handle.job_id)
        except TimeoutError:
            pass
        finally:
            if wonder is not None:
                wonder.stop()
        if end is not None:
            return unwrap_result(handle, end)
        assert timeout_ms is not None
        return _late_outcome(handle, timeout_ms, await self._look_once_more(handle))

    def result_sync(self, handle: JobHandle[R], timeout_ms: int | None) -> R:
        """As `result`, for plain code, which cannot break a call off: one that fails after the time is the last."""
        self._guard.check("result_sync", "result")
        deadline = math.inf if timeout_ms is None else time.monotonic() + timeout_ms / 1000
        found = self._check_until(handle, deadline) or self._patient_end(handle, deadline)
        if isinstance(found, TerminalState):
            return unwrap_result(handle, found)
        assert timeout_ms is not None
        return _late_outcome(handle, timeout_ms, found or self._look_once_more_sync(handle))

    async def status(self, handle: JobHandle[Any]) -> JobStatus:
        """Return where a job stands."""
        return await self._aio_statuses.status(handle.definition.queue, handle.job_id, task=handle.definition.name)

    def status_sync(self, handle: JobHandle[Any]) -> JobStatus:
        """As `status`, for plain code."""
        return self._blocking_statuses.status(handle.definition.queue, handle.job_id, task=handle.definition.name)

    async def cancel(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        """Take a job back."""
        if not handle.is_new:
            await self._check(handle)
        return await self._jobs_of(handle.definition.queue).cancel(handle.job_id, reason=reason)

    def cancel_sync(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        """As `cancel`, for plain code."""
        if not handle.is_new:
            self._check_sync(handle)
        return self._blocking_jobs_of(handle.definition.queue).cancel(handle.job_id, reason=reason)

    def events(self, handle: JobHandle[Any]) -> AsyncGenerator[JobEvent, None]:
        """Follow a job."""
        jobs = self._jobs_of(handle.definition.queue)
        return stream_events(self._aio_results, self._aio_statuses, jobs.keys, handle.job_id, handle.definition.name)

    async def _check(self, handle: JobHandle[Any]) -> None:
        """Raise `TaskMismatchError` for a handle that was made from the id of a job of another task."""
        _check_row(handle, await self._jobs_of(handle.definition.queue).get_job(handle.job_id))

    def _check_sync(self, handle: JobHandle[Any]) -> None:
        _check_row(handle, self._blocking_jobs_of(handle.definition.queue).get_job(handle.job_id))

    def _check_until(self, handle: JobHandle[Any], deadline: float) -> str | None:
        """Check a handle made from an id, if the server answers. Returns why not, if that took all the time."""
        try:
            if not handle.is_new:
                self._check_sync(handle)
        except _CANNOT_ASK as error:
            if is_transient(error) and time.monotonic() >= deadline:
                return _unasked(error)
        return None

    def _patient_end(self, handle: JobHandle[Any], deadline: float) -> TerminalState | str | None:
        """Wait for a job's end, and say in the log now and then why it has not come.

        None: the time was up before. A text: it was up while the server did not answer.
        """
        keys = self._blocking_jobs_of(handle.definition.queue).keys
        since, pause_s = time.monotonic(), self._patience.first_s
        while True:
            found: TerminalState | str | None
            until = min(time.monotonic() + pause_s, deadline)
            try:
                found = self._blocking_results.wait(keys, handle.job_id, deadline=until)
            except EchoMQError as error:
                if not is_transient(error):
                    raise
                found = _unasked(error)
            if isinstance(found, TerminalState) or time.monotonic() >= deadline:
                return found
            if self._patience.may_speak(keys.queue):
                self._patience.say(handle, time.monotonic() - since, found or self._why_sync(handle))
                if time.monotonic() >= deadline:
                    return found
            pause_s = self._patience.next_s(pause_s)

    async def _why(self, handle: JobHandle[Any]) -> JobStatus | str:
        """Return where a job stands, or why that cannot be told."""
        try:
            async with asyncio.timeout(_REASON_S):
                return await self.status(handle)
        except (TimeoutError, EchoMQError) as error:
            return _unasked(error)

    def _why_sync(self, handle: JobHandle[Any]) -> JobStatus | str:
        try:
            return self.status_sync(handle)
        except EchoMQError as error:
            return _unasked(error)

    async def _look_once_more(self, handle: JobHandle[Any]) -> TerminalState | JobStatus | str:
        """Return how a job has just ended, where it stands, or why that cannot be told."""
        try:
            async with asyncio.timeout(_REASON_S):
                return await self._late.look(handle)
        except (TimeoutError, *_CANNOT_ASK) as error:
            return _unasked(error)

    def _look_once_more_sync(self, handle: JobHandle[Any]) -> TerminalState | JobStatus | str:
        try:
            return self._late.look_sync(handle)
        except _CANNOT_ASK as error:
            return _unasked(error)


def _check_row(handle: JobHandle[Any], row: StoredJob | Absent) -> None:
    if isinstance(row, StoredJob):
        check_task(row.payload, handle.job_id, handle.definition.name)


def _late_outcome(handle: JobHandle[R], timeout_ms: int, found: TerminalState | JobStatus | str) -> R:
    """Return what a job that has just ended returned, or raise why there is nothing yet."""
    if isinstance(found, JobStatus | str):
        raise ResultTimeoutError(str(handle.job_id), handle.definition.name, timeout_ms, str(found))
    return unwrap_result(handle, found)


def _unasked(error: Exception) -> str:
    return f"the server did not answer when it was asked why ({str(error) or 'no reply in time'})"
