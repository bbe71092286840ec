"""Adapters that give both connectors one async interface, so that each test covers both."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any, Protocol

from echomq.connector.address import Address
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.connector.sync.pubsub import SyncPubSub
from echomq.errors import EchoMQError
from echomq.protocol.call import Call, Reply
from tests.support.topologies import Node, wait_until

OPTIONS: dict[str, Any] = {"reconnect_delay": 0.001, "max_reconnect_delay": 0.02}


class Connector(Protocol):
    """The interface shared by both adapters."""

    async def run[T](self, call: Call[T], *, reply_timeout_ms: int | None = None) -> T: ...

    async def run_all[T](self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]: ...

    async def command(
        self,
        *parts: bytes | str | int,
        key: bytes | None = None,
        node: Address | None = None,
        reply_timeout_ms: int | None = None,
    ) -> Reply: ...

    async def primaries(self) -> list[Address]: ...

    def subscribe(self, *channels: str) -> "contextlib.AbstractAsyncContextManager[Subscriber]": ...

    async def close(self) -> None: ...


class Subscriber(Protocol):
    """Reads pub/sub messages one at a time."""

    reconnects: int

    async def next(self) -> PubSubMessage: ...


class _AsyncSubscriber:
    def __init__(self, pubsub: AsyncPubSub, channels: Sequence[str]) -> None:
        self.reconnects = 0
        self._pubsub = pubsub
        self._inbox = asyncio.Queue[PubSubMessage | None]()  # None marks a disconnect.
        pubsub.add_disconnect_handler(lambda: self._inbox.put_nowait(None))
        for channel in map(str.encode, channels):
            pubsub.add_handler(channel, partial(self._receive, channel))

    async def next(self) -> PubSubMessage:
        async with asyncio.timeout(60):
            while (message := await self._inbox.get()) is None:
                self.reconnects = await self._pubsub.subscribe() - 1
        return message

    def _receive(self, channel: bytes, payload: bytes) -> None:
        self._inbox.put_nowait(PubSubMessage(channel=channel, payload=payload))


class _SyncSubscriber:
    def __init__(self, pubsub: SyncPubSub) -> None:
        self.reconnects = 0
        self._pubsub = pubsub

    async def next(self) -> PubSubMessage:
        message = await asyncio.to_thread(self._pubsub.get, timeout_ms=60_000)
        assert message is not None, "no message within a minute"
        self.reconnects = self._pubsub.reconnects
        return message


class AsyncAdapter(AsyncConnector):
    """The asyncio connector with a pull-style subscription."""

    @contextlib.asynccontextmanager
    async def subscribe(self, *channels: str) -> AsyncIterator[Subscriber]:
        async with self.pubsub(channels[0].encode()) as pubsub:
            subscriber = _AsyncSubscriber(pubsub, channels)
            await pubsub.subscribe()
            yield subscriber


class SyncAdapter:
    """Runs each call of the synchronous connector in a thread."""

    def __init__(self, options: ConnectionOptions) -> None:
        self._connector = SyncConnector(options)

    async def run[T](self, call: Call[T], *, reply_timeout_ms: int | None = None) -> T:
        return await asyncio.to_thread(self._connector.run, call, reply_timeout_ms=reply_timeout_ms)

    async def run_all[T](self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        return await asyncio.to_thread(self._connector.run_all, calls)

    async def command(
        self,
        *parts: bytes | str | int,
        key: bytes | None = None,
        node: Address | None = None,
        reply_timeout_ms: int | None = None,
    ) -> Reply:
        return await asyncio.to_thread(
            self._connector.command, *parts, key=key, node=node, reply_timeout_ms=reply_timeout_ms
        )

    async def primaries(self) -> list[Address]:
        return await asyncio.to_thread(self._connector.primaries)

    @contextlib.asynccontextmanager
    async def subscribe(self, *channels: str) -> AsyncIterator[Subscriber]:
        with contextlib.closing(self._connector.subscribe(*channels)) as pubsub:
            await asyncio.to_thread(pubsub.__enter__)
            yield _SyncSubscriber(pubsub)

    async def close(self) -> None:
        await asyncio.to_thread(self._connector.close)


ConnectorFactory = Callable[[ConnectionOptions], Connector]
CONNECTOR_FACTORIES: dict[str, ConnectorFactory] = {"async": AsyncAdapter, "sync": SyncAdapter}


@contextlib.asynccontextmanager
async def open_connector(factory: ConnectorFactory, url: str, **overrides: Any) -> AsyncIterator[Connector]:
    """Yield a connector that connects on first use."""
    connector = factory(ConnectionOptions(url=url, **{**OPTIONS, **overrides}))
    try:
        yield connector
    finally:
        await connector.close()


async def connect_error(factory: ConnectorFactory, url: str, **overrides: Any) -> EchoMQError:
    """Make one connection attempt and return its error."""
    options = ConnectionOptions(url=url, **OPTIONS, **overrides)
    try:
        if factory is AsyncAdapter:
            await (await AsyncConnector.connect(options)).close()
        else:
            (await asyncio.to_thread(SyncConnector.connect, options)).close()
    except EchoMQError as error:
        return error
    raise AssertionError(f"connecting to {url} should have failed")


async def assert_subscribed_on(node: Node, subscriber: Subscriber, channel: bytes) -> None:
    """Wait until a subscription has moved to a node, and check that it receives messages there."""
    received = asyncio.ensure_future(subscriber.next())
    await asyncio.to_thread(wait_until, lambda: node.call("PUBSUB", "NUMSUB", channel)[1], "the subscription")
    node.call("PUBLISH", channel, "hello")
    assert (await received).payload == b"hello"
