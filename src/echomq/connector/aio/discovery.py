"""Refresh the router in the background, so that calls follow a failover.

The *router* knows which node owns which keys, and all connectors (clients) of an application share it. A *refresh* asks
the *sources*, which are sentinels or cluster nodes, for the current primaries. For a single host name, a refresh looks
the name up again. The router decides what to ask and when, and this file does the I/O.

Each `AsyncConnector` has an `AsyncDiscovery` with its own task. To keep the tasks from repeating each other's queries,
the task that ran the last refresh also runs the next. Another task takes over if that refresh is late, or if its own
connector wakes it, as after an error.
"""

import asyncio
import contextvars
import math
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from echomq._utils.errors import ConnectTimeoutError
from echomq._utils.event_loop import allow_abandoning, run_in_thread, wait_event
from echomq.connector.address import Address
from echomq.connector.aio.connection import AsyncConnection, PendingCall
from echomq.connector.aio.reconnect import ReconnectingConnection
from echomq.connector.commands import command_call
from echomq.connector.topology.router import MAX_OVERDUE_S, MAX_REFRESH_WAIT_S, Router
from echomq.connector.topology.sources import MAX_SOURCE_IDLE_S, Query
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.call import Reply

_TAKEOVER_DELAY_S: Final = 0.2
"""How long a refresh must be overdue before a task takes over from the task that ran the last one."""

_MAX_SLEEP_S: Final = 1.5
"""The longest that an idle connector takes to apply a change that another connector has found."""


