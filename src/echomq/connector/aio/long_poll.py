"""Waiting on the server, for asyncio, over a connection of its own.

For a token of a list (protocol 6.1, step 5), and for the answer to a call that the server keeps until it has one:

    token = await parking.park(wait_ms)
    answer = await parking.ask(call, block_ms) if await parking.wait_until_supported(call.transition, wait_ms) else None

A token is waited for by `BLPOP`. The time-out is kept here, to the millisecond: a server looks at the time-outs of
those who are blocked about ten times a second only. So a `BLPOP` may outlive the wait that it was sent for, by a tenth
of a second as a rule. The next wait goes on with it; a token that it gets in between is *held*, and `on_held` says so,
since a token asks for somebody to come.

The answer to a call may hold what nobody else will be given. So nothing but the answer, or the end of the link, ends
that wait; `wake` has the server answer at once.

How a connection leaves a server that it waits on, without losing what it is about to be given.
"""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias, TypeVar

from echomq._utils.clock import RandomSource
from echomq.connector.address import Address
from echomq.connector.aio.connection import AsyncConnection, PendingCall
from echomq.connector.aio.reconnect import ReconnectingConnection
from echomq.connector.commands import command_call
from echomq.connector.dispatch import DispatcherFactory
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import pack
from echomq.errors import ClosedError, DisconnectedError, EchoMQError, UnexpectedReplyError
from echomq.protocol.call import Call, ErrorReply, Reply, Transition

__all__ = ["LongPollConnection", "Unblock", "_half_close", "_interrupt_call"]


Unblock: TypeAlias = Callable[[int], Awaitable[bool]]

_CLOSE_TIMEOUT_S: Final = 0.5

# The first pause between two tries, while the call may not have come to the server yet. It doubles.
_UNBLOCK_RETRY_S: Final = 0.005


async def _interrupt_call(link: AsyncConnection, answer: "asyncio.Future[Reply]", unblock: Unblock) -> None:
    """Have the server answer the call that waits there, or give up the link. Then `answer` is done.

    Another connection tells the server, and what the server did before comes as the answer. Where that cannot be (the
    user may not do it, the server is silent) the link is closed, and what the server did just then is lost.
    """
    with suppress(EchoMQError, TimeoutError):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await _unblock(link, answer, unblock)
    if not answer.done():
        await _half_close(link)


async def _half_close(link: AsyncConnection) -> None:
    """End our half of the stream and wait for the peer to end its own, which it does when it has read our end."""
    if link.transport is None or link.transport.is_closing():
        return
    link.write_eof()
    await asyncio.wait([link.closed], timeout=_CLOSE_TIMEOUT_S)
    if not link.closed.done():
        link.abort(ClosedError("the server was silent as this link was closed"))


async def _unblock(link: AsyncConnection, answer: "asyncio.Future[Reply]", unblock: Unblock) -> None:
    number = None if link.protocol.server_info is None else link.protocol.server_info.client_id
    again_s = _UNBLOCK_RETRY_S
    while number is not None and not answer.done():
        if await unblock(number):
            again_s = _CLOSE_TIMEOUT_S
        await asyncio.wait([answer], timeout=again_s)
        again_s *= 2


T = TypeVar("T")

# A server dates a time-out from the clock that it read when its turn began. The wait here ends first, so that none is
# asked for twice.
_SLACK_MS: Final = 10

# So late a server may look at the time-outs of those who wait.
_SERVER_TIMER_RESOLUTION_MS: Final = 100


