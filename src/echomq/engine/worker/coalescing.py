"""Lets the jobs that need the same kind of request at the same time share one call to the server."""

import asyncio
import contextvars
from abc import ABC, abstractmethod
from collections.abc import Sequence


class CoalescedRequest[Item, T](ABC):
    """Sends one request for all items that are added in the same event loop iteration."""

    def __init__(self) -> None:
        self._batch: dict[asyncio.Future[T], Item] = {}
        self._requests: set[asyncio.Task[None]] = set()

    def add(self, item: Item) -> asyncio.Future[T]:
        """Include an item in the next request, and return its part of the reply."""
        loop = asyncio.get_running_loop()
        if not self._batch:
            request = loop.create_task(self._send_batch(), context=contextvars.Context())
            self._requests.add(request)
            request.add_done_callback(self._requests.discard)
        future = loop.create_future()
        self._batch[future] = item
        return future

    def close(self) -> None:
        """Cancel the requests that are still in flight."""
        for request in self._requests:
            request.cancel()

    @abstractmethod
    async def _send(self, items: Sequence[Item], /) -> list[T]: ...

    async def _send_batch(self) -> None:
        await asyncio.sleep(0)
        batch, self._batch = self._batch, {}
        try:
            for future, reply in zip(batch, await self._send(list(batch.values())), strict=True):
                if not future.done():
                    future.set_result(reply)
        except Exception as error:
            for future in batch:
                if not future.done():
                    future.set_exception(error)
