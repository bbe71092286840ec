"""Periodically ask the sentinels or cluster nodes for the current primaries, so that calls follow a failover."""

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import closing, suppress

from echomq._utils.errors import ConnectTimeoutError
from echomq._utils.event_loop import allow_abandoning, wait_event
from echomq.connector.address import Address
from echomq.connector.aio.connection import AsyncConnection, PendingCall
from echomq.connector.aio.reconnect import ReconnectingConnection
from echomq.connector.commands import command_call
from echomq.connector.topology.router import Query, Router
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.call import Reply


class AsyncDiscovery:
    """Refreshes a router from a background task. A standalone server needs none, so none is started.

    The queries have their own connection, because their short timeout would drop one that is shared with calls.

    Args:
        router: The router to refresh.
        new_connection: Returns an unopened connection to a sentinel or cluster node.
        on_refresh: Called after each refresh.
    """

    def __init__(
        self,
        router: Router,
        new_connection: Callable[[Address], ReconnectingConnection],
        on_refresh: Callable[[], None],
    ) -> None:
        self._router = router
        self._new_connection = new_connection
        self._on_refresh = on_refresh
        self._source: ReconnectingConnection | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_stale = asyncio.Event()
        self._refreshed = asyncio.Event()
        self._error: EchoMQError | None = None
        self._is_closed = False
        router.on_stale = self._wake

    def start(self) -> None:
        """Start the task if it is needed and not running."""
        if self._router.is_dynamic and not self._is_closed and (self._task is None or self._task.done()):
            loop = asyncio.get_running_loop()
            self._task = loop.create_task(self._run(), name="echomq discovery", context=contextvars.Context())
            allow_abandoning(self._task)

    async def wait_until_known(self, deadline: float | None) -> None:
        """Wait until keys can be routed. Raise the error of the next attempt, or time out at `deadline`."""
        while not self._router.is_known:
            if self._is_closed:
                raise ClosedError("The connector is closed")
            self._router.mark_stale()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._refreshed.wait()
            except TimeoutError:
                reason = self._error or f"no {self._router.endpoint} address responded"
                raise DisconnectedError(f"Timed out connecting: {reason}") from self._error
            if self._error is not None:
                raise self._error.with_traceback(None)

    async def close(self) -> None:
        """Stop the task and disconnect."""
        self._is_closed = True
        self._refreshed.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._disconnect()

    def detach(self) -> list[AsyncConnection]:
        """Release inherited sockets after a fork. See `ReconnectingConnection.detach`."""
        self._is_closed = True
        return [] if self._source is None else self._source.detach()

    def _wake(self) -> None:
        self._is_stale.set()
        self.start()

    async def _run(self) -> None:
        while not self._is_closed:
            if (delay_s := self._router.seconds_until_refresh()) > 0:
                self._is_stale.clear()
                await wait_event(self._is_stale, delay_s)
                continue
            try:
                await self._refresh()
                self._error = None
            except EchoMQError as error:
                self._error = error
            self._on_refresh()
            refreshed, self._refreshed = self._refreshed, asyncio.Event()
            refreshed.set()
            if self._error is not None and not self._error.is_unreachable:
                return  # Repeating a configuration error is pointless. The next call starts a new task.

    async def _refresh(self) -> None:
        with closing(self._router.discover()) as discovery, suppress(StopIteration):
            query = next(discovery)
            while True:
                query = discovery.send(await self._run_query(query))

    async def _run_query(self, query: Query) -> Reply | EchoMQError:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + query.timeout_s
        try:
            source = self._source
            if source is None or source.address != query.node or source.connection is None:
                await self._disconnect()
                source = self._source = self._new_connection(query.node)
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

    async def _disconnect(self) -> None:
        if self._source is not None:
            self._source.retire(grace_s=0)
            await self._source.close()
            self._source = None
