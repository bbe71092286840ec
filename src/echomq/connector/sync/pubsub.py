"""Messages of channels for plain threads, over a connection of their own.

with client.subscribe(keys.events) as messages:
    message = messages.get(timeout_ms=1_000)
"""

import time
from collections import deque
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Final, Self

from echomq._utils.clock import RandomSource
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage, parse_push
from echomq.connector.sync.connection import SyncConnection
from echomq.errors import (
    ClosedError,
    ConnectTimeoutError,
    DisconnectedError,
    ProtocolError,
    RequiresResp3Error,
    ServerError,
    ValidationError,
)
from echomq.protocol.call import ErrorReply

__all__ = ["SyncPubSub"]

_MAX_WAIT_S: Final = 3_600.0


class SyncPubSub:
    """Yields `PubSubMessage`s until it is closed. One thread may read it.

    Entering it (or the first `get`) connects and returns once the server has confirmed every channel. When the link is
    lost the channels are subscribed again by itself; what was published in between is lost, since the server keeps no
    history, and `gaps` counts how often that was so. Raises `RequiresResp3Error` on a server without RESP3, `ServerError`
    when a channel is refused, and what `SyncConnector` raises when there is no link at the first time.
    """

    def __init__(
        self,
        connect: Callable[[], SyncConnection],
        options: ConnectionOptions,
        channels: list[bytes],
        *,
        rng: RandomSource,
    ) -> None:
        if not channels:
            raise ValidationError("subscribe needs one channel or more")
        self.reconnects = 0
        self._connect = connect
        self._options = options
        self._channels = channels
        self._connection: SyncConnection | None = None
        self._messages: deque[PubSubMessage] = deque()
        self._backoff = options.reconnect_backoff(rng)
        self._retry_at = 0.0
        self._is_closed = False
        self._was_subscribed = False

    def __enter__(self) -> Self:
        self._subscribe()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __iter__(self) -> Iterator[PubSubMessage]:
        """Yield messages for ever."""
        while True:
            message = self.get(timeout_ms=None)
            if message is not None:
                yield message

    def get(self, *, timeout_ms: int | None, return_on_reconnect: bool = False) -> PubSubMessage | None:
        """Return the next message, or None when none came within the time. None waits for ever.

        With `return_on_reconnect` it is None also as soon as the link was made again, for whoever looks after what was missed.
        """
        gaps = self.reconnects
        seconds = _MAX_WAIT_S if timeout_ms is None else timeout_ms / 1000
        deadline = time.monotonic() + seconds
        while not self._messages:
            left = deadline - time.monotonic()
            if left <= 0:
                return None
            try:
                self._wait(left)
            except (DisconnectedError, ConnectTimeoutError, ProtocolError):
                if not self._was_subscribed:
                    raise
                self._handle_disconnect()
            if return_on_reconnect and self.reconnects != gaps:
                return None
        return self._messages.popleft()

    def add(self, *channels: bytes) -> None:
        """Listen to further channels, and return once the server has confirmed them.

        Where the link is lost they are subscribed with the others as soon as there is one. Raises what entering raises;
        a channel that is refused is left again.
        """
        new = [channel for channel in channels if channel not in self._channels]
        if self._connection is None or not new:
            self._channels += new
            return
        try:
            self._subscribe_on(self._connection, new)
        except (DisconnectedError, ProtocolError):
            self._handle_disconnect()
        self._channels += new

    def close(self) -> None:
        """Close the connection. May be repeated."""
        self._is_closed = True
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _wait(self, left_s: float) -> None:
        """Make a lost link again, or wait once for messages, but no longer than until the link is due to be tested."""
        if self._connection is None:
            pause = self._retry_at - time.monotonic()
            if pause > 0:
                time.sleep(min(pause, left_s))
                return
            self._subscribe()
            return
        link = self._connection
        has_come = self._buffer(link.read_pushes(min(left_s, self._options.ping_interval_s)))
        link.is_clean = True
        if not has_come and not link.is_usable():
            raise DisconnectedError("the link of this subscription was lost")

    def _subscribe(self) -> None:
        if self._is_closed:
            raise ClosedError("this subscription was closed")
        if self._connection is not None:
            return
        link = self._connect()
        try:
            self._subscribe_on(link, self._channels)
        except BaseException:
            link.close()
            raise
        self.reconnects += self._was_subscribed
        self._was_subscribed = True
        self._backoff.reset()
        self._connection = link

    def _subscribe_on(self, link: SyncConnection, channels: list[bytes]) -> None:
        if link.resp != 3:
            raise RequiresResp3Error(f"{link.address} speaks RESP2 only, and messages need RESP3")
        reply = link.subscribe(channels, time.monotonic() + self._options.reply_timeout_s)
        if isinstance(reply, ErrorReply):
            raise ServerError(reply.text, operation=f"subscribe to {len(channels)} channels")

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
        wait_ms = self._backoff.next_delay_ms()
        self._retry_at = time.monotonic() + wait_ms / 1000