class AsyncDiscovery:
    """Refreshes a router from a background task. A fixed address needs none, so none is started.

    Queries use connections of their own. They have a short timeout, and a timeout closes the connection, which would
    also fail any calls on it.

    Args:
        router: The router to refresh.
        new_connection: Returns an unopened connection to a sentinel or cluster node.
        on_refresh: Called whenever this or another connector may have refreshed the router.
        timeout_s: The longest that a query may take.

    Attributes:
        current_until: The event loop time until which calls may trust the router. After it, calls must await
            `catch_up`. The task keeps moving this time forward, so it is only reached if the task has not been running,
            as in a new or frozen loop.
    """

    def __init__(
        self,
        router: Router,
        new_connection: Callable[[Address], ReconnectingConnection],
        on_refresh: Callable[[], None],
        timeout_s: float,
    ) -> None:
        self.current_until = -math.inf if router.can_change else math.inf
        self._router = router
        self._new_connection = new_connection
        self._on_refresh = on_refresh
        self._timeout_s = timeout_s
        self._sources: dict[Address, tuple[ReconnectingConnection, float]] = {}  # With the time of the last query.
        self._task: asyncio.Task[None] | None = None
        self._is_stale = asyncio.Event()
        self._refreshed = asyncio.Event()
        self._error: EchoMQError | None = None
        self._is_closed = False

    def start(self) -> None:
        """Start the task if it is needed and not running."""
        if self._router.can_change and not self._is_closed and (self._task is None or self._task.done()):
            loop = asyncio.get_running_loop()
            self._task = loop.create_task(self._run(), name="echomq discovery", context=contextvars.Context())
            allow_abandoning(self._task)

    def wake(self) -> None:
        """Have the task check whether a refresh is due."""
        self._is_stale.set()
        self.start()

    async def catch_up(self) -> None:
        """If the task has missed a refresh, wait briefly for that refresh.

        A failover may have happened meanwhile, and the replaced primary may still accept calls without any error.
        """
        loop, router = asyncio.get_running_loop(), self._router
        if loop.time() > self.current_until and router.is_known and router.seconds_until_refresh() <= 0:
            self.wake()
            await wait_event(self._refreshed, MAX_REFRESH_WAIT_S)
            self.current_until = max(self.current_until, loop.time() + self._timeout_s)

    async def wait_until_known(self, deadline: float | None) -> None:
        """Wait until keys can be routed. Raise the error of the next attempt, or time out at `deadline`."""
        while not self._router.is_known:
            if self._is_closed:
                raise ClosedError("The connector is closed")
            self._router.mark_stale()
            self.wake()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._refreshed.wait()
            except TimeoutError:
                reason = self._error or f"no {self._router.endpoint} address responded"
                raise DisconnectedError(f"Timed out connecting: {reason}") from self._error
            if self._error is not None and not self._router.is_known:
                raise self._error.with_traceback(None)

    async def close(self) -> None:
        """Stop the task and disconnect."""
        self._is_closed = True
        self._refreshed.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._disconnect_idle(math.inf)

    def detach(self) -> list[AsyncConnection]:
        """Release inherited sockets after a fork. See `ReconnectingConnection.detach`."""
        self._is_closed = True
        return [connection for source, _ in self._sources.values() for connection in source.detach()]

    async def _run(self) -> None:
        loop, router = asyncio.get_running_loop(), self._router
        while not self._is_closed:
            if self._is_stale.is_set() or router.refresher_id is None:
                router.refresher_id = id(self)
            self._is_stale.clear()
            is_due = self._seconds_until_turn() <= 0
            if is_due:
                self._error = await self._refresh()
            if is_due or router.is_known:
                self._on_refresh()
                # Wake the current waiters. Later waiters get a new event, so that they wait for the next round.
                refreshed, self._refreshed = self._refreshed, asyncio.Event()
                refreshed.set()
            if is_due and self._error is not None and not self._error.is_unreachable:
                return  # Repeating a configuration error is pointless. The next call starts a new task.
            delay_s = min(max(self._seconds_until_turn(), 0), _MAX_SLEEP_S)
            self.current_until = loop.time() + delay_s + MAX_OVERDUE_S
            await self._disconnect_idle(loop.time() - MAX_SOURCE_IDLE_S)
            await wait_event(self._is_stale, delay_s)

    def _seconds_until_turn(self) -> float:
        delay_s = 0 if self._router.refresher_id == id(self) else _TAKEOVER_DELAY_S
        return self._router.seconds_until_refresh() + delay_s

    async def _refresh(self) -> EchoMQError | None:
        self._router.refresher_id = id(self)
        if asyncio.get_running_loop().time() <= self.current_until:
            self.current_until = math.inf  # Calls do not wait for a refresh that started on time.
        if not self._router.is_dynamic:
            await run_in_thread(self._router.refresh_name)
            return None
        try:
            with closing(self._router.discover(self._timeout_s)) as discovery, suppress(StopIteration):
                query = next(discovery)
                while True:
                    query = discovery.send(await self._run_query(query))
        except EchoMQError as error:
            return error
        return None

    async def _run_query(self, query: Query) -> Reply | EchoMQError:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + query.timeout_s
        source, _ = self._sources.get(query.node, (None, 0))
        if source is None or source.connection is None or query.reconnects:
            await self._disconnect(query.node)
            source = self._new_connection(query.node)
        self._sources[query.node] = source, loop.time()
        try:
            if source.connection is None:
                async with asyncio.timeout_at(deadline):
                    await source.connect()
            if source.connection is None:
                return DisconnectedError(f"Lost connection to {query.node}")
            pending = PendingCall(command_call(query.command), loop.create_future(), deadline, is_raw=True)
            source.connection.submit(pending)
            return await pending.future
        except TimeoutError:
            return ConnectTimeoutError(f"Timed out connecting to {query.node} after {query.timeout_s:g}s")
        except EchoMQError as error:
            return error

    async def _disconnect_idle(self, since: float) -> None:
        for node in [node for node, (_, used_at) in self._sources.items() if used_at < since]:
            await self._disconnect(node)

    async def _disconnect(self, node: Address) -> None:
        if node in self._sources:
            source, _ = self._sources[node]
            source.retire(grace_s=0)
            await source.close()
            self._sources.pop(node, None)
