"""Failovers behind Sentinel and behind a DNS name.

The timeouts are longer than any test, so a connector can only recover by noticing the promotion.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Any

import pytest

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.errors import ConnectionFailedError, DisconnectedError, HandshakeError, OutcomeUnknownError, ServerError
from tests.integration.connector.adapters import (
    CONNECTOR_FACTORIES,
    Connector,
    ConnectorFactory,
    assert_subscribed_on,
    connect_error,
    open_connector,
)
from tests.support.errors import raises
from tests.support.servers import RealServer, valkey_server
from tests.support.tls import make_certificates
from tests.support.topologies import SentinelDeployment, sentinel_deployment, wait_until

NEVER_S = 600
PATIENT: dict[str, Any] = {"reply_timeout": NEVER_S, "connect_timeout": NEVER_S, "ping_interval": NEVER_S}


def assert_misconfigured(error: object) -> None:
    assert type(error) is ConnectionFailedError
    assert not error.is_transient


def open_both(url: str) -> tuple[AbstractAsyncContextManager[Connector], AbstractAsyncContextManager[Connector]]:
    first, second = (open_connector(factory, url, **PATIENT) for factory in CONNECTOR_FACTORIES.values())
    return first, second


async def write(client: Connector) -> None:
    """Increment a counter, repeating a write that was in flight on the failed primary."""
    with suppress(OutcomeUnknownError):
        await client.command("INCR", "writes")
        return
    await client.command("INCR", "writes")


@pytest.fixture(scope="module")
def sentinels() -> Iterator[SentinelDeployment]:
    with sentinel_deployment(
        password="data", sentinel_username="watcher", sentinel_password="other", failure_timeout_ms=600_000
    ) as deployment:
        yield deployment


class TestDiscovery:
    @pytest.mark.parametrize("resp", [2, 3])
    async def test_finds_the_primary(self, factory: ConnectorFactory, sentinels: SentinelDeployment, resp: int) -> None:
        async with open_connector(factory, sentinels.url, resp=resp) as client:
            assert await client.command("SET", "key", "1") == b"OK"
            assert [node.port for node in await client.primaries()] == [sentinels.primary.port]

    @pytest.mark.slow
    async def test_skips_a_frozen_sentinel(self, factory: ConnectorFactory, sentinels: SentinelDeployment) -> None:
        sentinels.sentinels[0].freeze()
        try:
            async with open_connector(factory, sentinels.url, **PATIENT | {"connect_timeout": 5}) as client:
                await write(client)
        finally:
            sentinels.sentinels[0].thaw()

    async def test_wrong_service_name(self, factory: ConnectorFactory, sentinels: SentinelDeployment) -> None:
        url = sentinels.url.replace(f"/{sentinels.service}", "/typo")
        assert_misconfigured(await connect_error(factory, url))
        async with open_connector(factory, url, reply_timeout=NEVER_S) as client:
            with raises(ConnectionFailedError, match="typo", is_transient=False, is_fatal=False):
                await client.command("PING")

    async def test_wrong_sentinel_password(self, factory: ConnectorFactory, sentinels: SentinelDeployment) -> None:
        error = await connect_error(factory, sentinels.url.replace("=other", "=data"))
        assert isinstance(error, HandshakeError)
        assert error.step == "auth"
        assert "sentinel_password" in str(error)

    @pytest.mark.parametrize("resp", [2, 3])
    async def test_plain_url_of_a_sentinel_says_what_to_write(
        self, factory: ConnectorFactory, sentinels: SentinelDeployment, resp: int
    ) -> None:
        error = await connect_error(factory, f"valkey://watcher:other@{sentinels.sentinels[0].address}", resp=resp)
        assert_misconfigured(error)
        assert "valkey+sentinel://" in str(error)

    async def test_sentinel_url_of_a_server(self, factory: ConnectorFactory, sentinels: SentinelDeployment) -> None:
        url = f"sentinel://{sentinels.primary.address}/main?sentinel_password=data"
        assert_misconfigured(await connect_error(factory, url))

    async def test_unreachable_sentinels(self, factory: ConnectorFactory) -> None:
        async with open_connector(factory, "sentinel://127.0.0.1:1,127.0.0.1:2/main", reply_timeout=0.5) as client:
            with pytest.raises(DisconnectedError):
                await client.command("PING")


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    ["freeze", pytest.param("kill", marks=pytest.mark.extended), pytest.param("manual", marks=pytest.mark.extended)],
)
async def test_every_connection_moves_to_the_promoted_replica(fault: str) -> None:
    with sentinel_deployment(failure_timeout_ms=1000) as deployment:
        first, second = open_both(deployment.url)
        async with (
            first as one,
            second as other,
            one.subscribe("one") as one_subscriber,
            other.subscribe("other") as other_subscriber,
            AsyncConnector(ConnectionOptions(url=deployment.url, **PATIENT)) as worker,
        ):
            await asyncio.gather(write(one), write(other))
            old, poller = deployment.primary, worker.long_poll(b"wake")
            parked = asyncio.ensure_future(poller.park(NEVER_S * 1000))
            await asyncio.to_thread(wait_until, lambda: old.info("clients")["blocked_clients"] == "1", "BLPOP")

            if fault == "manual":
                await asyncio.to_thread(deployment.switch_over)
            else:
                old.freeze() if fault == "freeze" else old.kill()
                await asyncio.gather(write(one), write(other))
            new = await asyncio.to_thread(deployment.wait_for_promotion, old)

            await assert_subscribed_on(new, one_subscriber, b"one")
            await assert_subscribed_on(new, other_subscriber, b"other")
            assert await parked is None
            new.call("LPUSH", "wake", "token")
            assert await poller.park(NEVER_S * 1000) == b"token"
            new.call("SET", "writes", 0)
            await asyncio.gather(write(one), write(other))
            assert new.call("GET", "writes") == b"2"


@pytest.mark.slow
async def test_last_known_primary_is_used_while_no_sentinel_responds(caplog: pytest.LogCaptureFixture) -> None:
    with sentinel_deployment() as deployment:
        first, second = open_both(deployment.url)
        async with first as one, second as other:
            await asyncio.gather(write(one), write(other))
            primary = deployment.primary
            for sentinel in deployment.sentinels:
                sentinel.kill()
            while sum(record.levelname == "WARNING" for record in caplog.records) < 2:
                await asyncio.gather(write(one), write(other))
                await asyncio.sleep(0.02)
            primary.call("CLIENT", "KILL", "TYPE", "normal")
            await asyncio.gather(write(one), write(other))


@pytest.mark.extended
async def test_failover_with_tls(tmp_path: Path) -> None:
    with sentinel_deployment(
        tls=make_certificates(tmp_path), password="data", sentinel_password="other", failure_timeout_ms=1000
    ) as deployment:
        first, second = open_both(deployment.url)
        async with first as one, second as other:
            await asyncio.gather(write(one), write(other))
            deployment.primary.freeze()
            await asyncio.gather(write(one), write(other))


@pytest.mark.parametrize("fault", ["kill", "demote"])
async def test_name_that_moves_to_a_new_primary(
    factory: ConnectorFactory, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    resolve = socket.getaddrinfo
    with valkey_server(tcp=True) as old, valkey_server(tcp=True) as new:
        target: RealServer = old

        def getaddrinfo(host: str, port: int, *args: Any, **kwargs: Any) -> Any:
            if host == "primary.test" and not kwargs.get("flags"):
                host, port = "127.0.0.1", target.port
            return resolve(host, port, *args, **kwargs)

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        async with open_connector(factory, "valkey://primary.test", **PATIENT) as client:
            await write(client)
            target = new
            if fault == "kill":
                old.kill()
            else:
                old.execute("REPLICAOF", "127.0.0.1", str(new.port))
                with raises(ServerError, code="READONLY"):
                    await write(client)
            await write(client)
            assert new.execute("GET", "writes") == b"$1\r\n1\r\n"
