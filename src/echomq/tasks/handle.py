"""What a caller holds of a job that was enqueued: its result, its status, its end.

Who asks the server is not decided here: a `HandleBackend` does the I/O, for asyncio and for plain code.

What a job's end means to whoever waits for its result: a value, or an exception that says what happened.
"""

from collections.abc import AsyncGenerator
from typing import Any, Generic, Protocol, TypeVar, assert_never, cast

import msgspec

from echomq._utils.validation import Duration, to_ms
from echomq.errors import JobFailedError, ResultNotFoundError
from echomq.protocol.ids import JobId
from echomq.protocol.records import AlreadyDead, Cancelled, CancelRequested, Failed, Finished, Gone, Locked, Removed
from echomq.tasks.definition import TaskDefinition
from echomq.tasks.status import JobEvent, JobStatus

__all__ = ["CancelResult", "HandleBackend", "JobHandle", "unwrap_result"]


R = TypeVar("R")

CancelResult = Cancelled | CancelRequested | AlreadyDead | Gone | Locked
"""What became of a wish that a job be cancelled."""


class JobHandle(msgspec.Struct, Generic[R], frozen=True, eq=False, gc=False, repr_omit_defaults=True):
    """A job of a task. Two handles are equal when they are of the same job of the same queue.

    `is_new` is False when a job of the id was there already, or may have been: when the handle was remade from an id.
    Every method asks the server, and raises what a call can raise (`ConnectionFailedError`, `OutcomeUnknownError`, `ServerError`); and
    `TaskMismatchError` where it is found that the job is another task's. Of a job that is done that is not known any more.
    """

    job_id: JobId
    definition: TaskDefinition
    is_new: bool = True
    backend: "HandleBackend | None" = None

    async def result(self, timeout: Duration | None = None) -> R:  # noqa: ASYNC109 - what its end says needs the server
        """Wait for the job's end, and return what the task has returned. `timeout` is in seconds; None: for ever.

        Raises `JobFailedError` when the job is dead; `ResultTimeoutError`, a `TimeoutError`, when the time is up, which says what
        the job waits for; `ResultNotFoundError` when there is no such job, since it was removed or its result was kept no
        longer; and `DecodeError` for a result that is not of the task's type. A task that keeps no results gives None once
        its job is not there any more: it was done, or somebody removed it. Nothing happens to the job. A link that is
        lost meanwhile is made again, and the job asked about anew. Safe to repeat, as long as the result is kept.
        """
        return await self._by().result(self, _timeout_ms(timeout))

    def result_sync(self, timeout: Duration | None = None) -> R:
        """As `result`, for plain code: it blocks the thread, and needs no event loop.

        It cannot break a call off: a silent server keeps it beyond `timeout` for one time-out of the connection (5 s),
        at worst for two. `docs/tasks.md` has the bounds.
        """
        return self._by().result_sync(self, _timeout_ms(timeout))

    async def status(self) -> JobStatus:
        """Return where the job stands now. Its `str` is a sentence."""
        return await self._by().status(self)

    def status_sync(self) -> JobStatus:
        """As `status`, for plain code."""
        return self._by().status_sync(self)

    async def cancel(self, reason: str = "") -> CancelResult:
        """Take the job back: one that waits is removed, `Cancelled`; who runs one is told, `CancelRequested`.

        That ends the handler, and the job is dead then, as ``cancelled: <reason>``. `AlreadyDead` is a job that is dead
        already and `Gone` one that is not there; `Locked` one that another speaker holds. Safe to repeat.
        """
        return await self._by().cancel(self, reason)

    def cancel_sync(self, reason: str = "") -> CancelResult:
        """As `cancel`, for plain code."""
        return self._by().cancel_sync(self, reason)

    def events(self) -> AsyncGenerator[JobEvent, None]:
        """Follow the job live until it ends: its changes of stage, its progress and its log, from now on.

        The first event says where it stands, the last how it ended: then the loop over them ends. What is told while
        the link is lost is not heard, nor is progress where the server tells nothing (RESP2, or a user without the
        right to the queue's channel); the last event comes in any case. Use ``async with aclosing(...)`` where the loop
        may be left early.
        """
        return self._by().events(self)

    def decode(self, result: bytes) -> R:
        """Return the value that a stored result holds. Raises `DecodeError` when it does not fit the task."""
        value: R = self.definition.schema.results.decode(result)
        return value

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, JobHandle):
            return NotImplemented
        return self.job_id == other.job_id and self.definition.queue == other.definition.queue

    def __hash__(self) -> int:
        return hash(self.job_id)

    def __repr__(self) -> str:
        return f"Handle({self.definition.name}, {self.job_id}, queue={self.definition.queue!r})"

    def _by(self) -> "HandleBackend":
        assert self.backend is not None, "this handle was made by hand: `Task.handle` makes one that can ask"
        return self.backend


class HandleBackend(Protocol):
    """Who asks about jobs, for their handles: see there."""

    async def result(self, handle: JobHandle[R], timeout_ms: int | None) -> R:
        """Wait for a job's end."""
        ...

    def result_sync(self, handle: JobHandle[R], timeout_ms: int | None) -> R:
        """As `result`, for plain code."""
        ...

    async def status(self, handle: JobHandle[Any]) -> JobStatus:
        """Return where a job stands."""
        ...

    def status_sync(self, handle: JobHandle[Any]) -> JobStatus:
        """As `status`, for plain code."""
        ...

    async def cancel(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        """Take a job back."""
        ...

    def cancel_sync(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        """As `cancel`, for plain code."""
        ...

    def events(self, handle: JobHandle[Any]) -> AsyncGenerator[JobEvent, None]:
        """Follow a job."""
        ...


def _timeout_ms(timeout: Duration | None) -> int | None:
    return None if timeout is None else to_ms("timeout", timeout)


def unwrap_result(handle: JobHandle[R], end: Finished | Failed | Gone | Removed) -> R:
    """Return the value that a task has returned.

    Raises `JobFailedError` for a job that is dead, `ResultNotFoundError` for one that was removed or is there no more, and `DecodeError`
    for a stored result that is not of the task's type. A task that keeps no results gives None instead when its job is
    there no more: it was done, or somebody removed it.
    """
    match end:
        case Finished(result=result):
            if not result and handle.definition.result_ttl_ms is None:
                return cast("R", None)  # whatever its hint says: `JobHandle.result` describes it
            return handle.decode(result)
        case Failed(error=error, attempts=attempts):
            raise JobFailedError(str(end.job_id), handle.definition.name, error, attempts)
        case Gone():
            if handle.definition.result_ttl_ms is None:
                return cast("R", None)  # whatever its hint says: `JobHandle.result` describes it
            raise ResultNotFoundError(str(end.job_id), handle.definition.name)
        case Removed():
            raise ResultNotFoundError(
                str(end.job_id), handle.definition.name, "it was removed, or cancelled, while it waited"
            )
        case _:
            assert_never(end)
