"""Keeps the queues that a process writes to in the *registry*: the server's list of queues, which tools read.

An enqueue creates its queue implicitly, so the client has to add the queue to the registry. Doing that once is not
enough, because a write cannot tell that the queue was deleted or that the server lost its data. A write therefore
registers its queue again if the last registration is at least a second old.

With one primary, the registration is pipelined with that write. In a cluster the registry is on another cluster node,
which may be down, so a short-lived thread sends the registration on a connection of its own. The thread is not a
daemon, so the registration is still sent if a script enqueues one job and exits.
"""

import logging
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from msgspec import Struct, field

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import NoPermissionError
from echomq.connector.sync.connector import SyncConnector
from echomq.engine.session.connections import SyncConnectionManager
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import register_queues
from echomq.protocol.sizes import MAX_BATCH_SIZE

_INTERVAL_S: Final = 1.0
_DENIED_INTERVAL_S: Final = 60.0
_TIMEOUT_S: Final = 2.0
_MAX_TRACKED: Final = 10_000

_log: Final = logging.getLogger("echomq.connector")


class QueueCheck(NamedTuple):
    """An extra call to send ahead of each write that registers its queue, and a callback for the call's result.

    Sharding uses this to store a queue's shard count again, in case the server has lost it.
    """

    call: Call[Any]
    receive: Callable[[object], None]


class _Background(Struct):
    """The background registrations of one process.

    `is_busy` is held while a thread sends them. Nobody blocks on that lock, so a signal handler can enqueue too.
    """

    pending: dict[bytes, QueueKeys] = field(default_factory=dict)
    is_busy: threading.Lock = field(default_factory=threading.Lock)
    thread: threading.Thread | None = None
    connector: SyncConnector | None = None


class QueueRegistrar:
    """Decides when the queues of a session have to be registered. Safe across threads, event loops and forks.

    Attributes:
        is_single_node: Whether the registry is known to be on the same server as the queues.
    """

    def __init__(self, connections: SyncConnectionManager) -> None:
        self.is_single_node = False
        self._connections = connections
        self._due_at: dict[bytes, float] = {}  # By a queue's key prefix, up to the `}` that ends its hash tag.
        self._by_pid: dict[int, _Background] = {}

    def is_due(self, call: Call[Any], now: float) -> bool:
        """Return whether the call's queue has to be registered, given the monotonic time."""
        return self._due_at.get(call.keys[0].partition(b"}")[0], 0.0) <= now

    def take_due(self, calls: Sequence[Call[Any]]) -> list[QueueKeys]:
        """Return the queues that the caller has to register along with these calls, and count them as registered."""
        now = SYSTEM_CLOCK.monotonic()
        due: list[QueueKeys] = []
        if len(self._due_at) > _MAX_TRACKED:
            self.reset()
        for call in calls:
            if self.is_due(call, now) and len(due) < MAX_BATCH_SIZE:
                due.append(QueueKeys.from_key(call.keys[0]))
                self._postpone(due[-1], now + _INTERVAL_S)
        return due

    def record_result(self, queues: Sequence[QueueKeys], result: object) -> None:
        """If a registration has failed, make it due again: at once, or in a minute if an ACL has denied it."""
        if not isinstance(result, Exception):
            return
        _log.debug("Failed to register queue %s: %s", queues[0].queue, result)
        due_at = SYSTEM_CLOCK.monotonic() + _DENIED_INTERVAL_S if isinstance(result, NoPermissionError) else 0.0
        for keys in queues:
            self._postpone(keys, due_at)

    def reset(self) -> None:
        """Register every queue with its next write."""
        self._due_at.clear()

    def register_in_background(self, queues: Sequence[QueueKeys]) -> None:
        """Register queues without waiting for the server."""
        state = self._by_pid.get(os.getpid()) or self._by_pid.setdefault(os.getpid(), _Background())
        state.pending.update((keys.base, keys) for keys in queues)
        if not state.is_busy.acquire(blocking=False):
            return
        thread = threading.Thread(target=self._drain, args=(state,), name="echomq-registrar", daemon=False)
        try:
            thread.start()
        except RuntimeError:  # The interpreter is exiting, or the process has no threads left.
            self._drain(state)
        else:
            state.thread = thread

    @property
    def is_busy(self) -> bool:
        """Whether a registration is under way in the background."""
        state = self._by_pid.get(os.getpid())
        return state is not None and state.is_busy.locked()

    def wait(self) -> None:
        """Block for a limited time until the registrations in the background have been sent."""
        if (state := self._by_pid.get(os.getpid())) is not None and state.thread is not None:
            state.thread.join(_TIMEOUT_S)

    def close(self) -> None:
        """Finish the registrations in the background and disconnect. May block."""
        self.wait()
        if (state := self._by_pid.get(os.getpid())) is not None and state.connector is not None:
            state.connector.close()

    def _postpone(self, keys: QueueKeys, due_at: float) -> None:
        self._due_at[keys.base.partition(b"}")[0]] = due_at

    def _drain(self, state: _Background) -> None:
        """Send the pending registrations. The caller has acquired `is_busy`, and this method releases it."""
        while True:
            try:
                batch = [state.pending.popitem()[1] for _ in range(min(len(state.pending), MAX_BATCH_SIZE))]
                is_sent = self._send(state, batch)
            finally:
                state.is_busy.release()
            # Stop at a failure. Otherwise a daemon thread that keeps enqueuing would keep the process from exiting.
            if not (is_sent and state.pending and state.is_busy.acquire(blocking=False)):
                return

    def _send(self, state: _Background, queues: Sequence[QueueKeys]) -> bool:
        if not queues:
            return True
        try:
            if state.connector is None:
                options = self._connections.resolve_options()
                options = replace(options, connect_timeout=_TIMEOUT_S, reply_timeout=_TIMEOUT_S)
                state.connector = self._connections.create_connector(options)
            state.connector.run(register_queues(queues))
        except NoPermissionError as error:
            self.record_result(queues, error)
        except Exception as error:  # The first write after the interval tries again.
            _log.debug("Failed to register queue %s: %s", queues[0].queue, error)
        else:
            return True
        return False
