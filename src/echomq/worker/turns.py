"""Has jobs run one at a time that may be what ends their worker, and would be dead with its next end.

When a worker dies, all jobs that ran in it lose an attempt, and nobody can tell which of them it was. They come back
together, so they would all end dead with the culprit. Alone among its like, it ends nobody but itself.
"""

import asyncio
from typing import Final

from echomq.worker.hold import ActiveJob

__all__ = ["PoisonJobGate"]

_GATE_TIMEOUT_S: Final = 1.0
"""So long a job waits in its slot, while others have short turns. Who waits behind a longer one is to come back."""


class PoisonJobGate:
    """The turns of all queues of one worker.

    Jobs that are `apart` run in processes of their own and end no worker, so they have theirs together. But they lose
    an attempt with their worker as any other does, so they do not run beside one that may end it.
    """

    def __init__(self) -> None:
        self._having: dict[ActiveJob, bool] = {}
        self._began_s = 0.0
        self._changed = asyncio.Event()

    async def acquire(self, hold: ActiveJob, *, in_subprocess: bool) -> bool:
        """Wait a moment for the turn of a job. False: it did not come. Who has had it says `end`."""
        loop = asyncio.get_running_loop()
        if not self._is_free(is_apart=in_subprocess):
            if loop.time() - self._began_s >= _GATE_TIMEOUT_S:
                return False
            try:
                async with asyncio.timeout(_GATE_TIMEOUT_S):
                    while not self._is_free(is_apart=in_subprocess):
                        await self._changed.wait()
            except TimeoutError:
                return False
        self._having[hold] = in_subprocess
        self._began_s = loop.time()
        return True

    def release(self, hold: ActiveJob) -> None:
        """End the turn of a job, if it has one."""
        if self._having.pop(hold, None) is not None:
            self._changed.set()
            self._changed = asyncio.Event()

    def _is_free(self, *, is_apart: bool) -> bool:
        return not self._having or (is_apart and all(self._having.values()))
