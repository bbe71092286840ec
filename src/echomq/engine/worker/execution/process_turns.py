"""Lets the queues of a worker take turns at its task processes, the subprocesses for `executor="process"`.

When a task process becomes free, each queue with process jobs claims a job. The job that is prepared first gets the
process, and the other jobs are *released* back to the server. Left to that race, the same queue would win every time.
For example, a job that was released needs an extra round trip to be prepared, so it would lose to each new job of
another queue's backlog.

A queue that has had to release a process job is therefore *overtaken* until it next gets a process. Each process that
goes to another queue meanwhile counts as a *loss*. Once the overtaken queue has as many losses as the weights allow,
the jobs of other queues wait in `give_way`, and so leave the next free process to the overtaken queue.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from echomq.protocol.keys import QueueKeys

_MAX_WAIT_S: Final = 0.15
"""How long a free process is left to an overtaken queue. Another worker may have run that queue's job by now."""


class ProcessTurns:
    """Decides which queue or shard gets a free task process. Shared by all queues of a worker.

    Args:
        weights: The weight of each queue, in the order in which the worker lists them.
        strict: Whether a queue only gives way to those that are listed before it.
    """

    def __init__(self, weights: Mapping[str, int], *, strict: bool) -> None:
        self._weights = weights
        self._strict = strict
        self._losses: dict[QueueKeys, int] = {}  # How many processes each overtaken queue has lost to others.
        self._started = asyncio.Event()

    @property
    def is_contested(self) -> bool:
        """Whether any queue has been overtaken. If not, `give_way` would return at once."""
        return bool(self._losses)

    def record_release(self, queue: QueueKeys) -> None:
        """Record that a queue has released a job for lack of a process."""
        self._losses.setdefault(queue, 1)

    def record_start(self, queue: QueueKeys) -> None:
        """Record that a job of a queue has got a process."""
        if self._losses:
            self._losses = {other: losses + 1 for other, losses in self._losses.items() if other != queue}
            self._started.set()

    async def give_way(self, queue: QueueKeys, count_free: Callable[[], int]) -> None:
        """Wait briefly while the free processes are all needed by queues whose turn comes first."""
        try:
            async with asyncio.timeout(_MAX_WAIT_S):
                while 0 < count_free() <= len(self._queues_ahead_of(queue)):
                    self._started.clear()
                    await self._started.wait()
        except TimeoutError:
            # The overtaken queues have not used their turn, so stop waiting for them.
            for other in self._queues_ahead_of(queue):
                del self._losses[other]

    def _queues_ahead_of(self, queue: QueueKeys) -> list[QueueKeys]:
        return [other for other in self._losses if self._is_ahead(other, queue)]

    def _is_ahead(self, overtaken: QueueKeys, queue: QueueKeys) -> bool:
        """Return whether `overtaken` goes before `queue`. With weight 1 against weight 3, that takes three losses."""
        if self._strict and overtaken.queue != queue.queue:
            order = list(self._weights)
            return order.index(overtaken.queue) < order.index(queue.queue)
        own_losses = self._losses.get(queue, 0) + 1  # Giving way would be another loss.
        return self._losses[overtaken] * self._weights[overtaken.queue] >= own_losses * self._weights[queue.queue]
