"""A dedicated connection on which an idle worker waits for jobs.

A script that makes a job ready pushes an item, called a *wake-up*, to a list of the job's queue. A worker that has
found no job blocks on that list with BLPOP, instead of polling. There are two ways to wait:

- `park` only waits for a wake-up, after which the worker claims jobs on another connection. The server checks blocking
  timeouts only about ten times per second, so `park` enforces its timeout locally and may return while the BLPOP is
  still outstanding. The next `park` reuses that BLPOP. A wake-up that arrives between two calls of `park` is buffered
  and reported through a callback.
- `run_blocking` pipelines a call, such as a claim, behind the BLPOP. The server runs that call as soon as the BLPOP
  ends, which saves a round trip. The reply may contain claimed jobs, so the worker must not stop waiting for it.
  Instead, `wake` makes the server reply early: each BLPOP also waits on a private list, and `wake` pushes to that list
  from another connection. Unlike `CLIENT UNBLOCK`, this needs no permission to control other clients.
"""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from echomq._utils.clock import SYSTEM_RANDOM
from echomq._utils.errors import UnexpectedReplyError
from echomq.connector.address import Address
from echomq.connector.aio.connection import AsyncConnection, PendingCall
from echomq.connector.aio.reconnect import ConnectionFactory
from echomq.connector.commands import CommandArg, command_call
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import pack
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.call import CLUSTER_CODES, Call, ErrorReply, Reply

SERVER_TIMER_RESOLUTION_MS: Final = 100
"""How much too late the server may end a blocking call."""


class CommandRunner(Protocol):
    """Runs raw commands on another connection."""

    async def command(self, *parts: CommandArg, key: bytes | None = None) -> Reply:
        """Run a command on the owner of `key`."""
        ...


_CLOSE_TIMEOUT_S: Final = 0.5
# The push that interrupts a BLPOP uses another connection, so it can reach the server before the BLPOP does. The push
# is therefore retried with exponential backoff, starting at this delay.
_UNBLOCK_RETRY_S: Final = 0.005
# Added to the timeout of a BLPOP, so that the local timeout expires first. The server measures timeouts from a cached
# time, so a BLPOP can end slightly early.
_SLACK_MS: Final = 10
_REDIRECT_PAUSE_S: Final = 0.2


