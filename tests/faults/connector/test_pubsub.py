"""Listening to channels that come and go, over links that are lost."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ClosedError, DisconnectedError, RequiresResp3Error, ServerError
from tests.support.servers import RealServer, valkey_server

_numbers = count()


@pytest.fixture
def channel() -> bytes:
    return b"listening%d" % next(_numbers)


def options(url: str, **more: int) -> ConnectionOptions:
    return ConnectionOptions(url=url, reconnect_delay=0.001, max_reconnect_delay=0.02, **more)  # type: ignore[arg-type]


class Ear:
    """What was heard, and how often the link was lost."""

    def __init__(self) -> None:
        self.heard: list[PubSubMessage] = []
        self.losses = 0
        self.news = asyncio.Event()

    def hear(self, message: PubSubMessage) -> None:
        self.heard.append(message)
        self.news.set()

    def lose(self) -> None:
        self.losses += 1
        self.news.set()

    async def until(self, heard: int = 0, losses: int = 0) -> None:
        async with asyncio.timeout(20):
            while len(self.heard) < heard or self.losses < losses:
                self.news.clear()
                await self.news.wait()

    @property
    def payloads(self) -> list[bytes]:
        return [message.payload for message in self.heard]


@asynccontextmanager
async def listening(url: str, **more: int) -> AsyncIterator[tuple[AsyncConnector, AsyncPubSub, Ear]]:
    async with AsyncConnector(options(url, **more)) as client:
        ear = Ear()
        yield client, client.pubsub(ear.hear, ear.lose), ear


async def test_channels_are_taken_and_left_as_it_goes(server: RealServer, channel: bytes) -> None:
    async with listening(server.url) as (client, ears, ear):
        one, two = channel, channel + b"b"
        assert await ears.listen([one]) == await ears.listen([one]) == 1
        assert await client.command("PUBLISH", one, "1") == 1
        assert await client.command("PUBLISH", two, "not heard") == 0
        assert await ears.listen([two]) == 1
        assert await client.command("PUBLISH", two, "2") == 1
        ears.leave([one, b"never taken"])
        assert await ears.listen([]) == 1
        # Leaving is told to the server and not waited for.
        assert 0 in [await client.command("PUBLISH", one, "perhaps") for _ in range(100)]
        assert await client.command("PUBLISH", two, "3") == 1
        await ear.until(heard=3)
        assert [payload for payload in ear.payloads if payload != b"perhaps"] == [b"1", b"2", b"3"]
        assert await ears.listen([one]) == 1
        assert await client.command("PUBLISH", one, "4") == 1
        assert ear.losses == 0


async def test_many_who_listen_at_once_share_the_link(server: RealServer, channel: bytes) -> None:
    async with listening(server.url) as (client, ears, ear):
        channels = [channel + b"%d" % at for at in range(100)]
        assert set(await asyncio.gather(*(ears.listen([each]) for each in channels))) == {1}
        for each in channels:
            assert await client.command("PUBLISH", each, "x") == 1
        await ear.until(heard=100)
        assert [message.channel for message in ear.heard] == channels


async def test_a_lost_link_is_told_and_the_next_one_has_another_number(server: RealServer, channel: bytes) -> None:
    async with listening(server.url) as (client, ears, ear):
        numbers = [await ears.listen([channel])]
        for at in range(10):
            await client.command("CLIENT", "KILL", "TYPE", "pubsub")
            await ear.until(losses=at + 1)
            numbers.append(await ears.listen([]))
            assert await client.command("PUBLISH", channel, "x") == 1, "what was listened to before is again"
        assert numbers == list(range(1, 12))
        await ear.until(heard=10)


async def test_a_link_that_is_lost_under_subscribing_is_made_again(server: RealServer, channel: bytes) -> None:
    async with listening(server.url) as (client, ears, _):
        await ears.listen([channel])
        for at in range(20):
            taking = asyncio.ensure_future(ears.listen([channel + b"%d" % at]))
            await asyncio.sleep(0)
            await client.command("CLIENT", "KILL", "TYPE", "pubsub")
            await taking
            await ears.listen([])
            assert await client.command("PUBLISH", channel + b"%d" % at, "x") == 1


async def test_whoever_is_cancelled_while_it_subscribes_disturbs_nobody(channel: bytes) -> None:
    """Confirmations carry no number: the next one would take the first's for its own."""
    with valkey_server() as own:
        async with listening(own.url, reply_timeout=60) as (client, ears, ear):
            await ears.listen([channel])
            own.freeze()
            taking = asyncio.ensure_future(ears.listen([channel + b"b"]))
            for _ in range(3):  # turns of the loop, in which it is written
                await asyncio.sleep(0)
            taking.cancel()
            await asyncio.wait([taking])
            other = asyncio.ensure_future(ears.listen([channel]))
            for _ in range(3):
                await asyncio.sleep(0)
            own.thaw()
            async with asyncio.timeout(20):
                await other
            assert await client.command("PUBLISH", channel, "x") == 1
            await ear.until(heard=1)


