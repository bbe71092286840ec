"""Producers on a managed server: across a network, through an outage, in short-lived processes and at its limits."""

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq.app import state_of
from echomq.connector.dispatch import AnyCall
from echomq.connector.sync.connection import SyncConnection
from echomq.errors import ConnectionFailedError, DisconnectedError, ValidationError
from echomq.features.events import job_stream
from echomq.protocol import Cancelled, Enqueued
from tests.support.servers import RealServer, valkey_server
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
        [group] = state_of(app).backend.sessions.current.sync.connector()._groups.values()
        patch.setattr(SyncConnection, "exchange", slow_exchange)
        assert len({verdict.job_id for verdict in pool.map(jobs.enqueue, [b"x"] * 8)}) == 8
    assert len(sizes) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("is_sync", [True, False])
async def test_enqueues_fail_at_once_after_the_first_failure(is_sync: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.engine.session.breaker._PROBE_WAIT_S", 60)
    with valkey_server(exclusive=True) as server:
        async with EchoMQ(server.url, connection=ConnectionOptions(reply_timeout=0.5), enqueue_retry_timeout=0) as app:

            async def enqueue() -> object:
                return await (asyncio.to_thread(app.jobs("q").enqueue, b"") if is_sync else app.ajobs("q").enqueue(b""))

            state_of(app).session.retry_timeout_s = 60
            await enqueue()
            await asyncio.to_thread(server.stop)
            state_of(app).session.retry_timeout_s = 0
            with pytest.raises(ConnectionFailedError):
                await enqueue()
            state_of(app).session.retry_timeout_s = 3600
            for _ in range(2):
                with pytest.raises(DisconnectedError):
                    await enqueue()
            server.start()
            assert isinstance(await enqueue(), Enqueued)


def test_producers_enqueue_while_every_node_id_is_leased() -> None:
    with valkey_server() as server:
        server.execute("ZADD", "{emq}:nodes", *(str(part) for node in range(1024) for part in (2**50, node)))
        for _ in range(3):
            with EchoMQ(server.url) as app:
                assert isinstance(app.jobs("q").enqueue(b""), Enqueued)


@pytest.mark.parametrize("is_sync", [True, False])
async def test_connection_limit_is_named_and_waited_out(is_sync: bool) -> None:
    with valkey_server(tcp=True, exclusive=True) as server, contextlib.closing(EchoMQ(server.url)) as admin:
        state_of(admin).session.sync.command("CONFIG", "SET", "maxclients", "1")
        app = EchoMQ(f"valkey://127.0.0.1:{server.port}")
        session = state_of(app).session
        with pytest.raises(DisconnectedError, match="maxclients") as raised:
            session.sync.connector(connect=True) if is_sync else await session.aio.connector(connect=True)
        assert raised.value.is_transient
        await app.aclose()


@pytest.mark.parametrize("shards", [1, 3])
def test_handle_from_an_id_finds_a_job_on_another_queue(server: RealServer, queue: str, shards: int) -> None:
    with EchoMQ(server.url, namespace=queue, shards={"urgent": shards}) as app:
        send, other = (app.task(name=name)(do_nothing) for name in ("send", "other"))
        job_id = send.options(queue="urgent").enqueue().job_id
        assert (send.handle(job_id).status().state, send.handle(job_id).status().queue) == ("pending", "urgent")
        with pytest.raises(ValidationError, match="belongs to task"):
            other.handle(job_id).cancel()
        assert send.handle(job_id).cancel() == Cancelled(job_id)
        assert send.handle(job_id).status().state == "cancelled"


def do_nothing(text: str = "") -> None: ...


@pytest.mark.parametrize("is_sync", [True, False])
async def test_following_an_idle_job_does_not_read_its_payload_again(
    is_sync: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_stat(name: str) -> int:
        return int(str(server.execute("INFO", "stats")).partition(f"{name}:")[2].partition("\\")[0])

    monkeypatch.setattr(job_stream, "_POLL_INTERVAL_S", 0.001)
    with valkey_server(exclusive=True) as server:
        async with EchoMQ(server.url) as app:
            job = await app.task(do_nothing).aenqueue(secrets.token_hex(400_000))

            async def follow() -> list[Any]:
                return (
                    await asyncio.to_thread(list, job.events()) if is_sync else [each async for each in job.aevents()]
                )

            following = asyncio.create_task(follow())
            await asyncio.to_thread(wait_until, lambda: read_stat("keyspace_hits") > 100, "many polls")
            await job.acancel()
            assert [event.status.state for event in await following] == ["pending", "cancelled"]
            assert read_stat("total_net_output_bytes") < 2_000_000
