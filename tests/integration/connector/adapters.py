"""Both drivers behind one face, so that each promise is written once and held by both.

The blocking client runs in a worker thread; everything else is the client as users have it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Protocol, TypeVar

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError
from echomq.protocol.call import Call, Reply

T = TypeVar("T")
Result = TypeVar("Result")

OPTIONS: dict[str, Any] = {"reconnect_delay": 0.001, "max_reconnect_delay": 0.02}


class Connector(Protocol):
    """A client."""

    async def run(self, call: Call[T], *, reply_timeout_ms: int | None = None) -> T: ...

    async def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]: ...

    async def command(self, *parts: bytes | str | int, reply_timeout_ms: int | None = None) -> Reply: ...

    def listen(self, *channels: str) -> "contextlib.AbstractAsyncContextManager[Subscriber]": ...

    async def close(self) -> None: ...


class Subscriber(Protocol):
    """A subscription."""

    async def next(self) -> PubSubMessage: ...

    @property
    def gaps(self) -> int: ...


class AsyncAdapter(AsyncConnector):
    """The asyncio client as it is."""

    @contextlib.asynccontextmanager
    async def listen(self, *channels: str) -> AsyncIterator[Subscriber]:
        async with self.subscribe(*channels) as subscription:

            class Reader:
                async def next(self) -> PubSubMessage:
                    async with asyncio.timeout(10):
                        return await anext(subscription)

                @property
                def gaps(self) -> int:
                    return subscription.reconnects

            yield Reader()


class SyncAdapter:
    """The blocking client, one call in a thread at a time or many."""

    def __init__(self, options: ConnectionOptions) -> None:
        self.client = SyncConnector(options)

    async def run(self, call: Call[T], *, reply_timeout_ms: int | None = None) -> T:
        return await _threaded(lambda: self.client.run(call, reply_timeout_ms=reply_timeout_ms))

    async def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        return await _threaded(lambda: self.client.run_all(calls))

    async def command(self, *parts: bytes | str | int, reply_timeout_ms: int | None = None) -> Reply:
        return await _threaded(lambda: self.client.command(*parts, reply_timeout_ms=reply_timeout_ms))

    @contextlib.asynccontextmanager
    async def listen(self, *channels: str) -> AsyncIterator[Subscriber]:
        subscription = self.client.subscribe(*channels)
        await _threaded(subscription.__enter__)

        class Reader:
            async def next(self) -> PubSubMessage:
                message = await _threaded(lambda: subscription.get(timeout_ms=10_000))
                assert message is not None, "no message within ten seconds"
                return message

            @property
            def gaps(self) -> int:
                return subscription.reconnects

        try:
            yield Reader()
        finally:
            subscription.close()

    async def close(self) -> None:
        await _threaded(self.client.close)


ConnectorFactory = Callable[[ConnectionOptions], Connector]
CONNECTOR_FACTORIES: dict[str, ConnectorFactory] = {"aio": AsyncAdapter, "blocking": SyncAdapter}


@contextlib.asynccontextmanager
async def open_connector(factory: ConnectorFactory, url: str, **options: Any) -> AsyncIterator[Connector]:
    """A client that connects at its first use, closed at the end."""
    speaker = factory(ConnectionOptions(url=url, **{**OPTIONS, **options}))
    try:
        yield speaker
    finally:
        await speaker.close()


async def connect_error(factory: ConnectorFactory, url: str, **more: Any) -> EchoMQError:
    """Why a client that connects at once cannot."""
    options = ConnectionOptions(url=url, **OPTIONS, **more)
    try:
        if factory is AsyncAdapter:
            await (await AsyncConnector.connect(options)).close()
        else:
            (await _threaded(lambda: SyncConnector.connect(options))).close()
    except EchoMQError as error:
        return error
    raise AssertionError(f"{url} was expected to refuse")


async def _threaded(work: Callable[[], Result]) -> Result:
    return await asyncio.to_thread(work)
