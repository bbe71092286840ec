"""An in-memory server, and connectors that talk to it.

The server wraps the reference implementation in `echomq.testing.model`. Each call executes immediately in the caller's
thread; nothing runs in the background.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Self, TypeVar

from echomq._utils.clock import SYSTEM_RANDOM
from echomq.connector.address import Address
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.aio.reconnect import ReconnectingConnection
from echomq.connector.commands import CommandArg, command_call, decode_or_error
from echomq.connector.dispatch import LuaDispatcher
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.connector.sync.pubsub import SyncPubSub
from echomq.errors import EchoMQError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply, encode_args
from echomq.testing.clock import ManualClock
from echomq.testing.errors import RequiresServerError
from echomq.testing.model.engine import Model
from echomq.testing.model.store.keyspace import Keyspace

__all__ = [
    "MemoryAsyncConnector",
    "MemoryAsyncPubSub",
    "MemoryServer",
    "MemorySyncConnector",
    "MemorySyncPubSub",
    "OnMessage",
]


A = TypeVar("A")
OnMessage = Callable[[PubSubMessage], None]
"""A subscriber callback. It runs in the publisher's thread and must not block or raise."""

_ADDRESS: Final = Address(host="memory")


class MemoryServer:
    """Executes transitions and delivers pub/sub messages. Thread-safe."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self._keyspace = _PublishingKeyspace(self._publish, now_ms=clock.unix_ms())
        self._model = Model(self._keyspace)
        self._lock = threading.RLock()
        self._listeners: dict[OnMessage, set[bytes]] = {}

    def reply(self, call: Call[A]) -> Reply:
        """Execute a transition and return its undecoded reply. Error replies are returned, not raised."""
        with self._lock:
            self._keyspace.now_ms = self.clock.unix_ms()
            return self._model.reply(call)

    def command(self, args: Iterable[Arg]) -> Reply:
        """Execute one of the few raw commands that the client uses."""
        match encode_args(args):
            case [name] if name.upper() == b"PING":
                return b"PONG"
            case [name] if name.upper() == b"TIME":
                seconds, ms = divmod(self.clock.unix_ms(), 1000)
                return [b"%d" % seconds, b"%d" % (ms * 1000)]
            case [name, channel, payload] if name.upper() == b"PUBLISH":
                with self._lock:
                    return self._publish(channel, payload)
            case [name, subcommand, channel] if (name.upper(), subcommand.upper()) == (b"PUBSUB", b"NUMSUB"):
                with self._lock:
                    return [channel, sum(channel in channels for channels in self._listeners.values())]
            case [b"HGET", key, field]:
                with self._lock:
                    return self._keyspace.hash(key).get(field)
            case [name, *_]:
                return ErrorReply(f"ERR the in-memory server does not support {name.decode('utf-8', 'replace')}")
            case _:
                return ErrorReply("ERR empty command")

    def subscribe(self, on_message: OnMessage, channels: Iterable[bytes]) -> None:
        """Subscribe a callback to additional channels."""
        with self._lock:
            self._listeners.setdefault(on_message, set()).update(channels)

    def unsubscribe(self, on_message: OnMessage, channels: Iterable[bytes] | None = None) -> None:
        """Unsubscribe a callback from the given channels, or from all. Idempotent."""
        with self._lock:
            if channels is None:
                self._listeners.pop(on_message, None)
            elif on_message in self._listeners:
                self._listeners[on_message].difference_update(channels)

    def _publish(self, channel: bytes, payload: bytes) -> int:
        message = PubSubMessage(channel=channel, payload=payload)
        listeners = [callback for callback, channels in tuple(self._listeners.items()) if channel in channels]
        for on_message in listeners:
            on_message(message)
        return len(listeners)


class _PublishingKeyspace(Keyspace):
    """A keyspace that forwards published messages to a callback."""

    def __init__(self, on_publish: Callable[[bytes, bytes], object], *, now_ms: int) -> None:
        super().__init__(now_ms=now_ms)
        self._on_publish = on_publish

    def publish(self, channel: bytes, message: bytes) -> None:
        super().publish(channel, message)
        self._on_publish(channel, message)


class MemoryAsyncPubSub(AsyncPubSub):
    """Delivers the messages of a `MemoryServer` on the event loop that created this object."""

    def __init__(self, server: MemoryServer) -> None:
        options = ConnectionOptions()
        unused = partial(ReconnectingConnection, _ADDRESS, options, dispatcher_factory=LuaDispatcher, rng=SYSTEM_RANDOM)
        super().__init__(unused, options, on_close=lambda _: server.unsubscribe(self._deliver))
        self._server = server
        self._loop = asyncio.get_running_loop()

    @property
    def is_connected(self) -> bool:
        """True until this object is closed."""
        return not self.is_closed

    async def subscribe(self) -> int:
        """Subscribe to every channel that has a handler. The generation never changes."""
        self._check_open()
        self._server.subscribe(self._deliver, self._handlers)
        return 1

    def _unsubscribe(self, channel: bytes) -> None:
        self._server.unsubscribe(self._deliver, [channel])

    def _deliver(self, message: PubSubMessage) -> None:
        if self._loop.is_closed():
            self._server.unsubscribe(self._deliver)
        else:
            self._loop.call_soon_threadsafe(self._dispatch, message)


class MemorySyncPubSub(SyncPubSub):
    """Buffers the messages of a `MemoryServer` for one reader thread."""

    def __init__(self, server: MemoryServer, channels: Iterable[bytes]) -> None:
        self.reconnects = 0
        self._server = server
        self._messages: deque[PubSubMessage] = deque()
        self._not_empty = threading.Condition()
        server.subscribe(self._deliver, channels)

    def __enter__(self) -> Self:
        return self

    @property
    def is_connected(self) -> bool:
        """Always true."""
        return True

    def get(self, *, timeout_ms: int | None, return_on_reconnect: bool = False) -> PubSubMessage | None:
        """Return the next message, or None on timeout. A timeout of None waits indefinitely."""
        del return_on_reconnect
        with self._not_empty:
            self._not_empty.wait_for(lambda: self._messages, None if timeout_ms is None else timeout_ms / 1000)
            return self._messages.popleft() if self._messages else None

    def add(self, *channels: bytes) -> None:
        """Subscribe to additional channels."""
        self._server.subscribe(self._deliver, channels)

    def close(self) -> None:
        """Unsubscribe from all channels. Idempotent."""
        self._server.unsubscribe(self._deliver)

    def _deliver(self, message: PubSubMessage) -> None:
        with self._not_empty:
            self._messages.append(message)
            self._not_empty.notify()


class MemoryAsyncConnector(AsyncConnector):
    """An async connector for a `MemoryServer`. Unlike a real one, it works on any event loop."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(ConnectionOptions())
        self._server = server

    async def run(self, call: Call[A], *, reply_timeout_ms: int | None = None) -> A:
        """Execute a call and return its verdict."""
        del reply_timeout_ms
        await asyncio.sleep(0)  # Yield to the event loop, as a network round trip would.
        return call.decode(self._server.reply(call))

    async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Execute calls in order and return a verdict or an error for each."""
        await asyncio.sleep(0)
        return [decode_or_error(call, self._server.reply(call)) for call in calls]

    async def command(
        self,
        *parts: CommandArg,
        key: bytes | None = None,
        node: Address | None = None,
        reply_timeout_ms: int | None = None,
    ) -> Reply:
        """Execute a raw command."""
        del key, node, reply_timeout_ms
        await asyncio.sleep(0)
        call = command_call(parts)
        return call.decode(self._server.command(call.args))

    async def primaries(self) -> list[Address]:
        """Return the placeholder address of the one server."""
        return [_ADDRESS]

    async def node_for(self, key: bytes) -> Address:
        """Return the placeholder address of the one server."""
        del key
        return _ADDRESS

    def pubsub(self, key: bytes | None = None) -> MemoryAsyncPubSub:
        """Return an in-memory pub/sub connection."""
        del key
        return MemoryAsyncPubSub(self._server)

    def long_poll(self, key: bytes) -> LongPollConnection:
        """Raise `RequiresServerError`, which makes a worker fall back to polling."""
        raise RequiresServerError(f"long polling on {key.decode('utf-8', 'replace')}")

    async def close(self) -> None:
        """Do nothing: there is no connection."""


class MemorySyncConnector(SyncConnector):
    """A sync connector for a `MemoryServer`. Thread-safe."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(ConnectionOptions())
        self._server = server

    def run(self, call: Call[A], *, reply_timeout_ms: int | None = None) -> A:
        """Execute a call and return its verdict."""
        del reply_timeout_ms
        return call.decode(self._server.reply(call))

    def run_all(self, calls: Sequence[Call[A]], *, reply_timeout_ms: int | None = None) -> list[A | EchoMQError]:
        """Execute calls in order and return a verdict or an error for each."""
        del reply_timeout_ms
        return [decode_or_error(call, self._server.reply(call)) for call in calls]

    def command(
        self,
        *parts: CommandArg,
        key: bytes | None = None,
        node: Address | None = None,
        reply_timeout_ms: int | None = None,
    ) -> Reply:
        """Execute a raw command."""
        del key, node, reply_timeout_ms
        call = command_call(parts)
        return call.decode(self._server.command(call.args))

    def primaries(self) -> list[Address]:
        """Return the placeholder address of the one server."""
        return [_ADDRESS]

    def node_for(self, key: bytes) -> Address:
        """Return the placeholder address of the one server."""
        del key
        return _ADDRESS

    def subscribe(self, *channels: bytes | str) -> MemorySyncPubSub:
        """Return an in-memory subscription to the channels."""
        return MemorySyncPubSub(self._server, _encode_channels(channels))

    def close(self) -> None:
        """Do nothing: there is no connection."""


def _encode_channels(channels: Sequence[bytes | str]) -> list[bytes]:
    return [channel if isinstance(channel, bytes) else channel.encode() for channel in channels]
