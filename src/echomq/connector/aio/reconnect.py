"""One node of the asyncio driver: keeps a link to an address, and makes a new one when it is lost.

A TCP socket for an event loop, connected to the first address of its host that answers.

An event loop of asyncio would look the host's name up in the program's own pool of threads: see `aside`.
"""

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

__all__ = ["ReconnectingConnection", "is_fatal", "open_tcp_socket"]

_log: Final = logging.getLogger("echomq.connector")


async def open_tcp_socket(address: Address) -> socket.socket:
    """Return a connected socket, which the caller closes. Raises the OSError of the last address, and UnicodeError."""
    look_up = partial(socket.getaddrinfo, address.host, address.port, type=socket.SOCK_STREAM)
    try:
        found = look_up(flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await run_in_thread(look_up)
    for family, kind, protocol, _, place in found[:-1]:
        try:
            return await _connect_socket(socket.socket(family, kind, protocol), place)
        except OSError:
            continue
    family, kind, protocol, _, place = found[-1]
    return await _connect_socket(socket.socket(family, kind, protocol), place)


async def _connect_socket(plain: socket.socket, place: tuple[object, ...]) -> socket.socket:
    try:
        plain.setblocking(False)  # noqa: FBT003 - no other way
        await asyncio.get_running_loop().sock_connect(plain, place)
    except BaseException:
        plain.close()
        raise
    return plain


_CLOSE_TIMEOUT_S: Final = 1.0


def is_fatal(error: EchoMQError) -> bool:
    """Say whether connecting again cannot help: the greeting was refused (protocol 3.3)."""
    return not isinstance(error, DisconnectedError | ConnectTimeoutError | ClosedError | ProtocolError)


class ReconnectingConnection:
    """Keeps one link. Calls that find none wait here until one is there, their time is up, or a refusal is final."""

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
        self._fatal_error: EchoMQError | None = None
        self._last_error: EchoMQError | None = None
        self._open_connections: set[AsyncConnection] = set()

    async def connect(self) -> None:
        """Make a link by one attempt. Raises its failure."""
        self.connection = await self._connect_once()

    async def wait_connected(self, deadline: float | None) -> AsyncConnection:
        """Return a link that takes calls. Raises `DisconnectedError` at the deadline (None: never), or the final refusal."""
        while (link := self.connection) is None:
            if self._fatal_error is not None:
                raise self._fatal_error.with_traceback(None)
            if len(self._waiters) >= self._options.max_in_flight:
                raise OverloadedError(f"{len(self._waiters)} calls wait for a connection to {self.address} already")
            self._start_reconnecting()
            await self._wait(deadline)
        return link

    async def close(self) -> None:
        """Let the calls in flight end, then close. Calls that wait for a link get `ClosedError`."""
        self._fatal_error = ClosedError(f"the client of {self.address} was closed")
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        self._wake()
        if self.connection is not None:
            self.connection.close()
        for link in list(self._open_connections):
            await self._wait_closed(link)

    def detach(self) -> list[AsyncConnection]:
        """Let go of this process's copies of the sockets, after a fork, and return the links, to be kept unused."""
        links = list(self._open_connections)
        for link in links:
            link.detach()
        return links

    async def _wait(self, deadline: float | None) -> None:
        waiter: asyncio.Future[None] = self.loop.create_future()
        self._waiters[waiter] = None
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except TimeoutError:
            why = "" if self._last_error is None else f" ({self._last_error})"
            raise DisconnectedError(
                f"no connection to {self.address} within the time of this call{why}"
            ) from self._last_error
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
                    await self._back_off()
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
            if is_fatal(error):
                self._fatal_error = error

    async def _back_off(self) -> None:
        wait_ms = self._backoff.next_delay_ms()
        await asyncio.sleep(wait_ms / 1000)

    async def _connect_once(self) -> AsyncConnection:
        link = AsyncConnection(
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
                await self._open(link)
                self._open_connections.add(link)
                link.closed.add_done_callback(lambda _: self._open_connections.discard(link))
                await asyncio.shield(link.ready)
        except TimeoutError:
            guess = "" if link.transport is not None else timeout_hint(self.address)
            late = ConnectTimeoutError(f"no connection to {self.address} within {timeout_s:g}s{guess}")
            link.abort(late)
            raise late from None
        except (OSError, UnicodeError) as error:
            link.abort(DisconnectedError(str(error)))
            raise DisconnectedError(f"{self.address} cannot be reached ({error}){tls_error_hint(error)}") from error
        except DisconnectedError as error:
            link.abort(error)
            guess = "" if link.protocol.has_replied else no_reply_hint(self.address)
            if not guess:
                raise
            raise DisconnectedError(f"{error}{guess}") from error
        except BaseException:
            link.abort(ClosedError("connecting was cancelled"))
            raise
        if not link.protocol.is_ready:
            # It ended between its greeting and this turn of the loop, and nobody was told since nobody had it.
            raise DisconnectedError(f"the connection to {self.address} was lost as it was made ({link.protocol.error})")
        _log.debug("Connected to %s: %s", self.address, link.protocol.server_info)
        return link

    async def _open(self, link: AsyncConnection) -> None:
        address, loop = self.address, self.loop
        if address.unix_path is not None:
            await loop.create_unix_connection(lambda: link, address.unix_path)
        else:
            name = None if self._tls is None else address.host
            plain = await open_tcp_socket(address)
            await loop.create_connection(lambda: link, sock=plain, ssl=self._tls, server_hostname=name)

    def _handle_disconnect(self, link: AsyncConnection) -> None:
        if self.connection is not link:
            return
        self.connection = None
        self._last_error = link.protocol.error
        if link.has_replied:
            self._backoff.reset()
        self._start_reconnecting(delayed=True)
        if self._on_disconnect is not None:
            self._on_disconnect()

    async def _wait_closed(self, link: AsyncConnection) -> None:
        """Wait for a link that drains; its own deadlines end that, with a moment to do so. Then wait for the socket."""
        options = self._options
        for seconds in (options.reply_timeout_s + _CLOSE_TIMEOUT_S, _CLOSE_TIMEOUT_S):
            await asyncio.wait([link.closed], timeout=seconds)
            if link.closed.done():
                return
            link.abort(ClosedError(f"the client of {self.address} was closed"))
