"""Changing subscriptions and losing pub/sub connections."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest

from echomq._utils.errors import RequiresResp3Error
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ClosedError, DisconnectedError, ServerError
from tests.support.servers import RealServer, valkey_server

_numbers = count()


@pytest.fixture
def channel() -> bytes:
    return b"channel%d" % next(_numbers)


def options(url: str, **overrides: float) -> ConnectionOptions:
    return ConnectionOptions(url=url, reconnect_delay=0.001, max_reconnect_delay=0.02, **overrides)  # type: ignore[arg-type]


class Recorder:
    """Records the messages and disconnects of an `AsyncPubSub`."""

    def __init__(self, pubsub: AsyncPubSub) -> None:
        self.pubsub = pubsub
        self.payloads: list[bytes] = []
        self.disconnects = 0
        self._changed = asyncio.Event()
        pubsub.add_disconnect_handler(self._on_disconnect)

    async def subscribe(self, *channels: bytes) -> int:
        for channel in channels:
            self.pubsub.add_handler(channel, self.on_message)
        return await self.pubsub.subscribe()

    async def wait_for(self, *, messages: int = 0, disconnects: int = 0) -> None:
        async with asyncio.timeout(20):
            while len(self.payloads) < messages or self.disconnects < disconnects:
                self._changed.clear()
                await self._changed.wait()

    def on_message(self, payload: bytes) -> None:
        self.payloads.append(payload)
        self._changed.set()

    def _on_disconnect(self) -> None:
        self.disconnects += 1
        self._changed.set()


@asynccontextmanager
async def open_pubsub(url: str, **overrides: float) -> AsyncIterator[tuple[AsyncConnector, Recorder]]:
    async with AsyncConnector(options(url, **overrides)) as client:
        yield client, Recorder(client.pubsub())


async def test_channels_can_be_added_and_removed(server: RealServer, channel: bytes) -> None:
    async with open_pubsub(server.url) as (client, recorder):
        first, second = channel, channel + b"b"
        assert await recorder.subscribe(first) == await recorder.subscribe() == 1
        assert await client.command("PUBLISH", first, "1") == 1
        assert await client.command("PUBLISH", second, "missed") == 0
        assert await recorder.subscribe(second) == 1
        assert await client.command("PUBLISH", second, "2") == 1
        recorder.pubsub.remove_handler(first, recorder.on_message)
        assert await recorder.subscribe() == 1
        # UNSUBSCRIBE is sent in the background.
        assert 0 in [await client.command("PUBLISH", first, "ignored") for _ in range(100)]
        assert await client.command("PUBLISH", second, "3") == 1
        await recorder.wait_for(messages=3)
        assert recorder.payloads == [b"1", b"2", b"3"]
        assert await recorder.subscribe(first) == 1
        assert await client.command("PUBLISH", first, "4") == 1
        assert recorder.disconnects == 0


async def test_concurrent_subscribers_share_one_connection(server: RealServer, channel: bytes) -> None:
    async with open_pubsub(server.url) as (client, recorder):
        channels = [channel + b"%d" % index for index in range(100)]
        assert set(await asyncio.gather(*map(recorder.subscribe, channels))) == {1}
        for name in channels:
            assert await client.command("PUBLISH", name, name) == 1
        await recorder.wait_for(messages=100)
        assert recorder.payloads == channels


async def test_reconnect_restores_channels_and_increments_generation(server: RealServer, channel: bytes) -> None:
    async with open_pubsub(server.url) as (client, recorder):
        generations = [await recorder.subscribe(channel)]
        for index in range(10):
            await client.command("CLIENT", "KILL", "TYPE", "pubsub")
            await recorder.wait_for(disconnects=index + 1)
            generations.append(await recorder.subscribe())
            assert await client.command("PUBLISH", channel, "x") == 1
        assert generations == list(range(1, 12))
        await recorder.wait_for(messages=10)


async def test_disconnect_during_subscribe_is_retried(server: RealServer, channel: bytes) -> None:
    async with open_pubsub(server.url) as (client, recorder):
        await recorder.subscribe(channel)
        for index in range(20):
            subscribing = asyncio.ensure_future(recorder.subscribe(channel + b"%d" % index))
            await asyncio.sleep(0)
            await client.command("CLIENT", "KILL", "TYPE", "pubsub")
            await subscribing
            await recorder.wait_for(disconnects=index + 1)
            await recorder.subscribe()
            assert await client.command("PUBLISH", channel + b"%d" % index, "x") == 1


async def test_cancelled_subscribe_does_not_affect_the_next(channel: bytes) -> None:
    """Confirmations have no request id, so the next SUBSCRIBE could consume those of the cancelled one."""
    with valkey_server() as server:
        async with open_pubsub(server.url, reply_timeout=60) as (client, recorder):
            await recorder.subscribe(channel)
            server.freeze()
            cancelled = asyncio.ensure_future(recorder.subscribe(channel + b"b"))
            for _ in range(3):  # Let the command be written.
                await asyncio.sleep(0)
            cancelled.cancel()
            await asyncio.wait([cancelled])
            other = asyncio.ensure_future(recorder.subscribe())
            for _ in range(3):
                await asyncio.sleep(0)
            server.thaw()
            async with asyncio.timeout(20):
                await other
            assert await client.command("PUBLISH", channel, "x") == 1
            await recorder.wait_for(messages=1)


async def test_rejected_channel_does_not_affect_others(server: RealServer, channel: bytes) -> None:
    server.execute("ACL", "SETUSER", "some", "on", ">x", "~*", "+@all", "resetchannels", f"&{channel.decode()}")
    try:
        async with open_pubsub(f"unix://some:x@{server.unix_path}") as (client, recorder):
            await recorder.subscribe(channel)
            with pytest.raises(ServerError, match="NOPERM"):
                await recorder.subscribe(b"forbidden")
            recorder.pubsub.remove_handler(b"forbidden", recorder.on_message)
            await recorder.subscribe()
            await client.command("PUBLISH", channel, "x")
            await recorder.wait_for(messages=1)
    finally:
        server.execute("ACL", "DELUSER", "some")


async def test_requires_resp3(server: RealServer, channel: bytes) -> None:
    async with open_pubsub(server.url, resp=2) as (_, recorder):
        with pytest.raises(RequiresResp3Error):
            await recorder.subscribe(channel)


async def test_subscribe_times_out_during_outage_and_recovers(channel: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    with valkey_server() as server:
        async with open_pubsub(server.url) as (client, recorder):
            await recorder.subscribe(channel)
            server.kill()
            await recorder.wait_for(disconnects=1)
            monkeypatch.setattr(recorder.pubsub, "_reply_timeout", 0.05)
            with pytest.raises(DisconnectedError):
                await recorder.subscribe()
            monkeypatch.undo()
            server.start()
            assert await recorder.subscribe() == 2
            assert await client.command("PUBLISH", channel, "x") == 1
            await recorder.wait_for(messages=1)


async def test_closing_the_connector_runs_disconnect_handlers(server: RealServer, channel: bytes) -> None:
    async with open_pubsub(server.url) as (client, recorder):
        await recorder.subscribe(channel)
        await client.close()
        assert recorder.pubsub.is_closed
        await recorder.wait_for(disconnects=1)
        with pytest.raises(ClosedError):
            await recorder.subscribe()
        with pytest.raises(ClosedError):
            client.pubsub()


class TestSyncPubSub:
    def test_add_channel(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            messages.add(channel, channel + b"b")
            assert client.command("PUBLISH", channel + b"b", "x") == 1
            assert client.command("PUBLISH", channel, "y") == 1
            received = [messages.get(timeout_ms=10_000) for _ in range(2)]
            assert [message and message.payload for message in received] == [b"x", b"y"]

    def test_added_channel_survives_reconnect(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            messages.add(channel + b"b")
            for index in range(5):
                client.command("CLIENT", "KILL", "TYPE", "pubsub")
                assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is None
                assert messages.reconnects == index + 1
                assert client.command("PUBLISH", channel + b"b", "x") == 1
                assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is not None

    def test_add_channel_while_disconnected(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            client.command("CLIENT", "KILL", "TYPE", "pubsub")
            messages.add(channel + b"b")
            assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is None
            assert client.command("PUBLISH", channel + b"b", "x") == 1

    def test_rejected_channel_is_not_added(self, server: RealServer, channel: bytes) -> None:
        server.execute("ACL", "SETUSER", "some", "on", ">x", "~*", "+@all", "resetchannels", f"&{channel.decode()}")
        try:
            url = f"unix://some:x@{server.unix_path}"
            with SyncConnector(options(url)) as client, client.subscribe(channel) as messages:
                with pytest.raises(ServerError, match="NOPERM"):
                    messages.add(b"forbidden")
                client.command("CLIENT", "KILL", "TYPE", "pubsub")
                assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is None
                assert client.command("PUBLISH", channel, "x") == 1
        finally:
            server.execute("ACL", "DELUSER", "some")

    def test_message_wakes_reader_thread(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            received: list[PubSubMessage | None] = []
            reader = threading.Thread(
                target=lambda: received.append(messages.get(timeout_ms=None, return_on_reconnect=True))
            )
            reader.start()
            assert client.command("PUBLISH", channel, "x") == 1
            reader.join(10)
            assert received == [PubSubMessage(channel=channel, payload=b"x")]
