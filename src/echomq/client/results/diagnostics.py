"""What is found out for those whose time for a result is up: a few are told all, a crowd what is cheap to tell.

To say how many jobs are ahead of one, the server reads up to a thousand ids. When thousands of waits end together, that
would hold up every other call to it for seconds. So whoever comes while enough others ask is told less.

Those of an event loop who ask about jobs together: a batch is asked about while the next one gathers.

Calls of others go out between two batches.

Says in the log, now and then, why a result that somebody waits for has not come: a long wait is not a silent one.

The first line comes after `FIRST_S`, further ones after pauses that double up to `LAST_S`; and of all that wait for
jobs of one queue, one alone speaks in `FIRST_S`.
"""

import asyncio
import contextvars
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Generic, TypeVar

from echomq.client._async.jobs import AsyncJobs
from echomq.client._async.status import AsyncStatusReader
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.status import SyncStatusReader
from echomq.client.results.async_waiter import AioResults
from echomq.client.results.common import TerminalState
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Waiting
from echomq.tasks import JobHandle, JobStatus

__all__ = ["Crowd", "Late", "Patience", "Wonder"]


A = TypeVar("A")


class _Asked(Generic[A]):
    """Those of one loop who have no answer yet, in the order in which they came, and what asks for them."""

    def __init__(self) -> None:
        self.left: list[tuple[str, JobId, asyncio.Future[A]]] = []
        self.asking: asyncio.Task[None] | None = None


