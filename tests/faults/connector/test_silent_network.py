"""Connections and addresses that go silent. `make chaos` has the same faults on a real network."""

import asyncio
import socket
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from echomq.connector.aio import connection as async_connection
from echomq.connector.sync import connector as sync_connector
from tests.integration.connector.adapters import AsyncAdapter, ConnectorFactory, open_connector
from tests.support.proxy import fault_proxy
from tests.support.servers import valkey_server
from tests.support.topologies import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("ping_interval", [30, 0.2], ids=["before the routine ping", "during it"])
async def test_call_on_a_forgotten_connection_runs_once(
    factory: ConnectorFactory, monkeypatch: pytest.MonkeyPatch, ping_interval: float
) -> None:
    for module in (async_connection, sync_connector):
        monkeypatch.setattr(module, "MAX_UNCHECKED_IDLE_S", 0.1)
    with valkey_server() as server, fault_proxy(server.unix_path) as proxy:
        async with open_connector(factory, proxy.url, ping_interval=ping_interval) as client:
            client_id = await client.command("CLIENT", "ID")
            await asyncio.sleep(0.3)
            assert await client.command("CLIENT", "ID") == client_id, "a live connection is kept"
            proxy.silence_connections()
            await asyncio.sleep(0.3)
            assert await client.command("INCR", "calls", reply_timeout_ms=4000) == 1


async def test_routine_ping_does_not_replace_the_check_before_a_call() -> None:
    with valkey_server() as server, fault_proxy(server.unix_path, records=True) as proxy:
        async with open_connector(AsyncAdapter, proxy.url, ping_interval=1) as client:
            await client.command("GET", "calls")
            await asyncio.to_thread(wait_until, lambda: b"+PONG" in b"".join(proxy.traffic or ()), "a routine ping")
            await asyncio.sleep(0.1)
            proxy.silence_connections()
            assert await client.command("INCR", "calls") == 1


@pytest.fixture
def black_hole() -> Iterator[int]:
    """A port that drops connection attempts, because its backlog is full."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield listener.getsockname()[1]


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems treat a full backlog differently")
async def test_second_address_of_a_name_is_tried_in_time_and_then_first(
    factory: ConnectorFactory, monkeypatch: pytest.MonkeyPatch, black_hole: int
) -> None:
    resolve, connect, attempts = socket.getaddrinfo, socket.socket.connect, []
    with valkey_server(tcp=True) as server, monkeypatch.context() as patch:

        def getaddrinfo(*_: object, **kwargs: Any) -> Any:
            return [found for port in (black_hole, server.port) for found in resolve("127.0.0.1", port, **kwargs)]

        def record(sock: socket.socket, address: Any) -> None:
            if sock.family == socket.AF_INET:
                attempts.append(address[1])
            connect(sock, address)

        patch.setattr(socket, "getaddrinfo", getaddrinfo)
        patch.setattr(socket.socket, "connect", record)
        for _ in range(2):
            async with open_connector(factory, "valkey://two.test") as client:
                assert await client.command("PING") == b"PONG"
        assert attempts == [black_hole, server.port, server.port]
