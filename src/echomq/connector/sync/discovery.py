"""Refresh the router during calls, instead of in a background thread.

The *router* knows which node owns which keys. A *refresh* asks the *sources*, which are sentinels or cluster nodes, for
the current primaries, so that calls follow a failover. For a single host name, a refresh looks the name up again. The
router decides what to ask and when, and this file does the I/O.

`SyncConnector` calls `refresh_if_due` before it sends a call, and while it waits for a silent node. One thread runs the
refresh, and the other threads normally go on with the last known primaries.
"""

import math
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import ConnectTimeoutError
from echomq._utils.locks import NonReentrantLock
from echomq.connector.address import Address
from echomq.connector.commands import command_call
from echomq.connector.sync.connection import StaleConnectionError, SyncConnection
from echomq.connector.topology.router import MAX_OVERDUE_S, MAX_REFRESH_WAIT_S, Router
from echomq.connector.topology.sources import MAX_SOURCE_IDLE_S, Query
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.call import Reply


class SyncDiscovery:
    """Refreshes a router on behalf of whichever thread finds a refresh due. Thread-safe.

    Args:
        router: The router to refresh.
        connect: Connects to a sentinel or cluster node before a deadline.
        on_refresh: Called after each refresh.
        timeout_s: The longest that a query may take.
    """

    def __init__(
        self,
        router: Router,
        connect: Callable[[Address, float], SyncConnection],
        on_refresh: Callable[[], None],
        timeout_s: float,
    ) -> None:
        self._router = router
        self._connect = connect
        self._on_refresh = on_refresh
        self._lock = NonReentrantLock()
        self._timeout_s = timeout_s
        self._sources: dict[Address, SyncConnection] = {}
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
        """Refresh a known topology if that is due.

        If another thread is already refreshing, only wait for it if the refresh is long overdue. The process has then
        been idle or frozen, and may have missed a failover.
        """
        router = self._router
        overdue_s = -router.seconds_until_refresh()
        if overdue_s < 0 or not (router.can_change and router.is_known) or self._lock.is_owned():
            return

        def refresh() -> None:
            if router.seconds_until_refresh() <= 0:
                self._refresh(SYSTEM_CLOCK.monotonic() + MAX_REFRESH_WAIT_S)

        self._lock.call(refresh, timeout_s=MAX_REFRESH_WAIT_S if overdue_s > MAX_OVERDUE_S else 0)

    def close(self) -> None:
        """Wait for the current refresh and disconnect."""
        with self._lock:
            self._is_closed = True
            self._disconnect_idle(math.inf)

    def reset_after_fork(self) -> None:
        """Close the inherited sockets and replace the lock, which may be held."""
        self._lock = NonReentrantLock()
        self._disconnect_idle(math.inf)

    def _refresh(self, deadline: float) -> None:
        if self._is_closed:
            raise ClosedError("The connector is closed")
        if not self._router.is_dynamic:
            self._router.refresh_name()
            return
        with closing(self._router.discover(self._timeout_s, deadline)) as discovery, suppress(StopIteration):
            query = next(discovery)
            while True:
                query = discovery.send(self._run_query(query, deadline))
        self._disconnect_idle(SYSTEM_CLOCK.monotonic() - MAX_SOURCE_IDLE_S)
        self._on_refresh()

    def _run_query(self, query: Query, deadline: float) -> Reply | EchoMQError:
        now = SYSTEM_CLOCK.monotonic()
        timeout_s = min(query.timeout_s, deadline - now)
        if timeout_s <= 0:
            return ConnectTimeoutError(f"Timed out connecting to {query.node}")
        try:
            connection = self._sources.get(query.node)
            if connection is None or query.reconnects or not connection.is_usable(math.inf, timeout_s):
                if connection is not None:
                    connection.close()
                connection = self._sources[query.node] = self._connect(query.node, now + timeout_s)
            return connection.exchange([command_call(query.command)], now + timeout_s, timeout_s, is_raw=True)[0]
        except StaleConnectionError as stale:
            return stale.error
        except EchoMQError as error:
            return error

    def _disconnect_idle(self, since: float) -> None:
        for node in [node for node, connection in self._sources.items() if connection.last_read_at < since]:
            self._sources.pop(node).close()