async def test_a_channel_that_is_refused_is_left_and_the_others_stay(server: RealServer, channel: bytes) -> None:
    server.execute("ACL", "SETUSER", "some", "on", ">x", "~*", "+@all", "resetchannels", f"&{channel.decode()}")
    try:
        async with listening(f"unix://some:x@{server.unix_path}") as (client, ears, ear):
            await ears.listen([channel])
            with pytest.raises(ServerError, match="NOPERM"):
                await ears.listen([b"forbidden"])
            await ears.listen([])
            await client.command("PUBLISH", channel, "x")
            await ear.until(heard=1)
    finally:
        server.execute("ACL", "DELUSER", "some")


async def test_resp2_cannot_listen(server: RealServer, channel: bytes) -> None:
    async with listening(server.url, resp=2) as (_, ears, _ear):
        with pytest.raises(RequiresResp3Error):
            await ears.listen([channel])


async def test_without_a_server_it_says_so_in_time_and_goes_on_with_the_next(channel: bytes) -> None:
    with valkey_server() as own:
        async with listening(own.url, reply_timeout=0.2) as (client, ears, ear):
            await ears.listen([channel])
            own.kill()
            await ear.until(losses=1)
            with pytest.raises(DisconnectedError):
                await ears.listen([])
            own.start()
            assert await ears.listen([]) == 2
            assert await client.command("PUBLISH", channel, "x") == 1
            await ear.until(heard=1)


async def test_closing_tells_whoever_listens(server: RealServer, channel: bytes) -> None:
    async with listening(server.url) as (client, ears, ear):
        await ears.listen([channel])
        await client.close()
        assert ears.is_closed
        await ear.until(losses=1)
        with pytest.raises(ClosedError):
            await ears.listen([])
        with pytest.raises(ClosedError):
            client.pubsub(ear.hear, ear.lose)


class TestOfPlainCode:
    def test_a_channel_is_added_to_a_subscription(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            messages.add(channel, channel + b"b")
            assert client.command("PUBLISH", channel + b"b", "x") == 1
            assert client.command("PUBLISH", channel, "y") == 1
            heard = [messages.get(timeout_ms=10_000) for _ in range(2)]
            assert [each and each.payload for each in heard] == [b"x", b"y"]

    def test_what_was_added_is_listened_to_on_the_next_link_too(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            messages.add(channel + b"b")
            for at in range(5):
                client.command("CLIENT", "KILL", "TYPE", "pubsub")
                assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is None, (
                    "it ends with the gap, not with the time"
                )
                assert messages.reconnects == at + 1
                assert client.command("PUBLISH", channel + b"b", "x") == 1
                assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is not None

    def test_a_channel_may_be_added_while_the_link_is_lost(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            client.command("CLIENT", "KILL", "TYPE", "pubsub")
            messages.add(channel + b"b")
            assert messages.get(timeout_ms=10_000, return_on_reconnect=True) is None
            assert client.command("PUBLISH", channel + b"b", "x") == 1

    def test_a_channel_that_is_refused_is_left(self, server: RealServer, channel: bytes) -> None:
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

    def test_a_message_ends_the_wait_of_another_thread(self, server: RealServer, channel: bytes) -> None:
        with SyncConnector(options(server.url)) as client, client.subscribe(channel) as messages:
            heard: list[PubSubMessage | None] = []
            reader = threading.Thread(
                target=lambda: heard.append(messages.get(timeout_ms=None, return_on_reconnect=True))
            )
            reader.start()
            assert client.command("PUBLISH", channel, "x") == 1
            reader.join(10)
            assert heard == [PubSubMessage(channel=channel, payload=b"x")]
