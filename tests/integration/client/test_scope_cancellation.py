"""Tasks that are cancelled at the edge of a block (`async with app:`) leave the application fit for the next one."""

import asyncio
import threading

import pytest

from echomq import EchoMQ
from echomq.client.connections import ServerAddress
from echomq.connector.aio.connector import AsyncConnector
from echomq.errors import ClosedError
from tests.support.servers import RealServer

PATIENCE_S = 60


@pytest.fixture
def app(server: RealServer) -> EchoMQ:
    return EchoMQ(server.url)


async def request(app: EchoMQ, queue: str) -> None:
    async with app:
        await app.jobs(queue).enqueue(b"x")


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_a_cancel_as_the_node_number_is_returned_closes_all_the_same(app: EchoMQ, queue: str) -> None:
    async def cancelled() -> None:
        async with app:
            await app.jobs(queue).enqueue(b"x")
            leaving.cancel()

    leaving = asyncio.create_task(cancelled())
    await asyncio.wait([leaving])
    assert leaving.cancelled()
    with pytest.raises(ClosedError):
        await app.jobs(queue).enqueue(b"x")
    await request(app, queue)


async def test_a_cancel_as_the_client_closes_leaves_it_closed_and_the_next_block_open(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    close, clients = AsyncConnector.close, list[AsyncConnector]()

    async def cancelled(client: AsyncConnector) -> None:
        if not clients:
            clients.append(client)
            leaving.cancel()
            await turns(1)
        await close(client)

    monkeypatch.setattr(AsyncConnector, "close", cancelled)
    leaving = asyncio.create_task(request(app, queue))
    await asyncio.wait([leaving])
    assert leaving.cancelled()
    await request(app, queue)
    with pytest.raises(ClosedError):
        await clients[0].command("PING")


async def test_cancels_wait_for_the_thread_that_would_close_the_next_block(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def slow(_: ServerAddress) -> None:
        has_begun.set()
        may_end.wait(PATIENCE_S)

    monkeypatch.setattr(ServerAddress, "close", slow)
    leaving = asyncio.create_task(request(app, queue))
    assert await asyncio.to_thread(has_begun.wait, PATIENCE_S)
    for _ in range(2):
        leaving.cancel()
        await turns(5)
    following = asyncio.create_task(request(app, queue))
    await turns(5)
    may_end.set()
    await following
    assert leaving.cancelled()


async def test_who_is_cancelled_while_waiting_for_a_closing_begins_no_second_one(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second would end first and let the next block in, which the first then closes."""
    close, has_begun, may_end = AsyncConnector.close, asyncio.Event(), asyncio.Event()

    async def slow(client: AsyncConnector) -> None:
        has_begun.set()
        await may_end.wait()
        await close(client)

    monkeypatch.setattr(AsyncConnector, "close", slow)
    leaving = asyncio.create_task(request(app, queue))
    await has_begun.wait()
    entering = asyncio.create_task(request(app, queue))
    await turns(1)
    entering.cancel()
    await asyncio.wait([entering])
    may_end.set()
    async with app:
        await leaving
        await app.jobs(queue).enqueue(b"x")
