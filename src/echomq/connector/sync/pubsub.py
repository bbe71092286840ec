"""Pub/sub for synchronous code.

`SyncConnector.subscribe` creates a `SyncPubSub`. There is no background thread, so all the work happens while the
caller waits in `get`: reading messages, checking the connection, and subscribing again after a disconnect or a
failover.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Self

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.errors import RequiresResp3Error
from echomq.connector.address import Address
from echomq.connector.network import Peer
from echomq.connector.options import ConnectionOptions, reconnect_backoff
from echomq.connector.resp import PubSubMessage, parse_push
from echomq.connector.sync.connection import SyncConnection
from echomq.errors import ClosedError, DisconnectedError, ProtocolError, ServerError, ValidationError
from echomq.protocol.call import ErrorReply
from echomq.protocol.sizes import MAX_BATCH_ARGS

_MAX_WAIT_S: Final = 3_600.0
_CHECK_INTERVAL_S: Final = 0.5


class SyncPubSub:
    """A subscription on a dedicated connection, read by one thread at a time.

    Entering it, or the first `get`, connects and waits for the server to confirm the channels. That can raise
    `ConnectionFailedError`, `RequiresResp3Error`, or `ServerError` for a rejected channel. After a later disconnect,
    `get` reconnects and subscribes again. It does the same if `is_current` returns False, which means that the
    connection no longer leads to the right primary.

    Attributes:
        reconnects: The number of reconnects so far. Messages may have been lost during each.
    """

    def __init__(
        self,
        connect: Callable[[], SyncConnection],
        is_current: Callable[[Address, Peer], bool],
        options: ConnectionOptions,
        channels: list[bytes],
        *,
        rng: RandomSource,
    ) -> None:
        if not channels:
            raise ValidationError("subscribe() requires at least one channel")
        self.reconnects = 0
        self._connect = connect
        self._is_current = is_current
        self._options = options
        self._channels = channels
        self._connection: SyncConnection | None = None
        self._messages: deque[PubSubMessage] = deque()
        self._backoff = reconnect_backoff(options, rng)
        self._retry_at = 0.0
        self._is_closed = False
        self._was_subscribed = False

    def __enter__(self) -> Self:
        self._subscribe()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[PubSubMessage]:
        """Yield messages indefinitely."""
        while True:
            message = self.get(timeout_ms=None)
            if message is not None:
                yield message

    @property
    def is_connected(self) -> bool:
        """Whether the connection was up when it was last used."""
        return self._connection is not None

    @property
    def has_messages(self) -> bool:
        """Whether `get` can return a message without reading from the connection."""
        return bool(self._messages)

    def get(self, *, timeout_ms: int | None, return_on_reconnect: bool = False) -> PubSubMessage | None:
        """Return the next message, or None on timeout.

        Args:
            timeout_ms: The maximum wait. None waits for up to an hour.
            return_on_reconnect: Also return None after a reconnect, so that the caller can check what it missed.
        """
        reconnects = self.reconnects
        seconds = _MAX_WAIT_S if timeout_ms is None else timeout_ms / 1000
        deadline = SYSTEM_CLOCK.monotonic() + seconds
        while not self._messages:
            remaining_s = deadline - SYSTEM_CLOCK.monotonic()
            if remaining_s <= 0:
                return None
            try:
                self._wait(remaining_s)
            except DisconnectedError, ProtocolError:
                if not self._was_subscribed:
                    raise
                self._handle_disconnect()
            if return_on_reconnect and self.reconnects != reconnects:
                return None
        return self._messages.popleft()

    def add(self, *channels: bytes) -> None:
        """Subscribe to more channels now, or on reconnect if disconnected. Raises if one is rejected."""
        new = [channel for channel in channels if channel not in self._channels]
        if self._connection is None or not new:
            self._channels += new
            return
        try:
            self._subscribe_on(self._connection, new)
        except DisconnectedError, ProtocolError:
            self._handle_disconnect()
        self._channels += new

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._is_closed = True
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _wait(self, remaining_s: float) -> None:
        """Reconnect if necessary. Otherwise wait for messages until the next health check is due."""
        if self._connection is None:
            delay_s = self._retry_at - SYSTEM_CLOCK.monotonic()
            if delay_s > 0:
                SYSTEM_CLOCK.sleep(min(delay_s, remaining_s))
                return
            self._subscribe()
            return
        connection, options = self._connection, self._options
        received = self._buffer(connection.read_pushes(min(remaining_s, options.ping_interval_s, _CHECK_INTERVAL_S)))
        connection.is_clean = True
        if not self._is_current(connection.address, connection.peer):
            raise DisconnectedError(f"{connection.address} is no longer the primary")
        if not received and not connection.is_usable(options.ping_interval_s, options.reply_timeout_s):
            raise DisconnectedError("Lost the pub/sub connection")

    def _subscribe(self) -> None:
        if self._is_closed:
            raise ClosedError("The pub/sub connection is closed")
        if self._connection is not None:
            return
        connection = self._connect()
        try:
            self._subscribe_on(connection, self._channels)
        except BaseException:
            connection.close()
            raise
        self.reconnects += self._was_subscribed
        self._was_subscribed = True
        self._backoff.reset()
        self._connection = connection

    def _subscribe_on(self, connection: SyncConnection, channels: list[bytes], size: int = MAX_BATCH_ARGS) -> None:
        if connection.resp != 3:
            raise RequiresResp3Error(f"Pub/sub requires RESP3, but the connection to {connection.address} uses RESP2")
        for start in range(0, len(channels), size):
            batch = channels[start : start + size]
            reply = connection.subscribe(batch, SYSTEM_CLOCK.monotonic() + self._options.reply_timeout_s)
            if isinstance(reply, ErrorReply):
                if reply.code != "CROSSSLOT" or len(batch) == 1:
                    raise ServerError(reply.text, operation="SUBSCRIBE")
                # Some managed servers assign every channel to a hash slot, and reject a SUBSCRIBE that spans slots.
                # Subscribe to one channel at a time there.
                self._subscribe_on(connection, batch, 1)

    def _buffer(self, pushes: list[object]) -> bool:
        for push in pushes:
            message = parse_push(push)
            if message is not None:
                self._messages.append(message)
        return bool(pushes)

    def _handle_disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        delay_ms = self._backoff.next_delay_ms()
        self._retry_at = SYSTEM_CLOCK.monotonic() + delay_ms / 1000
