"""Callback-based pub/sub for asyncio.

`AsyncConnector.pubsub` creates an `AsyncPubSub`, for example so that a caller can wait for a job's result. One
connection serves any number of channels and handlers. The connection reopens by itself after a disconnect or a
failover, but the owner has to subscribe again, and to check for what it has missed.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Self

from echomq._utils.errors import RequiresResp3Error
from echomq.connector.address import Address
from echomq.connector.aio.connection import AsyncConnection
from echomq.connector.aio.reconnect import ConnectionFactory
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage, parse_push
from echomq.errors import ClosedError, DisconnectedError, ServerError
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.sizes import MAX_BATCH_ARGS

MessageHandler = Callable[[bytes], None]
"""Receives a message payload on the event loop. Must not block or raise."""


class AsyncPubSub:
    """Delivers messages to per-channel handlers over one dedicated connection.

    Add handlers, then await `subscribe`. After a disconnect, nothing is received until `subscribe` is called again, and
    messages published in between are lost.
    """

    def __init__(
        self,
        new_connection: ConnectionFactory,
        options: ConnectionOptions,
        *,
        on_close: "Callable[[AsyncPubSub], None]" = lambda _: None,
    ) -> None:
        self.is_closed = False
        self._reply_timeout = options.reply_timeout_s
        self._on_close = on_close
        self._handlers: dict[bytes, list[MessageHandler]] = {}
        self._disconnect_handlers: list[Callable[[], None]] = []
        self._subscribed: set[bytes] = set()
        self._connection: AsyncConnection | None = None
        self._generation = 0
        self._lock = asyncio.Lock()
        self._node = new_connection(on_push=self._handle_push, on_disconnect=self._notify_disconnect)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    def add_handler(self, channel: bytes, handler: MessageHandler) -> None:
        """Register a handler. A new channel becomes active with the next `subscribe`."""
        self._handlers.setdefault(channel, []).append(handler)

    def remove_handler(self, channel: bytes, handler: MessageHandler) -> None:
        """Remove a handler, and unsubscribe from the channel if it was the last one."""
        handlers = self._handlers[channel]
        handlers.remove(handler)
        if not handlers:
            del self._handlers[channel]
            self._unsubscribe(channel)

    def add_disconnect_handler(self, handler: Callable[[], None]) -> None:
        """Register a callback that runs when the connection is lost or closed."""
        self._disconnect_handlers.append(handler)

    def remove_disconnect_handler(self, handler: Callable[[], None]) -> None:
        """Remove a callback registered with `add_disconnect_handler`."""
        self._disconnect_handlers.remove(handler)

    async def subscribe(self) -> int:
        """Subscribe to every channel that has a handler, and wait for the server to confirm.

        Connects if necessary. Sends nothing if all channels are already subscribed.

        Returns:
            A number that starts at 1 and grows with each new connection. If it differs from the result of the previous
            call, messages may have been missed.

        Raises:
            ConnectionFailedError: No connection could be established within the reply timeout.
            RequiresResp3Error: The connection uses RESP2.
            ServerError: The server rejected a channel.
            ClosedError: This object is closed.
        """
        async with self._lock:
            deadline = asyncio.get_running_loop().time() + self._reply_timeout
            while True:
                self._check_open()
                connection = await self._node.wait_connected(deadline)
                if connection is not self._connection:
                    self._connection, self._subscribed = connection, set()
                    self._generation += 1
                missing = sorted(self._handlers.keys() - self._subscribed)
                if await self._subscribe_in_batches(connection, missing, MAX_BATCH_ARGS):
                    return self._generation

    async def close(self) -> None:
        """Close the connection and run the disconnect handlers. Idempotent."""
        self.is_closed = True
        self._on_close(self)
        await self._node.close()
        self._notify_disconnect()

    @property
    def is_connected(self) -> bool:
        """Whether the connection that the last `subscribe` used is still up."""
        return self._connection is not None and self._node.connection is self._connection

    @property
    def address(self) -> Address:
        """The node in use."""
        return self._node.address

    def relocate(self, address: Address) -> None:
        """See `ReconnectingConnection.relocate`. A move counts as a disconnect."""
        self._node.relocate(address)

    def detach(self) -> list[AsyncConnection]:
        """Release inherited sockets after a fork. See `ReconnectingConnection.detach`."""
        self.is_closed = True
        return self._node.detach()

    async def _subscribe_in_batches(self, connection: AsyncConnection, channels: list[bytes], size: int) -> bool:
        """Return False if the connection is lost before the server has confirmed every batch."""
        for start in range(0, len(channels), size):
            if start and connection.protocol.is_dead:
                return False
            if not await self._send_subscribe(connection, channels[start : start + size]):
                return False
        return True

    async def _send_subscribe(self, connection: AsyncConnection, channels: list[bytes]) -> bool:
        """Return False if the connection is lost before the server confirms."""
        info = connection.protocol.server_info
        if info is not None and info.resp != 3:
            raise RequiresResp3Error(f"Pub/sub requires RESP3, but the connection to {self._node.address} uses RESP2")
        confirmed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        connection.subscribe(channels, confirmed.set_result)
        try:
            await asyncio.wait([confirmed, connection.closed], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            # Drop the connection, or the confirmations of this SUBSCRIBE would be taken for those of the next one.
            connection.abort(DisconnectedError("SUBSCRIBE was cancelled"))
            raise
        if not confirmed.done():
            return False
        reply = confirmed.result()
        if isinstance(reply, ErrorReply):
            # Some managed servers assign every channel to a hash slot, and reject a SUBSCRIBE that spans slots.
            # Subscribe to one channel at a time there.
            if reply.code == "CROSSSLOT" and len(channels) > 1:
                return not connection.protocol.is_dead and await self._subscribe_in_batches(connection, channels, 1)
            raise ServerError(reply.text, operation="SUBSCRIBE")
        self._subscribed.update(channels)
        return True

    def _unsubscribe(self, channel: bytes) -> None:
        if channel in self._subscribed:
            self._subscribed.remove(channel)
            if self._connection is not None and self._node.connection is self._connection:
                self._connection.unsubscribe([channel])

    def _handle_push(self, push: list[Reply]) -> None:
        message = parse_push(push)
        if message is not None:
            self._dispatch(message)

    def _dispatch(self, message: PubSubMessage) -> None:
        for handler in tuple(self._handlers.get(message.channel, ())):
            handler(message.payload)

    def _notify_disconnect(self) -> None:
        for handler in tuple(self._disconnect_handlers):
            handler()

    def _check_open(self) -> None:
        if self.is_closed:
            raise ClosedError("The pub/sub connection is closed")
