"""A server in memory: the model of `echomq.testing.model`, with a clock that moves when it is told, and its messages.

It interprets each call at once, in the thread that makes it. Nothing of it runs by itself.

Clients of a server in memory, in the place of the drivers'.

Messages of a server in memory, as the drivers' subscriptions hand them on.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Self, TypeVar

from echomq.connector.address import Address
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.commands import CommandArg, command_call, decode_or_error
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.connector.sync.pubsub import SyncPubSub
from echomq.errors import EchoMQError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply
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
"""What takes a message, in the thread of whoever publishes it. It must be quick and must not raise."""


class MemoryServer:
    """Interprets calls. Safe to use from several threads."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self._space = _PublishingKeyspace(self._publish, now_ms=clock.unix_ms())
        self._model = Model(self._space)
        self._lock = threading.RLock()
        self._listeners: dict[OnMessage, set[bytes]] = {}

    def reply(self, call: Call[A]) -> Reply:
        """Interpret a call and return the reply as a server sends it; an error reply is a value."""
        with self._lock:
            self._space.now_ms = self.clock.unix_ms()
            return self._model.reply(call)

    def command(self, words: Iterable[Arg]) -> Reply:
        """Answer one of the few plain commands that a program needs."""
        match [word if isinstance(word, bytes) else b"%d" % word for word in words]:
            case [name] if name.upper() == b"PING":
                return b"PONG"
            case [name] if name.upper() == b"TIME":
                seconds, ms = divmod(self.clock.unix_ms(), 1000)
                return [b"%d" % seconds, b"%d" % (ms * 1000)]
            case [name, channel, payload] if name.upper() == b"PUBLISH":
                with self._lock:
                    return self._publish(channel, payload)
            case [name, what, channel] if (name.upper(), what.upper()) == (b"PUBSUB", b"NUMSUB"):
                with self._lock:
                    return [channel, sum(channel in channels for channels in self._listeners.values())]
            case [name, *_]:
                return ErrorReply(f"ERR the server in memory has no command {name.decode('utf-8', 'replace')}")
            case _:
                return ErrorReply("ERR the command is empty")

    def subscribe(self, on_message: OnMessage, channels: Iterable[bytes]) -> None:
        """Have the messages of these channels handed on too."""
        with self._lock:
            self._listeners.setdefault(on_message, set()).update(channels)

    def unsubscribe(self, on_message: OnMessage, channels: Iterable[bytes] | None = None) -> None:
        """Have those of these channels, or of all, handed on no more. May be repeated."""
        with self._lock:
            if channels is None:
                self._listeners.pop(on_message, None)
            elif on_message in self._listeners:
                self._listeners[on_message].difference_update(channels)

    def _publish(self, channel: bytes, payload: bytes) -> int:
        message = PubSubMessage(channel=channel, payload=payload)
        listeners = [each for each, channels in tuple(self._listeners.items()) if channel in channels]
        for on_message in listeners:
            on_message(message)
        return len(listeners)


class _PublishingKeyspace(Keyspace):
    """A keyspace whose messages reach somebody."""

    def __init__(self, on_publish: Callable[[bytes, bytes], object], *, now_ms: int) -> None:
        super().__init__(now_ms=now_ms)
        self._on_publish = on_publish

    def publish(self, channel: bytes, message: bytes) -> None:
        """Send a message to a channel (PUBLISH)."""
        super().publish(channel, message)
        self._on_publish(channel, message)


class MemoryAsyncPubSub(AsyncPubSub):
    """Delivers the messages of a `MemoryServer` on the event loop that created this object."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(Address(), ConnectionOptions(), on_close=lambda _: server.unsubscribe(self._deliver))
        self._server = server
        self._loop = asyncio.get_running_loop()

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


class MemoryAsyncConnector(AsyncConnector):
    """Runs calls for asyncio, in any number of event loops. It is who has the client of each loop, too."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(ConnectionOptions())
        self._server = server

    async def run(self, call: Call[A], *, reply_timeout_ms: int | None = None) -> A:
        """Interpret one call and return its answer."""
        del reply_timeout_ms
        await asyncio.sleep(0)  # others get their turn, as they do while a call is on its way
        return call.decode(self._server.reply(call))

    async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Interpret calls in order, and return each one's answer or exception."""
        await asyncio.sleep(0)
        return [decode_or_error(call, self._server.reply(call)) for call in calls]

    async def command(self, *parts: CommandArg, reply_timeout_ms: int | None = None) -> Reply:
        """Answer one plain command."""
        del reply_timeout_ms
        await asyncio.sleep(0)
        call = command_call(parts)
        return call.decode(self._server.command(call.args))

    def pubsub(self) -> MemoryAsyncPubSub:
        """Return an in-memory pub/sub connection."""
        return MemoryAsyncPubSub(self._server)

    def long_poll(self, key: bytes) -> LongPollConnection:
        """Refuse. A worker that runs on it all the same asks in short intervals, and says so."""
        raise RequiresServerError(f"wake-ups of {key.decode('utf-8', 'replace')} to wait for")

    async def close(self) -> None:
        """Do nothing: there is no connection."""


class MemorySyncConnector(SyncConnector):
    """Runs calls for plain code, in any number of threads. It is who has the client, too."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(ConnectionOptions())
        self._server = server

    def run(self, call: Call[A], *, reply_timeout_ms: int | None = None) -> A:
        """Interpret one call and return its answer."""
        del reply_timeout_ms
        return call.decode(self._server.reply(call))

    def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Interpret calls in order, and return each one's answer or exception."""
        return [decode_or_error(call, self._server.reply(call)) for call in calls]

    def command(self, *parts: CommandArg, reply_timeout_ms: int | None = None) -> Reply:
        """Answer one plain command."""
        del reply_timeout_ms
        call = command_call(parts)
        return call.decode(self._server.command(call.args))

    def subscribe(self, *channels: bytes | str) -> MemorySyncPubSub:
        """Return the messages of channels."""
        return MemorySyncPubSub(self._server, _encoded(channels))

    def close(self) -> None:
        """Do nothing: there is no connection."""


def _encoded(channels: Sequence[bytes | str]) -> list[bytes]:
    return [channel if isinstance(channel, bytes) else channel.encode() for channel in channels]
