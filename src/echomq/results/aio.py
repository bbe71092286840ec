"""Waiting for the ends of jobs in asyncio: one hub for each event loop, and one connection that it hears over."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from echomq.errors import EchoMQError
from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.links import AsyncConnectionManager
from echomq.records import Waiting
from echomq.results.ears import Ears
from echomq.results.ends import TerminalState
from echomq.results.hub import AsyncResultWaiter
from echomq.transitions.get_result import get_result

__all__ = ["AioResults"]


class AioResults:
    """Waits for ends of jobs, in any number of event loops."""

    def __init__(self, link: AsyncConnectionManager) -> None:
        self._link = link
        self._by_loop: dict[asyncio.AbstractEventLoop, tuple[Ears, AsyncResultWaiter]] = {}

    async def wait(self, keys: QueueKeys, job_id: JobId) -> TerminalState:
        """Wait until a job has ended. A lost link is waited out; raises whatever else asking can raise.

        A caller that is cancelled leaves the others waiting.
        """
        _, hub = self._of_loop()
        return await hub.wait(keys, job_id)

    async def looked_at(self, keys: QueueKeys, jobs: Sequence[JobId]) -> list[TerminalState | Waiting | EchoMQError]:
        """Return how jobs of a queue have ended, or that they have not, in one round trip; one answer for each."""
        return await self._link.run_all([get_result(keys, job) for job in jobs])

    def ears(self) -> Ears:
        """Return what the running loop hears with."""
        ears, _ = self._of_loop()
        return ears

    def reopen(self) -> None:
        """Begin anew, after the link was closed and opened again."""
        self._by_loop = {}

    @contextmanager
    def replaced(self) -> Iterator[None]:
        """Begin anew in the block, with another server, and go on afterwards as before it."""
        before, self._by_loop = self._by_loop, {}
        try:
            yield
        finally:
            self._by_loop = before

    def _of_loop(self) -> tuple[Ears, AsyncResultWaiter]:
        loop = asyncio.get_running_loop()
        found = self._by_loop.get(loop)
        if found is not None:
            return found
        for ended in [each for each in tuple(self._by_loop) if each.is_closed()]:
            self._by_loop.pop(ended, None)
        ears = Ears(self._link.listening)
        return self._by_loop.setdefault(loop, (ears, AsyncResultWaiter(self._link, ears)))
