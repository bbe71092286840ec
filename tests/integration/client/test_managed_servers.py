"""Producers on a managed server: across a network, through an outage, in short-lived processes and at its limits."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.connector.dispatch import AnyCall
from echomq.connector.sync.connection import SyncConnection
from tests.support.servers import RealServer
from tests.support.topologies import wait_until


def test_eight_threads_enqueue_in_two_round_trips(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    exchange = SyncConnection.exchange

    def slow_exchange(connection: SyncConnection, calls: Sequence[AnyCall], *args: Any, **kwargs: Any) -> Any:
        sizes.append(len(calls))
        wait_until(lambda: sum(sizes) + len(group._open.calls) >= 8, "the other threads")
        return exchange(connection, calls, *args, **kwargs)

    with EchoMQ(server.url) as app, ThreadPoolExecutor(8) as pool, monkeypatch.context() as patch:
        jobs = app.jobs(queue)
        jobs.enqueue(b"first")
        [group] = app.session_manager.current.sync.connector()._groups.values()
        patch.setattr(SyncConnection, "exchange", slow_exchange)
        assert len({verdict.job_id for verdict in pool.map(jobs.enqueue, [b"x"] * 8)}) == 8
    assert len(sizes) <= 2
