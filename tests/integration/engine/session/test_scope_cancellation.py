"""Cancellation while entering or exiting `async with app:` must leave the application usable."""

import asyncio
import threading

import pytest

from echomq import EchoMQ
from echomq.connector.aio.connector import AsyncConnector
from echomq.engine.session.connections import ServerAddress
from echomq.errors import ClosedError
from tests.support.servers import RealServer

TIMEOUT_S = 60


@pytest.fixture
def app(server: RealServer) -> EchoMQ:
    return EchoMQ(server.url)


async def request(app: EchoMQ, queue: str) -> None:
    async with app:
        await app.ajobs(queue).enqueue(b"x")


async def run_iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_cancel_during_node_id_release_still_closes(app: EchoMQ, queue: str) -> None:
    async def cancelled() -> None:
        async with app:
            await app.ajobs(queue).enqueue(b"x")
            exiting.cancel()

    exiting = asyncio.create_task(cancelled())
    await asyncio.wait([exiting])
    assert exiting.cancelled()
    with pytest.raises(ClosedError):
        await app.ajobs(queue).enqueue(b"x")
    await request(app, queue)


async def test_cancel_during_connector_close_still_closes(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    close, clients = AsyncConnector.close, list[AsyncConnector]()

    async def cancelled(client: AsyncConnector) -> None:
        if not clients:
            clients.append(client)
            exiting.cancel()
            await run_iterations(1)
        await close(client)

    monkeypatch.setattr(AsyncConnector, "close", cancelled)
    exiting = asyncio.create_task(request(app, queue))
    await asyncio.wait([exiting])
    assert exiting.cancelled()
    await request(app, queue)
    with pytest.raises(ClosedError):
        await clients[0].command("PING")


async def test_cancel_is_deferred_until_disconnect_finishes(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, may_finish = threading.Event(), threading.Event()

    def slow(_: ServerAddress) -> None:
        started.set()
        may_finish.wait(TIMEOUT_S)

    monkeypatch.setattr(ServerAddress, "close", slow)
    exiting = asyncio.create_task(request(app, queue))
    assert await asyncio.to_thread(started.wait, TIMEOUT_S)
    for _ in range(2):
        exiting.cancel()
        await run_iterations(5)
    next_request = asyncio.create_task(request(app, queue))
    await run_iterations(5)
    may_finish.set()
    await next_request
    assert exiting.cancelled()


async def test_cancelled_enter_does_not_start_a_second_close(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second close could finish first and admit a new scope while the first is still running."""
    close, started, may_finish = AsyncConnector.close, asyncio.Event(), asyncio.Event()

    async def slow(client: AsyncConnector) -> None:
        started.set()
        await may_finish.wait()
        await close(client)

    monkeypatch.setattr(AsyncConnector, "close", slow)
    exiting = asyncio.create_task(request(app, queue))
    await started.wait()
    entering = asyncio.create_task(request(app, queue))
    await run_iterations(1)
    entering.cancel()
    await asyncio.wait([entering])
    may_finish.set()
    async with app:
        await exiting
        await app.ajobs(queue).enqueue(b"x")
