"""The in-memory server. Each call runs its script immediately, in the caller's thread."""

from collections.abc import Callable, Iterable

from echomq.connector.resp import PubSubMessage
from echomq.protocol.call import Arg, Call, ErrorReply, Reply, encode_args
from echomq.protocol.scripts import load_script
from echomq.testing.clock import ManualClock
from echomq.testing.server.commands import execute
from echomq.testing.server.lua import LOCK, get_interpreter
from echomq.testing.server.store import Store

__all__ = ["MemoryServer", "OnMessage"]

OnMessage = Callable[[PubSubMessage], None]
"""A subscriber callback. It runs in the publisher's thread and must not block or raise."""


class MemoryServer:
    """Executes transitions and delivers pub/sub messages. Thread-safe. A forked child gets an independent copy.

    Raises:
        ImportError: The `testing` extra is not installed.
    """

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self._interpreter = get_interpreter()
        self._store = Store(clock.unix_ms(), self._publish)
        self._listeners: dict[OnMessage, set[bytes]] = {}

    def reply(self, call: Call[object]) -> Reply:
        """Execute a transition and return its undecoded reply. Error replies are returned, not raised."""
        script = load_script(call.transition, standalone=True)
        with LOCK:
            self._store.now_ms = self.clock.unix_ms()
            return self._interpreter.run(self._store, script, call.keys, call.args)

    def command(self, args: Iterable[Arg]) -> Reply:
        """Execute a raw command. One that is not implemented gets an error reply, as from an older server."""
        words = encode_args(args)
        with LOCK:
            self._store.now_ms = self.clock.unix_ms()
            match words:
                case [name, subcommand, channel] if (name.upper(), subcommand.upper()) == (b"PUBSUB", b"NUMSUB"):
                    return [channel, len(self._subscribers(channel))]
            try:
                return execute(self._store, *words)
            except NotImplementedError as error:
                return ErrorReply(f"ERR {error}")

    def subscribe(self, on_message: OnMessage, channels: Iterable[bytes]) -> None:
        """Subscribe a callback to additional channels."""
        with LOCK:
            self._listeners.setdefault(on_message, set()).update(channels)

    def unsubscribe(self, on_message: OnMessage, channels: Iterable[bytes] | None = None) -> None:
        """Unsubscribe a callback from the given channels, or from all. Idempotent."""
        with LOCK:
            if channels is None:
                self._listeners.pop(on_message, None)
            elif on_message in self._listeners:
                self._listeners[on_message].difference_update(channels)

    def _subscribers(self, channel: bytes) -> list[OnMessage]:
        return [on_message for on_message, channels in self._listeners.items() if channel in channels]

    def _publish(self, channel: bytes, payload: bytes) -> int:
        subscribers = self._subscribers(channel)
        for on_message in subscribers:
            on_message(PubSubMessage(channel=channel, payload=payload))
        return len(subscribers)
