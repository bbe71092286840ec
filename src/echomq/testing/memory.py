"""A server in memory: the model of `echomq.model`, with a clock that moves when it is told, and its messages.

It interprets each call at once, in the thread that makes it. Nothing of it runs by itself.
"""

import threading
from collections.abc import Callable, Iterable
from typing import TypeVar

from echomq.drivers.message import PubSubMessage
from echomq.model.keyspace import Keyspace
from echomq.model.queue import Model
from echomq.resp.reply import ErrorReply, Reply
from echomq.testing.clock import ManualClock
from echomq.transitions.call import Arg, Call

__all__ = ["MemoryServer", "OnMessage"]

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
