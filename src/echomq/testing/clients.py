"""Clients of a server in memory, in the place of the drivers'."""

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeVar

from echomq.drivers._raw import CommandArg, command_call, decode_or_error
from echomq.drivers.aio import AsyncConnector
from echomq.drivers.aio_parking import LongPollConnection
from echomq.drivers.blocking import SyncConnector
from echomq.drivers.message import PubSubMessage
from echomq.errors import EchoMQError, RequiresServerError
from echomq.options import ConnectionOptions
from echomq.resp.reply import Reply
from echomq.testing.memory import MemoryServer
from echomq.testing.subscriptions import MemoryAioSubscription, MemoryAsyncPubSub, MemorySyncPubSub
from echomq.transitions.call import Call, Transition

__all__ = ["MemoryAsyncConnector", "MemorySyncConnector"]

A = TypeVar("A")


class MemoryAsyncConnector(AsyncConnector):
    """Runs calls for asyncio, in any number of event loops. It is who has the client of each loop, too."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(ConnectionOptions())
        self._server = server

    async def connector(self, *, connected: bool = False) -> AsyncConnector:
        """Return this one."""
        del connected
        return self

    async def run(self, call: Call[A], *, reply_timeout_ms: int | None = None) -> A:
        """Interpret one call and return its answer."""
        del reply_timeout_ms
        await asyncio.sleep(0)  # others get their turn, as they do while a call is on its way
        return call.decode(self._server.reply(call))

    async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Interpret calls in order, and return each one's answer or exception."""
        await asyncio.sleep(0)
        return [decode_or_error(call, self._server.reply(call)) for call in calls]

    async def command(self, *parts: CommandArg, reply_timeout_ms: int | None = None) -> Reply:
        """Answer one plain command."""
        del reply_timeout_ms
        await asyncio.sleep(0)
        call = command_call(parts)
        return call.decode(self._server.command(call.args))

    def way(self, transition: Transition) -> str | None:
        """Return by what calls go."""
        del transition
        return "the model, in memory"

    def subscribe(self, *channels: bytes | str) -> MemoryAioSubscription:
        """Return the messages of channels."""
        return MemoryAioSubscription(self._server, _encoded(channels))

    def pubsub(self, on_message: Callable[[PubSubMessage], None], on_lost: Callable[[], None]) -> MemoryAsyncPubSub:
        """Return what hands on messages of changing channels."""
        return MemoryAsyncPubSub(self._server, on_message, on_lost)

    def long_poll(self, key: bytes) -> LongPollConnection:
        """Refuse. A worker that runs on it all the same asks in short intervals, and says so."""
        raise RequiresServerError(f"wake-ups of {key.decode('utf-8', 'replace')} to wait for")

    async def close(self) -> None:
        """Do nothing: there is no connection."""


class MemorySyncConnector(SyncConnector):
    """Runs calls for plain code, in any number of threads. It is who has the client, too."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(ConnectionOptions())
        self._server = server

    def connector(self, *, connected: bool = False) -> SyncConnector:
        """Return this one."""
        del connected
        return self

    def create_connector(self) -> SyncConnector:
        """Return one more."""
        return MemorySyncConnector(self._server)

    def run(self, call: Call[A], *, reply_timeout_ms: int | None = None) -> A:
        """Interpret one call and return its answer."""
        del reply_timeout_ms
        return call.decode(self._server.reply(call))

    def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Interpret calls in order, and return each one's answer or exception."""
        return [decode_or_error(call, self._server.reply(call)) for call in calls]

    def command(self, *parts: CommandArg, reply_timeout_ms: int | None = None) -> Reply:
        """Answer one plain command."""
        del reply_timeout_ms
        call = command_call(parts)
        return call.decode(self._server.command(call.args))

    def subscribe(self, *channels: bytes | str) -> MemorySyncPubSub:
        """Return the messages of channels."""
        return MemorySyncPubSub(self._server, _encoded(channels))

    def close(self) -> None:
        """Do nothing: there is no connection."""


def _encoded(channels: Sequence[bytes | str]) -> list[bytes]:
    return [channel if isinstance(channel, bytes) else channel.encode() for channel in channels]