class LongPollConnection:
    """Waits for wake-ups, for one task at a time. Connects lazily and reconnects.

    Attributes:
        wakeup_key: The list that the latest wake-up came from.
        disconnects: How often the connection was lost, and possibly a wake-up with it.
    """

    def __init__(
        self,
        new_connection: ConnectionFactory,
        options: ConnectionOptions,
        key: bytes,
        *,
        on_close: "Callable[[LongPollConnection], None]",
        commands: CommandRunner,
    ) -> None:
        self.wakeup_key = key
        self.disconnects = 0
        self._keys: tuple[bytes, ...] = (key,)
        self._blpop_keys: tuple[bytes, ...] = ()
        self._blpop_ended: asyncio.Future[Reply] | None = None
        self._interrupt_key = b"%b:%b" % (key, SYSTEM_RANDOM.token_hex(8).encode())
        self._commands = commands
        self._blocked_call: tuple[AsyncConnection, asyncio.Future[Reply]] | None = None
        self._interrupt_task: asyncio.Task[None] | None = None
        self._reply_timeout = options.reply_timeout_s
        self._on_close = on_close
        self._on_wakeup: Callable[[], None] | None = None
        self._wakeup: bytes | None = None
        self._error: EchoMQError | None = None
        self._blpop_connection: AsyncConnection | None = None  # It has a BLPOP outstanding.
        self._blpop_deadline_s = 0.0
        self._timeout: asyncio.Timeout | None = None
        self._changed = asyncio.Event()
        self._pid = os.getpid()
        self._is_closed = False
        self._is_redirected = False
        self._node = new_connection(on_disconnect=self._handle_disconnect)

    def set_wakeup_callback(self, callback: Callable[[], None]) -> None:
        """Set the callback that runs when a wake-up is buffered."""
        self._on_wakeup = callback

    def watch(self, keys: Collection[bytes]) -> None:
        """Make `park` wait on these lists, which must be on one standalone server. Not for use with `run_blocking`.

        If the outstanding BLPOP lacks one of the lists, it is replaced. A BLPOP that also waits on other lists is kept,
        so `park` may still return a wake-up from a list that is no longer in `keys`.
        """
        self._keys = tuple(keys)
        if self._interrupt_task is None and self._lacks_keys():
            self._interrupt_task = asyncio.ensure_future(self._replace_blpop())

    def take_wakeup(self) -> bytes | None:
        """Remove and return the buffered wake-up, if any."""
        wakeup, self._wakeup = self._wakeup, None
        return wakeup

    async def park(self, wait_ms: float) -> bytes | None:
        """Wait up to `wait_ms` for a wake-up, including any time spent connecting.

        Returns:
            The wake-up, or None after a timeout, `wake`, a redirect or a disconnect. A disconnect may lose a wake-up.

        Raises:
            ServerError: The server rejected BLPOP.
            ConnectionFailedError: The handshake was rejected, or this connection is closed.
        """
        self._check_open()
        try:
            async with asyncio.timeout(wait_ms / 1000) as self._timeout:
                await self._wait()
        except TimeoutError, DisconnectedError:
            pass
        finally:
            self._timeout = None
        error, self._error = self._error, None
        if error is not None:
            raise error
        self._check_open()
        return self.take_wakeup()

    async def wait_until_ready(self, wait_ms: float) -> bool:
        """Wait up to `wait_ms` for a connection, and return whether `run_blocking` can use it.

        Returns False if `wake` interrupts the wait, or if `park` has a wake-up or an error to return.
        """
        self._check_open()
        if self._node.connection is None:
            try:
                async with asyncio.timeout(wait_ms / 1000) as self._timeout:
                    await self._node.wait_connected(None)
            except TimeoutError:
                return False
            finally:
                self._timeout = None
        return self._wakeup is None and self._error is None

    async def run_blocking[T](self, call: Call[T], block_ms: int) -> T | None:
        """Run a call after a BLPOP of up to `block_ms`. `take_wakeup` then returns the wake-up, if any.

        Returns:
            The decoded reply, or None if this cluster node is not serving the queue.

        Raises:
            ConnectionFailedError: The call was not sent.
            OutcomeUnknownError: The connection was lost, timed out, or had to be closed to interrupt the call.
        """
        self._check_open()
        connection, loop = self._node.connection, self._node.loop
        if connection is None:
            raise DisconnectedError(f"{call.description} was not sent: not connected")
        future: asyncio.Future[Reply] = loop.create_future()
        deadline_s = loop.time() + (block_ms + SERVER_TIMER_RESOLUTION_MS) / 1000 + self._reply_timeout
        if self._blpop_connection is None:
            self._send_blpop(connection, block_ms, deadline_s)
        deadline_s = max(deadline_s, self._blpop_deadline_s)
        connection.submit(PendingCall(call, future, deadline_s, is_raw=False))
        self._blocked_call = (connection, future)
        try:
            reply = await future
        finally:
            self._blocked_call = None
            if self._interrupt_task is not None:
                await asyncio.wait([self._interrupt_task])
                self._interrupt_task = None
        if isinstance(reply, ErrorReply) and reply.code in CLUSTER_CODES:
            return None
        return call.decode(reply)

    def wake(self) -> None:
        """Interrupt the current wait, if there is one."""
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)
        if self._blocked_call is not None and self._interrupt_task is None:
            self._interrupt_task = asyncio.ensure_future(_interrupt_call(*self._blocked_call, self._end_blpop))

    async def close(self) -> bytes | None:
        """Close the connection within about a second. Idempotent, and does nothing in a forked child.

        An outstanding BLPOP is ended by a half-close, so that a wake-up already in transit is still received.

        Returns:
            The unconsumed wake-up, if any. A wake-up can still be lost, so None does not prove that none was
            popped.
        """
        was_open, self._is_closed = not self._is_closed, True
        if self._pid != os.getpid():
            return None
        if was_open:
            self._on_wakeup = None
            self.wake()
            self._on_close(self)
            if self._interrupt_task is not None:
                await asyncio.wait([self._interrupt_task])
            if self._blpop_connection is not None:
                await _half_close(self._blpop_connection)
            await self._node.close()
        return self.take_wakeup()

    @property
    def address(self) -> Address:
        """The node in use."""
        return self._node.address

    def relocate(self, address: Address) -> None:
        """See `ReconnectingConnection.relocate`. A move counts as a disconnect."""
        self._node.relocate(address)

    def detach(self) -> list[AsyncConnection]:
        """Release inherited sockets after a fork. See `ReconnectingConnection.detach`."""
        self._is_closed = True
        return self._node.detach()

    async def _wait(self) -> None:
        assert self._timeout is not None
        until_s = self._timeout.when()
        assert until_s is not None
        while self._wakeup is None and self._error is None:
            connection = await self._node.wait_connected(None)
            self._changed.clear()
            if self._blpop_connection is None:
                now_s = self._node.loop.time()
                wait_ms = max(0, math.ceil((until_s - now_s) * 1000)) + _SLACK_MS  # 0 would block forever.
                self._send_blpop(connection, wait_ms, now_s + wait_ms / 1000 + self._reply_timeout)
            await self._changed.wait()
            if self._blpop_connection is None and self._node.connection is not connection:
                return  # Disconnected.
            if self._is_redirected:
                # The slot is moving or its node is down. Have the caller poll, which follows redirects.
                await asyncio.sleep(_REDIRECT_PAUSE_S)
                return

    def _lacks_keys(self) -> bool:
        return self._blpop_connection is not None and not self._is_closed and not {*self._keys} <= {*self._blpop_keys}

    async def _replace_blpop(self) -> None:
        while self._blpop_connection is not None and self._lacks_keys():
            self._blpop_ended = self._node.loop.create_future()
            await _interrupt_call(self._blpop_connection, self._blpop_ended, self._end_blpop)
        self._interrupt_task = None

    def _send_blpop(self, connection: AsyncConnection, wait_ms: int, deadline_s: float) -> None:
        self._blpop_keys = self._keys
        command = pack((b"BLPOP", *self._keys, self._interrupt_key, b"%d.%03d" % divmod(wait_ms, 1000)))
        connection.send_command(command, deadline=deadline_s, callback=partial(self._handle_blpop_reply, connection))
        self._blpop_connection, self._blpop_deadline_s, self._is_redirected = connection, deadline_s, False

    def _handle_blpop_reply(self, connection: AsyncConnection, reply: Reply) -> None:
        if connection is self._blpop_connection:  # A connection that was replaced can still reply.
            self._forget_blpop()
        self._changed.set()
        match reply:
            case [self._interrupt_key, _]:
                pass
            case [bytes(key), bytes(wakeup)]:
                self.wakeup_key, self._wakeup = key, wakeup
                if self._timeout is None and self._on_wakeup is not None:
                    self._on_wakeup()
            case None | ErrorReply(code="UNBLOCKED"):
                pass  # Timed out, or unblocked by an operator or a failover.
            case ErrorReply(code=code) if code in CLUSTER_CODES:
                self._is_redirected = True
            case _:
                self._error = _reply_error(command_call((b"BLPOP", self.wakeup_key)), reply)

    async def _end_blpop(self) -> bool:
        """Push to the private list, and return whether a BLPOP took the item. The DEL removes the item otherwise."""
        key, run = self._interrupt_key, self._commands.command
        _, deleted = await asyncio.gather(run("LPUSH", key, 1, key=key), run("DEL", key, key=key))
        return deleted == 0

    def _handle_disconnect(self) -> None:
        self.disconnects += 1
        self._forget_blpop()

    def _forget_blpop(self) -> None:
        if self._blpop_ended is not None:
            self._blpop_ended.set_result(None)
        self._blpop_connection = self._blpop_ended = None
        self._changed.set()

    def _check_open(self) -> None:
        if self._is_closed or self._pid != os.getpid():
            raise ClosedError("The long-poll connection is closed or belongs to the parent process")