class Crowd(Generic[A]):
    """Asks about jobs of a queue for all who want to know. `ask` answers for each job, in order."""

    def __init__(self, ask: Callable[[str, Sequence[JobId]], Awaitable[Sequence[A | EchoMQError]]]) -> None:
        self._ask = ask
        self._by_loop: dict[asyncio.AbstractEventLoop, _Asked[A]] = {}

    async def answer(self, queue: str, job_id: JobId) -> A:
        """Return the answer about a job, or raise it. Who is cancelled leaves the others asking."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[A] = loop.create_future()
        asked = self._by_loop.get(loop)
        if asked is None:
            asked = self._by_loop[loop] = _Asked()
            # In a context of its own: it serves all, and not only who came first.
            asked.asking = loop.create_task(
                self._serve(loop, asked), name="echomq asks for many", context=contextvars.Context()
            )
        asked.left.append((queue, job_id, future))
        return await future

    async def _serve(self, loop: asyncio.AbstractEventLoop, asked: _Asked[A]) -> None:
        try:
            while asked.left:
                batch, asked.left = asked.left[:MAX_BATCH_SIZE], asked.left[MAX_BATCH_SIZE:]
                by_queue: defaultdict[str, list[tuple[JobId, asyncio.Future[A]]]] = defaultdict(list)
                for queue, job, future in batch:
                    by_queue[queue].append((job, future))
                for queue, some in by_queue.items():
                    await self._tell(queue, some)
        finally:
            del self._by_loop[loop]

    async def _tell(self, queue: str, some: Sequence[tuple[JobId, "asyncio.Future[A]"]]) -> None:
        answers: Sequence[A | EchoMQError]
        try:
            answers = await self._ask(queue, [job for job, _ in some])
        except EchoMQError as error:
            answers = [error] * len(some)
        for (_, future), answer in zip(some, answers, strict=True):
            if future.done():  # nobody waits for it any more
                continue
            if isinstance(answer, EchoMQError):
                future.set_exception(answer)
            else:
                future.set_result(answer)


_FEW: Final = 4


class Late:
    """Those who ask now, in any number of event loops and threads."""

    def __init__(
        self,
        jobs_of: Callable[[str], AsyncJobs],
        blocking_jobs_of: Callable[[str], SyncJobs],
        results: AioResults,
        statuses: tuple[AsyncStatusReader, SyncStatusReader],
    ) -> None:
        self._jobs_of = jobs_of
        self._blocking_jobs_of = blocking_jobs_of
        self._results = results
        self._statuses, self._blocking_statuses = statuses
        self._crowd = Crowd(self._look_at)
        self._asking: set[object] = set()

    async def look(self, handle: JobHandle[Any]) -> TerminalState | JobStatus:
        """Return how a job has ended just now, or where it stands. Raises what a call can raise."""
        jobs = self._jobs_of(handle.definition.queue)
        with self._one_more() as are_few:
            if not are_few:
                return await self._crowd.answer(jobs.queue, handle.job_id)
            end = await jobs.get_result(handle.job_id)
            if not isinstance(end, Waiting):
                return end
            return await self._statuses.status(jobs.queue, handle.job_id, task=handle.definition.name)

    def look_sync(self, handle: JobHandle[Any]) -> TerminalState | JobStatus:
        """As `look`, for plain code."""
        jobs = self._blocking_jobs_of(handle.definition.queue)
        with self._one_more() as are_few:
            end = jobs.get_result(handle.job_id)
            if not isinstance(end, Waiting):
                return end
            if not are_few:
                return self._blocking_statuses.outlines(jobs.queue, [end])[0]
            return self._blocking_statuses.status(jobs.queue, handle.job_id, task=handle.definition.name)

    @contextmanager
    def _one_more(self) -> Iterator[bool]:
        """Count one who asks, in the block, and say whether they are few."""
        one = object()
        self._asking.add(one)
        try:
            yield len(self._asking) <= _FEW
        finally:
            self._asking.discard(one)

    async def _look_at(self, queue: str, jobs: Sequence[JobId]) -> Sequence[TerminalState | JobStatus | EchoMQError]:
        """Look for many at once. Of each job that has not ended it is told what is cheap to tell."""
        ends = await self._results.looked_at(self._jobs_of(queue).keys, jobs)
        outlines = iter(await self._statuses.outlines(queue, [end for end in ends if isinstance(end, Waiting)]))
        return [next(outlines) if isinstance(end, Waiting) else end for end in ends]


_log: Final = logging.getLogger("echomq.results")

FIRST_S: Final = 10.0
LAST_S: Final = 600.0


class Patience:
    """How long is waited before the next line, and who may write it. Safe to use from several threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._spoke_at: dict[str, float] = {}

    @property
    def first_s(self) -> float:
        """The pause before the first line, in seconds."""
        return FIRST_S

    def is_short(self, timeout_ms: int | None) -> bool:
        """Whether a wait ends before the first line is due."""
        return timeout_ms is not None and timeout_ms <= FIRST_S * 1000

    def may_speak(self, queue: str) -> bool:
        """Say whether nobody has spoken of this queue for a while. Whoever is told so speaks."""
        now = time.monotonic()
        with self._lock:
            spoke_at = self._spoke_at.get(queue)
            if spoke_at is not None and now - spoke_at < FIRST_S * 0.9:
                return False
            self._spoke_at[queue] = now
            return True

    def next_s(self, pause_s: float) -> float:
        """Return the pause after this one."""
        return min(pause_s * 2, LAST_S)

    def say(self, handle: JobHandle[Any], waited_s: float, why: JobStatus | str) -> None:
        """Write the line: a warning when the job waits for what does not come by itself."""
        is_bad = not isinstance(why, JobStatus) or why.has_no_workers or bool(why.pauses)
        _log.log(
            logging.WARNING if is_bad else logging.INFO,
            "the result of %s of the task %s has been awaited for %d s: %s",
            handle.job_id,
            handle.definition.name,
            waited_s,
            why,
        )


class Wonder:
    """One wait in an event loop. `ask` says where its job stands, and never fails."""

    __slots__ = ("_ask", "_asking", "_handle", "_patience", "_pause_s", "_since", "_timer")

    def __init__(
        self, patience: Patience, handle: JobHandle[Any], ask: Callable[[JobHandle[Any]], Awaitable[JobStatus | str]]
    ) -> None:
        loop = asyncio.get_running_loop()
        self._patience = patience
        self._handle = handle
        self._ask = ask
        self._since = loop.time()
        self._pause_s = FIRST_S
        self._asking: asyncio.Task[None] | None = None
        self._timer = loop.call_later(FIRST_S, self._wonder, context=_NOBODYS)

    def stop(self) -> None:
        """End it, with the wait."""
        self._timer.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def _wonder(self) -> None:
        loop = asyncio.get_running_loop()
        self._pause_s = self._patience.next_s(self._pause_s)
        self._timer = loop.call_later(self._pause_s, self._wonder)
        if self._patience.may_speak(self._handle.definition.queue):
            self._asking = loop.create_task(self._say(), name="echomq why no result")

    async def _say(self) -> None:
        why = await self._ask(self._handle)
        self._patience.say(self._handle, asyncio.get_running_loop().time() - self._since, why)


_NOBODYS: Final = contextvars.Context()
