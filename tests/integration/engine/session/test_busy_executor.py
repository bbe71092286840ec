"""The client keeps working when the application has saturated the loop's default executor."""

import asyncio
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq._utils.event_loop import run_in_thread
from echomq.engine.session import connections
from echomq.engine.session.connections import AsyncConnectionManager
from echomq.errors import DisconnectedError
from echomq.protocol import Enqueued
from tests.support.executor import saturated_executor
from tests.support.servers import RealServer, valkey_server


async def test_connect_and_close(server: RealServer) -> None:
    async with saturated_executor():
        app = EchoMQ(server.url)
        assert isinstance(await app.ajobs("busy").enqueue(b"x"), Enqueued)
        await app.aclose()


async def test_aclose_after_sync_use(server: RealServer) -> None:
    app = EchoMQ(server.url)
    app.jobs("busy").enqueue(b"x")
    async with saturated_executor():
        await app.aclose()


async def test_hostname_resolution() -> None:
    with valkey_server(tcp=True) as server:
        async with saturated_executor(), EchoMQ(f"valkey://localhost:{server.port}") as app:
            assert isinstance(await app.ajobs("busy").enqueue(b"x"), Enqueued)


async def test_call_times_out_without_server() -> None:
    app = EchoMQ("unix:///nowhere", connection=ConnectionOptions(reply_timeout=0.05))
    async with saturated_executor():
        for call in (app.ajobs("busy").counts(), app.ajobs("busy").enqueue(b"x")):
            with pytest.raises(DisconnectedError):
                await call
        await app.aclose()


async def test_failed_calls_reattach_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    running = peak = 0

    async def fake_run_in_thread(_: object) -> bool:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await asyncio.sleep(0)
        running -= 1
        return False

    monkeypatch.setattr(connections, "run_in_thread", fake_run_in_thread)
    connector = Mock(command=AsyncMock(side_effect=DisconnectedError("unreachable")))
    manager = AsyncConnectionManager(Mock(url=None), ConnectionOptions(), connector)
    results = await asyncio.gather(*[manager.command("PING") for _ in range(20)], return_exceptions=True)
    assert [type(result) for result in results] == [DisconnectedError] * 20
    assert peak == 1


async def test_run_in_thread_leaves_no_thread() -> None:
    before = threading.enumerate()
    assert await run_in_thread(threading.get_ident) not in {thread.ident for thread in before}
    with pytest.raises(KeyError):
        await run_in_thread({}.popitem)
    assert threading.enumerate() == before


async def test_run_in_thread_runs_inline_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail_to_start)
    assert await run_in_thread(threading.get_ident) == threading.get_ident()