async def _interrupt_call(
    connection: AsyncConnection, reply: "asyncio.Future[Reply]", unblock: Callable[[], Awaitable[bool]]
) -> None:
    """End a blocked call. If that fails, disconnect, which may lose the reply."""
    delay_s = _UNBLOCK_RETRY_S
    with suppress(EchoMQError, TimeoutError):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            while not reply.done():
                if await unblock():
                    # The BLPOP has taken the item, so the reply is on its way. Do not push again.
                    delay_s = _CLOSE_TIMEOUT_S
                await asyncio.wait([reply], timeout=delay_s)
                delay_s *= 2
    if not reply.done():
        await _half_close(connection)


async def _half_close(connection: AsyncConnection) -> None:
    """Send EOF, which makes the server drop a blocked client, and keep reading until the server closes its side."""
    if connection.transport is None or connection.transport.is_closing():
        return
    connection.write_eof()
    await asyncio.wait([connection.closed], timeout=_CLOSE_TIMEOUT_S)
    if not connection.closed.done():
        connection.abort(ClosedError("Timed out waiting for the server to close the connection"))


def _reply_error(call: Call[Reply], reply: Reply) -> EchoMQError:
    try:
        call.decode(reply)
    except EchoMQError as error:
        return error
    return UnexpectedReplyError(call.description, reply)
