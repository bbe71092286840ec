"""How a connection leaves a server that it waits on, without losing what it is about to be given."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeAlias

from echomq.drivers._aio_link import AsyncConnection
from echomq.errors import ClosedError, EchoMQError
from echomq.resp.reply import Reply

__all__ = ["Unblock", "_half_close", "_interrupt_call"]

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
