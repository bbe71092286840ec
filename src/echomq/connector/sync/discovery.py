"""Ask the sentinels or cluster nodes for the current primaries, during calls instead of in a background thread."""

import threading
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import ConnectTimeoutError
from echomq._utils.locks import NonReentrantLock
from echomq.connector.address import Address
from echomq.connector.commands import command_call
from echomq.connector.sync.connection import StaleConnectionError, SyncConnection
from echomq.connector.topology.router import Query, Router
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.call import Reply

_MAX_REFRESH_S: Final = 1.5
"""The longest that a routine refresh may delay the call that triggers it."""


class SyncDiscovery:
    """Refreshes a router on behalf of whichever thread finds a refresh due. Thread-safe.

    Args:
        router: The router to refresh.
        connect: Connects to a sentinel or cluster node before a deadline.
        on_refresh: Called after each refresh.
    """

    def __init__(
        self, router: Router, connect: Callable[[Address, float], SyncConnection], on_refresh: Callable[[], None]
    ) -> None:
        self._router = router
        self._connect = connect
        self._on_refresh = on_refresh
        self._lock = NonReentrantLock()
        self._connection: SyncConnection | None = None
        self._is_closed = False

    def ensure_known(self, deadline: float) -> None:
        """Make one attempt to discover the topology if it is not known yet, and raise its error."""
        if self._router.is_known:
            return

        def discover() -> None:
            if not self._router.is_known:
                self._refresh(deadline)

        remaining_s = max(deadline - SYSTEM_CLOCK.monotonic(), 0)
        if not self._lock.call(discover, timeout_s=min(remaining_s, threading.TIMEOUT_MAX)):
            raise DisconnectedError(f"Timed out connecting to {self._router.endpoint}")

    def refresh_if_due(self) -> None:
        """Refresh a known topology, unless it is recent or another thread is refreshing it."""
        router = self._router
        if router.seconds_until_refresh() <= 0 and router.is_dynamic and router.is_known and not self._lock.is_owned():
            self._lock.call(lambda: self._refresh(SYSTEM_CLOCK.monotonic() + _MAX_REFRESH_S), timeout_s=0)

    def close(self) -> None:
        """Wait for the current refresh and disconnect."""
        with self._lock:
            self._is_closed = True
            self._disconnect()

    def reset_after_fork(self) -> None:
        """Close the inherited socket and replace the lock, which may be held."""
        self._lock = NonReentrantLock()
        self._disconnect()

    def _refresh(self, deadline: float) -> None:
        if self._is_closed:
            raise ClosedError("The connector is closed")
        with closing(self._router.discover(deadline)) as discovery, suppress(StopIteration):
            query = next(discovery)
            while True:
                query = discovery.send(self._run_query(query, deadline))
        self._on_refresh()

    def _run_query(self, query: Query, deadline: float) -> Reply | EchoMQError:
        now = SYSTEM_CLOCK.monotonic()
        timeout_s = min(query.timeout_s, deadline - now)
        if timeout_s <= 0:
            return ConnectTimeoutError(f"Timed out connecting to {query.node}")
        try:
            connection = self._connection
            if connection is None or connection.address != query.node or not connection.is_usable(ping=False):
                self._disconnect()
                connection = self._connection = self._connect(query.node, now + timeout_s)
            return connection.exchange([command_call(query.command)], now + timeout_s, timeout_s, is_raw=True)[0]
        except StaleConnectionError as stale:
            return stale.error
        except EchoMQError as error:
            return error

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
