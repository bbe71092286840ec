"""The in-memory server behind `memory_app`, which runs echomq's real Lua scripts on keys that are held in Python.

A *transition* is one atomic operation on a queue, implemented as a script. Each call runs its script immediately, in
the caller's thread, at the time of the test's clock.

A test can make this server differ from a real one in two ways. Results can be kept after their expiry, so that the test
can move the clock far ahead and still check them. Rate limits and quotas can be turned off, as eager mode does, by
dropping the keys that record their use.
"""

import re
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import Final

from echomq.connector.resp import PubSubMessage
from echomq.protocol.call import Arg, Call, ErrorReply, Reply, encode_args
from echomq.protocol.scripts import load_script
from echomq.testing.clock import FollowingClock, ManualClock
from echomq.testing.server.commands import execute
from echomq.testing.server.lua import LOCK, get_interpreter
from echomq.testing.server.store import SortedSet, Store

OnMessage = Callable[[PubSubMessage], None]
"""A subscriber callback. It runs in the publisher's thread and must not block or raise."""

# The keys that are kept while `expires_results` is off. A receipt records that a job without a result has completed.
_RESULT_KEY: Final = re.compile(rb":(job:[^:]+:(result|output:end)|receipts:[^:]+|history(:\d+)?)$")
# The keys that are dropped while `enforces_rates` is off: token buckets and quotas. `gate:` keys are for task limits.
_RATE_KEY: Final = re.compile(rb"emq:\{[^}]+\}:(bucket|gate:bucket|gate:quota)(:|$)")
_FINISHED_STATES: Final = (b"completed:", b"failed:", b"cancelled:")


class MemoryServer:
    """Executes transitions and delivers pub/sub messages. Thread-safe. A forked child gets an independent copy.

    Attributes:
        expires_results: Whether results, receipts, output, the history and finished workflows expire.
        enforces_rates: Whether the rate limits and quotas of queues, lanes and tasks remember what has been used.

    Raises:
        ImportError: The `testing` extra is not installed.
    """

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self._interpreter = get_interpreter()
        self._store = Store(clock.unix_ms(), self._publish)
        self.expires_results = True
        self._store.is_kept = lambda key: not self.expires_results and _RESULT_KEY.search(key) is not None
        self.enforces_rates = True
        self._store.is_dropped = lambda key: not self.enforces_rates and _RATE_KEY.match(key) is not None
        self._kept_workflows: dict[bytes, set[bytes]] = {}
        self._listeners: dict[OnMessage, set[bytes]] = {}

    def reply(self, call: Call[object]) -> Reply:
        """Execute a transition and return its undecoded reply. Error replies are returned, not raised."""
        script = load_script(call.transition, standalone=True)
        with LOCK:
            if call.transition.name == "schedule" and isinstance(self.clock, FollowingClock):
                arguments, _ = call.transition.name_args(encode_args(call.args))
                if arguments["mode"] == b"at":
                    self.clock.catch_up(int(arguments["value"]))
            self._store.now_ms = self.clock.unix_ms()
            # Scripts delete expired output and workflows, so keeping the keys past their TTL is not enough.
            if call.transition.name == "sweep_output" and not self.expires_results:
                return 0
            if call.transition.name == "sweep_workflows":
                self._prepare_sweep(call.keys[0])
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

    def _prepare_sweep(self, base: bytes) -> None:
        """Keep the `sweep_workflows` script from deleting finished workflows while `expires_results` is off.

        The script reads the sorted set `workflows:due`. Finished workflows are taken out of that set, and are put back
        once expiry is turned on. `base` is the prefix of the queue's keys.
        """
        kept = self._kept_workflows.setdefault(base, set())
        due = self._store.get(base + b"workflows:due", SortedSet, create=self.expires_results and bool(kept))
        if self.expires_results:
            for workflow_id in sorted(kept - due.scores.keys()):  # One that was retried has a new due time.
                due.add(workflow_id, self._store.now_ms)
            kept.clear()
            return
        listed = self._store.get(base + b"workflows", SortedSet).scores
        for _, workflow_id in list(takewhile(lambda item: item[0] <= self._store.now_ms, due.order)):
            if any(state + workflow_id in listed for state in _FINISHED_STATES):
                due.remove(workflow_id)
                kept.add(workflow_id)

    def _subscribers(self, channel: bytes) -> list[OnMessage]:
        return [on_message for on_message, channels in self._listeners.items() if channel in channels]

    def _publish(self, channel: bytes, payload: bytes) -> int:
        subscribers = self._subscribers(channel)
        for on_message in subscribers:
            on_message(PubSubMessage(channel=channel, payload=payload))
        return len(subscribers)
