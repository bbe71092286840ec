"""Messages of channels for asyncio, over a connection of their own.

async with client.subscribe(keys.events) as messages:
    async for message in messages:
        ...
"""

import asyncio
from collections import deque
from collections.abc import Callable
from types import TracebackType
from typing import Self

from echomq.carriers.carrier import DispatcherFactory
from echomq.clock import RandomSource
from echomq.drivers._aio_link import AsyncConnection
from echomq.drivers._aio_node import ReconnectingConnection
from echomq.drivers.address import Address
from echomq.drivers.message import PubSubMessage, parse_push
from echomq.errors import ClosedError, EchoMQError, RequiresResp3Error, ServerError, ValidationError
from echomq.options import ConnectionOptions
from echomq.resp.reply import ErrorReply, Reply

__all__ = ["AioSubscription"]


class AioSubscription:
    """Yields `PubSubMessage`s until it is closed. One task may read it.

    Entering it (or taking the first message) connects and returns once the server has confirmed every channel, so
    nothing published after that is missed while the link holds. When the link is lost the channels are subscribed
    again by itself; what was published in between is lost, since the server keeps no history, and `gaps` counts how
    often that was so. Raises `RequiresResp3Error` on a server without RESP3, `ServerError` when a channel is refused, and
    what `AsyncConnector` raises when there is no link.

    When `messages_max` messages wait to be taken, reading pauses and the server buffers.
    """

    def __init__(
        self,
        address: Address,
        options: ConnectionOptions,
        channels: list[bytes],
        *,
        dispatcher_factory: DispatcherFactory,
        rng: RandomSource,
        on_close: "Callable[[AioSubscription], None]",
    ) -> None:
        if not channels:
            raise ValidationError("subscribe needs one channel or more")
        self.reconnects = 0
        self._channels = channels
        self._options = options
        self._on_close = on_close
        self._messages: deque[PubSubMessage] = deque()
        self._news = asyncio.Event()
        self._is_closed = False
        self._error: EchoMQError | None = None
        self._link: AsyncConnection | None = None
        self._node = ReconnectingConnection(
            address,
            options,
            dispatcher_factory=dispatcher_factory,
            rng=rng,
            on_error=lambda _address, _reply: False,
            on_push=self._push,
            on_disconnect=self._wake,
        )

    async def __aenter__(self) -> Self:
        try:
            await self._subscribed()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> PubSubMessage:
        """Return the next message; subscribe again first when the link was lost."""
        while not self._messages:
            if self._is_closed:
                raise StopAsyncIteration
            if self._link is None or self._node.connection is not self._link:
                await self._subscribed()
                continue
            self._news.clear()
            await self._news.wait()
        message = self._messages.popleft()
        if len(self._messages) < self._options.messages_max:
            self._read(on=True)
        return message

    async def close(self) -> None:
        """Stop. A task that waits for a message ends its loop. May be repeated."""
        self._is_closed = True
        self._on_close(self)
        self._news.set()
        await self._node.close()

    async def _subscribed(self) -> None:
        """Subscribe on the present link, or on the next one if this is lost meanwhile.

        The first time there is a limit to it; later on the reader waits as it would for a message.
        """
        if self._is_closed:
            raise ClosedError("this subscription was closed")
        deadline = None
        if self._link is None:
            deadline = asyncio.get_running_loop().time() + self._options.reply_timeout_ms / 1000
        while not await self._subscribed_on(await self._node.wait_connected(deadline)):
            pass

    async def _subscribed_on(self, link: AsyncConnection) -> bool:
        """Subscribe on a link and return whether it lived to confirm it."""
        greeted = link.protocol.server_info
        if greeted is not None and greeted.resp != 3:
            raise RequiresResp3Error(f"{self._node.address} speaks RESP2 only, and messages need RESP3")
        confirmed: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        link.subscribe(self._channels, confirmed.set_result)
        link.closed.add_done_callback(lambda _: confirmed.cancel())
        await asyncio.wait([confirmed])
        if confirmed.cancelled():
            return False
        reply = confirmed.result()
        if isinstance(reply, ErrorReply):
            raise ServerError(reply.text, operation=f"subscribe to {len(self._channels)} channels")
        if self._link is not None:
            self.reconnects += 1
        self._link = link
        return True

    def _push(self, push: list[Reply]) -> None:
        message = parse_push(push)
        if message is not None:
            self._messages.append(message)
            self._news.set()
            if len(self._messages) >= self._options.messages_max:
                self._read(on=False)

    def _wake(self) -> None:
        self._news.set()

    def _read(self, *, on: bool) -> None:
        link = self._link
        transport = None if link is None else link.transport
        if transport is None or transport.is_closing():
            return
        if on:
            transport.resume_reading()
        else:
            transport.pause_reading()
