"""Those of an event loop who ask about jobs together: a batch is asked about while the next one gathers.

Calls of others go out between two batches.
"""

import asyncio
import contextvars
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from echomq.batches import MAX_BATCH_SIZE
from echomq.errors import EchoMQError
from echomq.ids import JobId

__all__ = ["Crowd"]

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