class LongPollConnection:
    """Takes tokens from the list `key`, one after the other, or asks. One task may wait at a time.

    `unblock` has the server answer the call that the connection of this number waits with; whether it did.

    It connects at the first parking, and again, with growing waits, when the link was lost. `close` it, or close the
    client that it came from.
    """

    def __init__(
        self,
        address: Address,
        options: ConnectionOptions,
        key: bytes,
        *,
        dispatcher_factory: DispatcherFactory,
        rng: RandomSource,
        on_error: Callable[[Address, ErrorReply], bool],
        on_close: "Callable[[LongPollConnection], None]",
        unblock: Unblock,
    ) -> None:
        self._key = key
        self._unblock = unblock
        self._blocked_call: tuple[AsyncConnection, asyncio.Future[Reply]] | None = None
        self._interrupt_task: asyncio.Task[None] | None = None
        self._blpop_only_connection: AsyncConnection | None = None
        self._reply_timeout = options.reply_timeout_s
        self._on_close = on_close
        self._on_token: Callable[[], None] | None = None
        self._token: bytes | None = None
        self._error: EchoMQError | None = None
        self._blpop_connection: AsyncConnection | None = None
        self._timeout: asyncio.Timeout | None = None
        self._changed = asyncio.Event()
        self._pid = os.getpid()
        self._is_closed = False
        self._node = ReconnectingConnection(
            address,
            options,
            dispatcher_factory=dispatcher_factory,
            rng=rng,
            on_error=on_error,
            on_disconnect=self._handle_disconnect,
        )

    @property
    def has_token(self) -> bool:
        """Whether a token came while nobody was parked. The next `park` returns it at once, and so does `take_token`."""
        return self._token is not None

    def set_token_callback(self, on_held: Callable[[], None]) -> None:
        """Have `on_held` called when a token comes while nobody is parked."""
        self._on_token = on_held

    def take_token(self) -> bytes | None:
        """Return the token that is held, if there is one, and hold it no longer."""
        token, self._token = self._token, None
        return token

    async def park(self, wait_ms: float) -> bytes | None:
        """Wait for a token and return its text; None when `wait_ms` are over, after `wake`, or when the link was lost.

        A lost link may have taken a token with it. While there is no link, one is waited for as long as `wait_ms`.
        Raises `ServerError` when the server refuses to wait (`WrongTypeError`, `NoPermissionError`, …), what a refused greeting
        raises (`AuthenticationError`, …), and `ClosedError`.
        """
        self._check_open()
        try:
            async with asyncio.timeout(wait_ms / 1000) as self._timeout:
                await self._wait()
        except (TimeoutError, DisconnectedError):
            pass
        finally:
            self._timeout = None
        error, self._error = self._error, None
        if error is not None:
            raise error
        self._check_open()
        return self.take_token()

    async def wait_until_supported(self, transition: Transition, wait_ms: float) -> bool:
        """Wait for a link, `wait_ms` at most or until `wake`, and say whether calls of this transition can wait there.

        They can not while the server still has a `BLPOP` of an earlier wait. Raises what a refused greeting raises, and
        `ClosedError`.
        """
        self._check_open()
        link = self._node.connection
        if link is None:
            try:
                async with asyncio.timeout(wait_ms / 1000) as self._timeout:
                    link = await self._node.wait_connected(None)
            except TimeoutError:
                return False
            finally:
                self._timeout = None
        return self._blpop_connection is None and link is not self._blpop_only_connection and link.supports(transition)

    async def run_blocking(self, call: Call[T], block_ms: int) -> T | None:
        """Send a call that the server may keep for `block_ms`, and return its answer, after `wake` at once.

        None: the server does not know, or not allow, calls of this transition; on this link `wait_until_supported` says so from here
        on. Raises what `Call.decode` raises; with nothing sent `DisconnectedError` and `ClosedError`; `OutcomeUnknownError` when the link was
        lost, or had to be given up after `wake`; its kind `ReplyTimeoutError` when the server has been silent for `block_ms`
        and the patience.
        """
        self._check_open()
        link, loop = self._node.connection, self._node.loop
        if link is None:
            raise DisconnectedError(f"{call.description} was not sent: there is no link")
        answer: asyncio.Future[Reply] = loop.create_future()
        deadline_s = loop.time() + (block_ms + _SERVER_TIMER_RESOLUTION_MS) / 1000 + self._reply_timeout
        link.submit(PendingCall(call, answer, deadline_s, is_raw=False))
        self._blocked_call = (link, answer)
        try:
            reply = await answer
        finally:
            self._blocked_call = None
            if self._interrupt_task is not None:
                await asyncio.wait([self._interrupt_task])
                self._interrupt_task = None
        if isinstance(reply, ErrorReply) and not link.supports(call.transition):
            return None
        return call.decode(reply)

    def disable_blocking_calls(self) -> None:
        """Have `wait_until_supported` say no as long as this link lasts."""
        self._blpop_only_connection = self._node.connection

    def wake(self) -> None:
        """End the wait of whoever waits, now. Nothing happens when nobody does."""
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)
        if self._blocked_call is not None and self._interrupt_task is None:
            self._interrupt_task = asyncio.ensure_future(_interrupt_call(*self._blocked_call, self._unblock))

    async def close(self) -> bytes | None:
        """Leave, within a second or so, and return the token that came last and was not taken, if one did. Repeatable.

        The server is told by the end of our half of the stream, and answers by ending its own: whatever it does after
        that, it gives this connection no token. One that it was about to send when it read our end may be lost, and so
        may one of a link that has to be cut since the server is silent: None is no proof that none came. In a forked
        child it does nothing.
        """
        is_first, self._is_closed = not self._is_closed, True
        if self._pid != os.getpid():
            return None
        if is_first:
            self._on_token = None
            self.wake()
            self._on_close(self)
            if self._interrupt_task is not None:
                await asyncio.wait([self._interrupt_task])
            if self._blpop_connection is not None:
                await _half_close(self._blpop_connection)
            await self._node.close()
        return self.take_token()

    def detach(self) -> list[AsyncConnection]:
        """Let go of this process's copy of the socket, after a fork, and return the links, to be kept unused."""
        self._is_closed = True
        return self._node.detach()

    async def _wait(self) -> None:
        assert self._timeout is not None
        until_s = self._timeout.when()
        assert until_s is not None
        while self._token is None and self._error is None:
            link = await self._node.wait_connected(None)
            self._changed.clear()
            if self._blpop_connection is None:
                self._send_blpop(link, until_s)
            await self._changed.wait()
            if self._blpop_connection is None and self._node.connection is not link:
                return  # the link was lost

    def _send_blpop(self, link: AsyncConnection, until_s: float) -> None:
        now_s = self._node.loop.time()
        wait_ms = max(0, math.ceil((until_s - now_s) * 1000)) + _SLACK_MS  # 0 would mean for ever
        call = command_call((b"BLPOP", self._key, b"%d.%03d" % divmod(wait_ms, 1000)))
        deadline_s = now_s + wait_ms / 1000 + self._reply_timeout
        link.send_command(pack(call.args), deadline=deadline_s, callback=partial(self._handle_blpop_reply, call))
        self._blpop_connection = link

    def _handle_blpop_reply(self, call: Call[Reply], reply: Reply) -> None:
        self._blpop_connection = None
        self._changed.set()
        match reply:
            case None | ErrorReply(code="UNBLOCKED"):
                pass  # its time is over, or an operator or a failover ended it
            case [_, bytes(token)]:
                self._token = token
                if self._timeout is None and self._on_token is not None:
                    self._on_token()
            case _:
                self._error = _reply_error(call, reply)

    def _handle_disconnect(self) -> None:
        self._blpop_connection = None
        self._changed.set()

    def _check_open(self) -> None:
        if self._is_closed or self._pid != os.getpid():
            raise ClosedError("this parking link was closed, or belongs to the process that this one was forked from")


def _reply_error(call: Call[Reply], reply: Reply) -> EchoMQError:
    try:
        call.decode(reply)
    except EchoMQError as error:
        return error
    return UnexpectedReplyError(call.description, reply)
