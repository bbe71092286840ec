"""Messages of a server in memory, as the drivers' subscriptions hand them on."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Self

from echomq.drivers.aio_listening import AsyncPubSub
from echomq.drivers.aio_subscription import AioSubscription
from echomq.drivers.blocking_subscription import SyncPubSub
from echomq.drivers.message import PubSubMessage
from echomq.errors import ClosedError
from echomq.testing.memory import MemoryServer

__all__ = ["MemoryAioSubscription", "MemoryAsyncPubSub", "MemorySyncPubSub"]


class MemoryAioSubscription(AioSubscription):
    """Yields `PubSubMessage`s until it is closed. One task may read it."""

    def __init__(self, server: MemoryServer, channels: Iterable[bytes]) -> None:
        self.reconnects = 0
        self._server = server
        self._wanted = tuple(channels)
        self._messages: deque[PubSubMessage] = deque()
        self._news = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        server.subscribe(self._deliver, self._wanted)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def __anext__(self) -> PubSubMessage:
        """Return the next message."""
        while not self._messages:
            if self._is_closed:
                raise StopAsyncIteration
            self._news.clear()
            await self._news.wait()
        return self._messages.popleft()

    async def close(self) -> None:
        """Stop. May be repeated."""
        self._server.unsubscribe(self._deliver)
        self._is_closed = True
        self._news.set()

    def _deliver(self, message: PubSubMessage) -> None:
        if self._loop.is_closed():  # nobody can read it any more
            self._server.unsubscribe(self._deliver)
        else:
            self._loop.call_soon_threadsafe(self._keep, message)

    def _keep(self, message: PubSubMessage) -> None:
        self._messages.append(message)
        self._news.set()


class MemoryAsyncPubSub(AsyncPubSub):
    """Hands each message to `on_message`, in the event loop that it was made in."""

    def __init__(
        self, server: MemoryServer, on_message: Callable[[PubSubMessage], None], on_lost: Callable[[], None]
    ) -> None:
        self._server = server
        self._on_message = on_message
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._is_closed = False

    async def listen(self, channels: Iterable[bytes]) -> int:
        """Listen to these channels too. The answer is the number of the link, and always the same."""
        if self._is_closed:
            raise ClosedError("this listening was closed")
        self._server.subscribe(self._deliver, channels)
        return 1

    def leave(self, channels: Iterable[bytes]) -> None:
        """Listen to these channels no more."""
        self._server.unsubscribe(self._deliver, channels)

    async def close(self) -> None:
        """Stop. May be repeated."""
        self._is_closed = True
        self._server.unsubscribe(self._deliver)
        self._on_lost()

    def _deliver(self, message: PubSubMessage) -> None:
        if self._loop.is_closed():  # nobody can hear it any more
            self._server.unsubscribe(self._deliver)
        else:
            self._loop.call_soon_threadsafe(self._on_message, message)


class MemorySyncPubSub(SyncPubSub):
    """Yields `PubSubMessage`s until it is closed. One thread may read it."""

    def __init__(self, server: MemoryServer, channels: Iterable[bytes]) -> None:
        self.reconnects = 0
        self._server = server
        self._wanted = tuple(channels)
        self._messages: deque[PubSubMessage] = deque()
        self._some = threading.Condition()
        server.subscribe(self._deliver, self._wanted)

    def __enter__(self) -> Self:
        return self

    def get(self, *, timeout_ms: int | None, return_on_reconnect: bool = False) -> PubSubMessage | None:
        """Return the next message, or None when none came within the time. None waits for ever."""
        del return_on_reconnect  # there is no link that could be lost
        deadline = None if timeout_ms is None else time.monotonic() + timeout_ms / 1000
        with self._some:
            while not self._messages:
                left_s = None if deadline is None else deadline - time.monotonic()
                if left_s is not None and left_s <= 0:
                    return None
                self._some.wait(left_s)
            return self._messages.popleft()

    def add(self, *channels: bytes) -> None:
        """Listen to further channels."""
        self._server.subscribe(self._deliver, channels)

    def close(self) -> None:
        """Stop. May be repeated."""
        self._server.unsubscribe(self._deliver)

    def _deliver(self, message: PubSubMessage) -> None:
        with self._some:
            self._messages.append(message)
            self._some.notify()
