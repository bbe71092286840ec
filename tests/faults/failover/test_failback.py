"""A replica comes back and is promoted while the clients are idle, before the sentinels list it as healthy."""

import asyncio
import contextlib
from pathlib import Path

import pytest
import sqlalchemy as sa

from echomq import EchoMQ
from echomq.connector.options import DURABILITY_VARIABLE
from tests.faults.failover.test_default import prefer, promoting
from tests.faults.failover.test_outbox import RelayedShop
from tests.faults.failover.test_replicas import probing, recommended_sentinels
from tests.integration.features.transactions.shop import create_engine
from tests.support.topologies import Node, SentinelDeployment, wait_until

pytestmark = pytest.mark.slow


def cut_link(deployment: SentinelDeployment, replica: Node) -> None:
    """Disconnect a replica, and have the sentinels keep that view of it, as they do between two polls."""
    replica.call("CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong")
    replica.call("CLIENT", "KILL", "TYPE", "master")
    for sentinel in deployment.sentinels:
        wait_until(lambda s=sentinel: "b'err'" in str(s.call("SENTINEL", "REPLICAS", deployment.service)), "its view")  # type: ignore[misc]
    deployment.sentinels[-1].call("SENTINEL", "DEBUG", "info-period", 600_000)
    replica.call("ACL", "SETUSER", "default", "-info")


async def test_quick_failback_loses_no_confirmed_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with recommended_sentinels(down_after_ms=600_000) as deployment, contextlib.ExitStack() as stack:
        primary, returning = deployment.primary, deployment.replicas[0]
        prefer(deployment, returning)
        cut_link(deployment, returning)
        shops = []
        for level in ("replicated", ""):
            monkeypatch.setenv(DURABILITY_VARIABLE, level)
            engine = create_engine(sa.URL.create("sqlite", database=str(tmp_path / f"db{level}.sqlite3")))
            stack.callback(engine.dispose)
            shops.append(RelayedShop(deployment.url, engine))
            stack.callback(shops[-1].app.close)
            stack.callback(shops[-1].running_relay.close)
            shops[-1].order(0)
            shops[-1].relay_all()
        assert shops[0].complete_jobs() == [0, 0]

        async with probing(deployment.url) as idle, probing(deployment.url) as newcomer:
            await idle.wait_until_confirmed()
            returning.call("CONFIG", "SET", "masteruser", "", "masterauth", "")
            with primary.connect() as connection:
                connection.execute("SET", "other", 1)
                await asyncio.to_thread(wait_until, lambda: connection.execute("WAIT", 2, 100) == 2, "the replica")
            await asyncio.sleep(0.6)  # One interval between a client's checks of the sentinels.

            with promoting(deployment, returning):
                confirmations = [await idle.confirmations(), await newcomer.confirmations()]
                for number, shop in enumerate(shops, 1):
                    shop.order(number)
                    shop.relay()

        for shop in shops:
            shop.relay_all()
        with EchoMQ(deployment.node_url(returning)) as app:
            assert (confirmations, app.jobs("default").counts()["pending"]) == ([[False, False]] * 2, 2)
