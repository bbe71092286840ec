"""Messages of channels for asyncio by a callback, over a connection of its own.

    listening = client.listening(on_message, on_lost)
    number = await listening.listen([keys.done("me")])

Unlike a subscription it takes and leaves channels as it goes, has no reader that must run, and keeps no message. So one
connection can serve many who listen for different things at different times.

Messages of channels for asyncio, over a connection of their own.

async with client.subscribe(keys.events) as messages:
    async for message in messages:
        ...

What one event loop hears: messages of channels, each for whoever listens to it, over one connection for all.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from types import TracebackType
from typing import Protocol, Self

from echomq._utils.clock import RandomSource
from echomq.connector.address import Address
from echomq.connector.aio.connection import AsyncConnection
from echomq.connector.aio.reconnect import ReconnectingConnection
from echomq.connector.dispatch import DispatcherFactory
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage, parse_push
from echomq.errors import ClosedError, DisconnectedError, EchoMQError, RequiresResp3Error, ServerError, ValidationError
from echomq.protocol.call import ErrorReply, Reply

__all__ = ["AioSubscription", "AsyncPubSub", "Ears", "NewListening", "OnMessage"]


class AsyncPubSub:
    """Hands each message to `on_message`, which must be quick and must not raise. It connects at the first `listen`.

    `on_lost` is called when the link is lost: what is published from then on is not heard until somebody calls `listen`
    again. Both are called by the event loop. `close` it, or close the client that it came from; `on_lost` is called
    then too.
    """

    def __init__(
        self,
        address: Address,
        options: ConnectionOptions,
        *,
        dispatcher_factory: DispatcherFactory,
        rng: RandomSource,
        on_message: Callable[[PubSubMessage], None],
        on_lost: Callable[[], None],
        on_close: "Callable[[AsyncPubSub], None]",
    ) -> None:
        self._patience_s = options.reply_timeout_ms / 1000
        self._on_message = on_message
        self._on_lost = on_lost
        self._on_close = on_close
        self._wanted: set[bytes] = set()
        self._heard: set[bytes] = set()
        self._link: AsyncConnection | None = None
        self._links = 0
        self._turn = asyncio.Lock()
        self._is_closed = False
        self._node = ReconnectingConnection(
            address,
            options,
            dispatcher_factory=dispatcher_factory,
            rng=rng,
            on_error=lambda _address, _reply: False,
            on_push=self._push,
            on_disconnect=on_lost,
        )

    @property
    def is_closed(self) -> bool:
        """Whether it was closed: then nothing is heard any more."""
        return self._is_closed

    async def listen(self, channels: Iterable[bytes]) -> int:
        """Listen to these channels too, and return once the server has confirmed them, on a link that holds.

        The answer is the number of that link: as long as it stays the same no message was lost. Raises `DisconnectedError`
        when there is no link within the reply time-out, `ServerError` when a channel is refused (it is left then),
        `RequiresResp3Error`, `ClosedError`, and the final refusals of connecting. Safe to repeat.
        """
        new = set(channels)
        self._wanted |= new
        async with self._turn:
            deadline = asyncio.get_running_loop().time() + self._patience_s
            while True:
                if self._is_closed:
                    raise ClosedError("this listening was closed")
                link = await self._node.wait_connected(deadline)
                if link is not self._link:
                    self._link, self._heard = link, set()
                    self._links += 1
                missing = sorted(self._wanted - self._heard)
                if not missing or await self._subscribe(link, missing):
                    return self._links

    def leave(self, channels: Iterable[bytes]) -> None:
        """Listen to these channels no more. Waits for nothing; a message that is on its way may still come."""
        some = [each for each in channels if each in self._wanted]
        self._wanted.difference_update(some)
        heard = [each for each in some if each in self._heard]
        self._heard.difference_update(heard)
        if heard and self._link is not None and self._node.connection is self._link:
            self._link.unsubscribe(heard)

    async def close(self) -> None:
        """Stop. May be repeated."""
        self._is_closed = True
        self._on_close(self)
        await self._node.close()
        self._on_lost()

    def detach(self) -> list[AsyncConnection]:
        """Let go of this process's copies of the sockets, after a fork, and return the links, to be kept unused."""
        self._is_closed = True
        return self._node.detach()

    async def _subscribe(self, link: AsyncConnection, channels: list[bytes]) -> bool:
        """Subscribe on a link and return whether it lived to confirm it."""
        greeted = link.protocol.server_info
        if greeted is not None and greeted.resp != 3:
            raise RequiresResp3Error(f"{self._node.address} speaks RESP2 only, and messages need RESP3")
        confirmed: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        link.subscribe(channels, confirmed.set_result)
        link.closed.add_done_callback(lambda _: confirmed.cancel())
        try:
            await asyncio.wait([confirmed])
        except asyncio.CancelledError:
            link.abort(
                DisconnectedError("subscribing was cancelled")
            )  # the next one could not tell whose confirmations come
            raise
        if confirmed.cancelled():
            return False
        reply = confirmed.result()
        if isinstance(reply, ErrorReply):
            self._wanted.difference_update(channels)
            raise ServerError(reply.text, operation=f"subscribe to {len(channels)} channels")
        self._heard.update(channels)
        return True

    def _push(self, push: list[Reply]) -> None:
        message = parse_push(push)
        if message is not None:
            self._on_message(message)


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


OnMessage = Callable[[bytes], None]
"""What takes the payload of a message. It must be quick and must not raise."""


class NewListening(Protocol):
    """What makes a connection for messages."""

    def __call__(
        self, on_message: Callable[[PubSubMessage], None], on_lost: Callable[[], None]
    ) -> Awaitable[AsyncPubSub]:
        """Return one, which connects at its first use."""
        ...


class Ears:
    """Hears for many in one event loop."""

    def __init__(self, new_listening: NewListening) -> None:
        self._new_listening = new_listening
        self._listening: AsyncPubSub | None = None
        self._makes = asyncio.Lock()
        self._by_channel: dict[bytes, list[OnMessage]] = {}
        self._on_lost: list[Callable[[], None]] = []

    def add(self, channel: bytes, on_message: OnMessage) -> None:
        """Have the messages of a channel handed on. `listen` starts it, and again after the link was lost."""
        self._by_channel.setdefault(channel, []).append(on_message)

    def drop(self, channel: bytes, on_message: OnMessage) -> None:
        """Hand none on any more. The channel is left with the last who listened."""
        left = self._by_channel[channel]
        left.remove(on_message)
        if not left:
            del self._by_channel[channel]
            if self._listening is not None:
                self._listening.leave([channel])

    def add_on_lost(self, on_lost: Callable[[], None]) -> None:
        """Have somebody called when the link is lost."""
        self._on_lost.append(on_lost)

    def drop_on_lost(self, on_lost: Callable[[], None]) -> None:
        """Call it no more."""
        self._on_lost.remove(on_lost)

    async def listen(self) -> int:
        """Return once all channels are heard, on a link that holds: a number that stays while no message can be lost.

        Raises what `AsyncPubSub.listen` raises, and `ClosedError` when the application was closed.
        """
        async with self._makes:
            if self._listening is None or self._listening.is_closed:
                self._listening = await self._new_listening(self._hear, self._lose)
        return await self._listening.listen(self._by_channel)

    def _hear(self, message: PubSubMessage) -> None:
        for on_message in tuple(self._by_channel.get(message.channel, ())):
            on_message(message.payload)

    def _lose(self) -> None:
        for on_lost in tuple(self._on_lost):
            on_lost()
