"""Connection establishment and automatic reconnection for asyncio."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

from echomq._utils.aio import run_in_thread
from echomq._utils.clock import RandomSource
from echomq.connector.address import Address, no_reply_hint, timeout_hint, tls_context, tls_error_hint
from echomq.connector.aio.connection import AsyncConnection
from echomq.connector.commands import handshake_settings
from echomq.connector.dispatch import DispatcherFactory
from echomq.connector.options import ConnectionOptions
from echomq.errors import (
    ClosedError,
    ConnectionFailedError,
    ConnectTimeoutError,
    DisconnectedError,
    EchoMQError,
    OverloadedError,
    ProtocolError,
)
from echomq.protocol.call import ErrorReply, Reply

__all__ = ["ReconnectingConnection"]

_log: Final = logging.getLogger("echomq.connector")

_CLOSE_TIMEOUT_S: Final = 1.0


def _is_fatal(error: EchoMQError) -> bool:
    """Return whether the server rejected the handshake, so that reconnecting cannot help."""
    return not isinstance(error, DisconnectedError | ConnectTimeoutError | ClosedError | ProtocolError)


class ReconnectingConnection:
    """Keeps one connection to an address, reconnecting with exponential backoff. `connection` is None in between."""

    def __init__(
        self,
        address: Address,
        options: ConnectionOptions,
        *,
        dispatcher_factory: DispatcherFactory,
        rng: RandomSource,
        on_error: Callable[[Address, ErrorReply], bool],
        on_push: Callable[[list[Reply]], None] | None = None,
        on_disconnect: Callable[[], None] | None = None,
    ) -> None:
        self.address = address
        self.connection: AsyncConnection | None = None
        self._options = options
        self._dispatcher_factory = dispatcher_factory
        self._on_error = partial(on_error, address)
        self._on_push = on_push
        self._on_disconnect = on_disconnect
        self.loop = asyncio.get_running_loop()
        self._tls: ssl.SSLContext | None = None if address.tls is None else tls_context(address.tls)
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._connecting: asyncio.Task[None] | None = None
        self._backoff = options.reconnect_backoff(rng)
        self._dispatch_mode: str | None = None
        self._fatal_error: EchoMQError | None = None
        self._last_error: EchoMQError | None = None
        self._open_connections: set[AsyncConnection] = set()

    async def connect(self) -> None:
        """Make a single connection attempt."""
        self.connection = await self._connect_once()

    async def wait_connected(self, deadline: float | None) -> AsyncConnection:
        """Wait for a usable connection. Raises `DisconnectedError` at `deadline`, or a fatal error immediately."""
        while (connection := self.connection) is None:
            if self._fatal_error is not None:
                raise self._fatal_error.with_traceback(None)
            if len(self._waiters) >= self._options.max_in_flight:
                raise OverloadedError(
                    f"{len(self._waiters)} calls are already waiting for a connection to {self.address}"
                )
            self._start_reconnecting()
            await self._wait(deadline)
        return connection

    async def close(self) -> None:
        """Close after in-flight calls finish. Callers still waiting for a connection get `ClosedError`."""
        self._fatal_error = ClosedError(f"The connection to {self.address} is closed")
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        self._wake()
        if self.connection is not None:
            self.connection.close()
        for connection in list(self._open_connections):
            await self._wait_closed(connection)

    def detach(self) -> list[AsyncConnection]:
        """Release inherited sockets in a forked child. The caller must keep the returned objects referenced."""
        connections = list(self._open_connections)
        for connection in connections:
            connection.detach()
        return connections

    async def _wait(self, deadline: float | None) -> None:
        waiter: asyncio.Future[None] = self.loop.create_future()
        self._waiters[waiter] = None
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except TimeoutError:
            detail = f" to {self.address}" if self._last_error is None else f": {self._last_error}"
            raise DisconnectedError(f"Timed out connecting{detail}") from self._last_error
        finally:
            self._waiters.pop(waiter, None)

    def _wake(self) -> None:
        for waiter in list(self._waiters):
            if not waiter.done():
                waiter.set_result(None)

    def _start_reconnecting(self, *, delayed: bool = False) -> None:
        if self._connecting is None and self._fatal_error is None:
            self._connecting = self.loop.create_task(self._reconnect(delayed=delayed))

    async def _reconnect(self, *, delayed: bool) -> None:
        try:
            while self.connection is None and self._fatal_error is None:
                if delayed:
                    await asyncio.sleep(self._backoff.next_delay_ms() / 1000)
                await self._try_once()
                delayed = True
        finally:
            self._connecting = None
        self._wake()

    async def _try_once(self) -> None:
        try:
            self.connection = await self._connect_once()
        except (ConnectionFailedError, ProtocolError) as error:
            self._last_error = error
            if _is_fatal(error):
                self._fatal_error = error

    async def _connect_once(self) -> AsyncConnection:
        connection = AsyncConnection(
            self.loop,
            handshake_settings(self.address, self._options),
            self._dispatcher_factory(),
            name=str(self.address),
            on_disconnect=self._handle_disconnect,
            on_error=self._on_error,
            on_push=self._on_push,
        )
        timeout_s = self._options.connect_timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await self._open(connection)
                self._open_connections.add(connection)
                connection.closed.add_done_callback(lambda _: self._open_connections.discard(connection))
                await asyncio.shield(connection.ready)
        except TimeoutError:
            hint = "" if connection.transport is not None else timeout_hint(self.address)
            timeout_error = ConnectTimeoutError(f"Timed out connecting to {self.address} after {timeout_s:g}s{hint}")
            connection.abort(timeout_error)
            raise timeout_error from None
        except (OSError, UnicodeError) as error:
            connection.abort(DisconnectedError(str(error)))
            raise DisconnectedError(f"{self.address} cannot be reached ({error}){tls_error_hint(error)}") from error
        except DisconnectedError as error:
            connection.abort(error)
            hint = "" if connection.protocol.has_replied else no_reply_hint(self.address)
            if not hint:
                raise
            raise DisconnectedError(f"{error}{hint}") from error
        except BaseException:
            connection.abort(ClosedError("The connection attempt was cancelled"))
            raise
        if not connection.protocol.is_ready:
            # _handle_disconnect() ignored this disconnect, because self.connection was not set yet.
            raise DisconnectedError(
                f"Lost connection to {self.address} after the handshake ({connection.protocol.error})"
            )
        self._log_connected(connection)
        return connection

    def _log_connected(self, connection: AsyncConnection) -> None:
        """Log the dispatch mode, at INFO level if the module was loaded or unloaded since the last connection."""
        info = connection.protocol.server_info
        assert info is not None
        mode = "Lua scripts" if info.module_version is None else f"the native module (version {info.module_version})"
        level = logging.DEBUG if self._dispatch_mode in (None, mode) else logging.INFO
        _log.log(level, "Connected to %s using %s", self.address, mode)
        self._dispatch_mode = mode

    async def _open(self, connection: AsyncConnection) -> None:
        address, loop = self.address, self.loop
        if address.unix_path is not None:
            await loop.create_unix_connection(lambda: connection, address.unix_path)
        else:
            name = None if self._tls is None else address.host
            sock = await _open_tcp_socket(address)
            await loop.create_connection(lambda: connection, sock=sock, ssl=self._tls, server_hostname=name)

    def _handle_disconnect(self, connection: AsyncConnection) -> None:
        if self.connection is not connection:
            return
        self.connection = None
        self._last_error = connection.protocol.error
        if connection.has_replied:
            self._backoff.reset()
        self._start_reconnecting(delayed=True)
        if self._on_disconnect is not None:
            self._on_disconnect()

    async def _wait_closed(self, connection: AsyncConnection) -> None:
        """Wait for the connection to drain. If it outlasts the reply timeout, abort it and wait for the socket."""
        for timeout_s in (self._options.reply_timeout_s + _CLOSE_TIMEOUT_S, _CLOSE_TIMEOUT_S):
            await asyncio.wait([connection.closed], timeout=timeout_s)
            if connection.closed.done():
                return
            connection.abort(ClosedError(f"The connection to {self.address} is closed"))


async def _open_tcp_socket(address: Address) -> socket.socket:
    """Try each of the host's addresses in turn, and raise the error of the last one.

    asyncio would resolve the hostname in the default executor, which the application may have saturated.
    """
    resolve = partial(socket.getaddrinfo, address.host, address.port, type=socket.SOCK_STREAM)
    try:
        candidates = resolve(flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        candidates = await run_in_thread(resolve)
    for family, socket_type, protocol, _, sockaddr in candidates[:-1]:
        try:
            return await _connect_socket(socket.socket(family, socket_type, protocol), sockaddr)
        except OSError:
            continue
    family, socket_type, protocol, _, sockaddr = candidates[-1]
    return await _connect_socket(socket.socket(family, socket_type, protocol), sockaddr)


async def _connect_socket(sock: socket.socket, sockaddr: tuple[object, ...]) -> socket.socket:
    try:
        sock.setblocking(False)  # noqa: FBT003 - positional-only
        await asyncio.get_running_loop().sock_connect(sock, sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock
