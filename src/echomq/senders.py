"""Who sends the jobs of an application's tasks: the asyncio face and the blocking one, side by side."""

from collections.abc import Coroutine, Sequence
from typing import Any, TypeVar

from echomq.blocking_sends import SyncProducer
from echomq.ids import JobId
from echomq.loop_guard import BlockingCallGuard
from echomq.sends import AsyncProducer
from echomq.tasks import HandleBackend, JobHandle, Message, ResolvedOptions, TaskDefinition

__all__ = ["TaskSender"]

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
