"""How many more jobs fit into a worker, and when that is worth an ask."""

import asyncio
from collections.abc import Callable
from typing import Final

from echomq.batches import MAX_BATCH_SIZE

__all__ = ["Capacity"]

# So few slots are asked for together: half of them would be too small a batch.
_FEW: Final = 64


class Capacity:
    """The free slots. An ask is worth it when a quarter of them is free, when nothing runs, or after `batch_window_ms`.

    One ask is for `portion` jobs at most: half of many slots, so that the other half is asked for while these jobs run.
    """

    def __init__(self, free: Callable[[], int], *, slots: int, batch_window_ms: int) -> None:
        self.free = free
        self.batch = max(1, slots // 4)
        self.portion = min(MAX_BATCH_SIZE, slots if slots < _FEW else slots // 2)
        self._gather_ms = batch_window_ms
        self._news = asyncio.Event()
        self._plenty = asyncio.Event()
        self._is_awaited = False

    def freed(self, *, is_last: bool) -> None:
        """Say that a slot has become free. `is_last`: nothing else runs."""
        if not self._is_awaited:
            return
        self._news.set()
        if is_last or self.free() >= self.batch:
            self._plenty.set()

    def look(self) -> None:
        """Have whoever waits for a slot look at what else there is."""
        self._news.set()

    def hurry(self) -> None:
        """End both waits."""
        self._news.set()
        self._plenty.set()

    def begin(self) -> None:
        """Say that a wait for room begins: what became free before may be gone."""
        self._plenty.clear()
        self._is_awaited = True

    async def until_news(self) -> None:
        """Wait until a slot becomes free, or `look`."""
        self._news.clear()
        await self._news.wait()

    async def until_plenty(self) -> None:
        """Let free slots gather, and end the wait for room."""
        try:
            if self._gather_ms and not self._plenty.is_set():
                async with asyncio.timeout(self._gather_ms / 1000):
                    await self._plenty.wait()
        except TimeoutError:
            pass
        finally:
            self._is_awaited = False
