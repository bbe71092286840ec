"""A single address leads to a promoted replica, while the old primary stays up and keeps its connections."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from echomq import Durability, EchoMQ
from echomq.app import state_of
from echomq.connector.topology import router, sources
from tests.integration.connector.adapters import CONNECTOR_FACTORIES, open_connector
from tests.support.failover import FailoverPair
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.topologies import sentinel_deployment, wait_until

URL = "valkey://primary.test"


class NameServer:
    """Points `primary.test` at one of two servers. Each stores its own name under the key `server`."""

    def __init__(self, old: RealServer, new: RealServer) -> None:
        self.old, self.new = old, new
        self.error: OSError | None = None
        self.is_responsive = threading.Event()
        self.is_responsive.set()
        self.lookups = 0
        self.target = ("127.0.0.1", old.port)
        self._resolve = socket.getaddrinfo
        old.execute("SET", "server", "old")
        new.execute("SET", "server", "new")

    def move(self) -> None:
        self.target = ("0.0.0.0", self.new.port)  # Another IP address that leads to this machine.

    def rotate(self) -> None:
        self.target = ("0.0.0.0" if self.target[0] == "127.0.0.1" else "127.0.0.1", self.old.port)

    def getaddrinfo(self, host: str, port: int, *args: Any, **kwargs: Any) -> Any:
        if host != "primary.test":
            return self._resolve(host, port, *args, **kwargs)
        self.lookups += 1
        assert self.is_responsive.wait(WAIT_TIMEOUT_S)
        if self.error is not None:
            raise self.error
        return self._resolve(*self.target, *args, **kwargs)


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    with valkey_server(tcp=True) as old, valkey_server(tcp=True) as new:
        server = NameServer(old, new)
        monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
        monkeypatch.setattr(router, "_LOOKUP_INTERVAL_S", 0.1)
        yield server
        server.is_responsive.set()


def noop() -> None:
    pass


def wait_for_refresh_to_be_due(app: EchoMQ) -> None:
    shared = state_of(app).session.address.router
    assert shared is not None
    wait_until(lambda: shared.seconds_until_refresh() <= 0, "the next lookup to be due")


@pytest.mark.parametrize("api", CONNECTOR_FACTORIES)
async def test_subscription_that_never_fails_follows_the_name(names: NameServer, api: str) -> None:
    async with open_connector(CONNECTOR_FACTORIES[api], URL) as client, client.subscribe("news") as subscriber:
        assert await client.command("GET", "server") == b"old"
        names.move()
        received = asyncio.ensure_future(subscriber.next())
        await asyncio.to_thread(wait_until, lambda: names.new.execute("PUBLISH", "news", "x") == b":1\r\n", "a reader")
        assert (await received).payload == b"x"
        assert await client.command("GET", "server") == b"new"


async def test_all_connectors_follow_the_one_that_has_failed(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router, "_LOOKUP_INTERVAL_S", 600)
    async with EchoMQ(URL) as app:
        session = state_of(app).session
        async with session.create_async_connector() as renewals:
            readers = (session.aio, renewals)
            assert [await reader.command("GET", "server") for reader in readers] == [b"old", b"old"]
            client_id = session.sync.command("CLIENT", "ID")
            names.move()
            names.old.execute("CLIENT", "KILL", "ID", str(client_id))
            assert session.sync.command("GET", "server") == b"new"
            assert [await reader.command("GET", "server") for reader in readers] == [b"new", b"new"]


@pytest.mark.slow
async def test_name_that_rotates_among_one_servers_addresses_fails_no_call(names: NameServer) -> None:
    async with EchoMQ(URL) as app:
        connections = state_of(app).session.aio
        client_id = await connections.command("CLIENT", "ID")
        names.rotate()
        assert await connections.command("BLPOP", "empty", 1) is None  # The next lookup comes while it waits.
        assert await connections.command("CLIENT", "ID") != client_id


@pytest.mark.parametrize("api", ["sync", "new loop"])
def test_first_call_of_an_idle_process_goes_to_the_new_primary(names: NameServer, api: str) -> None:
    with EchoMQ(URL) as app:
        session = state_of(app).session
        assert session.sync.command("GET", "server") == b"old"
        names.move()
        wait_for_refresh_to_be_due(app)
        read = ("GET", "server")
        assert (session.sync.command(*read) if api == "sync" else asyncio.run(session.aio.command(*read))) == b"new"


@pytest.mark.parametrize("fault", ["error", pytest.param("silence", marks=pytest.mark.slow)])
def test_open_connection_outlives_the_name_server(names: NameServer, fault: str) -> None:
    with EchoMQ(URL) as app:
        connections = state_of(app).session.sync
        client_id, names.lookups = connections.command("CLIENT", "ID"), 0
        if fault == "error":
            names.error = socket.gaierror(socket.EAI_AGAIN, "down")
        else:
            names.is_responsive.clear()
        for _ in range(2):
            wait_for_refresh_to_be_due(app)
            assert connections.command("CLIENT", "ID") == client_id
        assert names.lookups == (2 if fault == "error" else 1)


@pytest.mark.slow
def test_sync_call_does_not_wait_for_the_lookup_of_a_sentinel(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "_RECONNECT_INTERVAL_S", 0)
    with sentinel_deployment() as deployment:
        names.target = ("127.0.0.1", deployment.sentinels[0].port)
        with EchoMQ(f"valkey+sentinel://primary.test/{deployment.service}") as app:
            connections = state_of(app).session.sync
            client_id, names.lookups = connections.command("CLIENT", "ID"), 0
            names.is_responsive.clear()
            wait_for_refresh_to_be_due(app)
            assert connections.command("CLIENT", "ID") == client_id
            assert names.lookups == 1


@pytest.mark.slow
@pytest.mark.parametrize("api", ["sync", "async"])
async def test_unconfirmed_writes_lead_past_a_load_balancer(
    pair: FailoverPair, monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    monkeypatch.setattr(router, "_RECONNECT_INTERVAL_S", 1)
    async with EchoMQ(pair.url, durability=Durability("replicated", timeout=0.5)) as app:
        task, session = app.task(name="noop")(noop), state_of(app).session

        async def enqueue_and_read() -> list[object]:
            await (asyncio.to_thread(task.enqueue) if api == "sync" else task.aenqueue())
            return [session.sync.command("GET", "server"), await session.aio.command("GET", "server")]

        assert await enqueue_and_read() == [None, None]
        await asyncio.to_thread(pair.detach)
        await asyncio.to_thread(pair.promote, keeps_connections=True)
        pair.primary.execute("SET", "server", "new")
        assert await enqueue_and_read() == [b"new", b"new"]
        assert (await app.ajobs("default").counts())["pending"] == 2
