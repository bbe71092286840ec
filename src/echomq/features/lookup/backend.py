"""The backend of the handles that `EchoMQ.handle` returns. Its streams cannot be generated from their async version."""

from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing
from typing import Any, Final

from echomq._utils.validation import check_type
from echomq.engine.tasks.chunk import Chunk
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import JobChanged, JobEvent, JobStatus
from echomq.features.lookup.handle import UNKNOWN_TASK, LookupHandle
from echomq.features.lookup.requests_aio import AsyncLookupRequests, TargetBackend
from echomq.features.lookup.requests_sync import SyncLookupRequests
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.protocol.ids import JobId
from echomq.serialization.tags import TypeRegistry

_MAX_SHOWN_LENGTH: Final = 40


class LookupBackend:
    """Implements `HandleBackend`.

    Args:
        sync: Answers the synchronous requests.
        aio: Answers the asynchronous requests.
        targets: Serves the handles that a lookup finds.
        registry: The application's tasks.
    """

    def __init__(
        self, sync: SyncLookupRequests, aio: AsyncLookupRequests, targets: TargetBackend, registry: MutableTaskRegistry
    ) -> None:
        self.sync = sync
        self.aio = aio
        self._targets = targets
        self._unknown_task = registry.reference(UNKNOWN_TASK, queue="default", version=1)

    def handle(self, job_id: str) -> LookupHandle:
        """Return a handle for any text. A malformed id is escaped and cut, because errors quote it."""
        check_type("job_id", job_id, str, "a string")
        text = job_id[:_MAX_SHOWN_LENGTH].encode("unicode_escape")
        return LookupHandle(JobId.from_server(text), self._unknown_task, is_new=False, backend=self)

    def add_handle_type(self, types: TypeRegistry) -> None:
        """Allow a durable step to return and store such a handle."""
        types.add(LookupHandle, name="echomq.job_by_id", encode=lambda job: str(job.job_id), decode=self.handle)

    def events(self, handle: JobHandle[Any], keepalive_ms: int | None) -> Generator[JobEvent]:
        """Stream the events of the job or workflow."""
        if isinstance(target := self.sync.find(handle), JobHandle):
            yield from self._targets.events(target, keepalive_ms)
        elif target is not None:
            yield from self.sync.poll_events(target, keepalive_ms)
        else:
            yield JobChanged(JobStatus(job_id=handle.job_id, state=JobState.ABSENT))

    async def aevents(self, handle: JobHandle[Any], keepalive_ms: int | None) -> AsyncGenerator[JobEvent]:
        """Asynchronous version of `events`."""
        if isinstance(target := await self.aio.find(handle), JobHandle):
            events = self._targets.aevents(target, keepalive_ms)
        elif target is not None:
            events = self.aio.poll_events(target, keepalive_ms)
        else:
            yield JobChanged(JobStatus(job_id=handle.job_id, state=JobState.ABSENT))
            return
        async with aclosing(events):
            async for event in events:
                yield event

    def output(self, handle: JobHandle[Any], cursor: str, keepalive_ms: int | None) -> Generator[Chunk]:
        """Follow the output of the job, or of the workflow's last node. A job that does not exist has none."""
        if isinstance(target := self.sync.find(handle), JobHandle):
            yield from self._targets.output(target, cursor, keepalive_ms)
        elif target is not None:
            yield from target.backend.output(target, cursor, keepalive_ms)

    async def aoutput(self, handle: JobHandle[Any], cursor: str, keepalive_ms: int | None) -> AsyncGenerator[Chunk]:
        """Asynchronous version of `output`."""
        if isinstance(target := await self.aio.find(handle), JobHandle):
            chunks = self._targets.aoutput(target, cursor, keepalive_ms)
        elif target is not None:
            chunks = target.backend.aoutput(target, cursor, keepalive_ms)
        else:
            return
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk
