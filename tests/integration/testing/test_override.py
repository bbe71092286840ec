"""What an application had before a block it has again afterwards, and nothing of the one is seen in the other."""

import asyncio
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq import EchoMQ, Worker
from echomq.client._sync.jobs import SyncJobs
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError
from echomq.protocol.states import JobState
from echomq.tasks import Task
from echomq.testing import memory_app, private_server, server_app
from tests.support.servers import RealServer

QUEUE = "replaced"


class Program:
    """A program with an application on a real server."""

    def __init__(self, app: EchoMQ) -> None:
        @app.task(queue=QUEUE)
        def double(number: int) -> int:
            return 2 * number

        self.app = app
        self.double: Task[[int], int] = double
        self.jobs: SyncJobs = app.jobs_sync(QUEUE)


@pytest.fixture
def program(real_server: RealServer) -> Iterator[Program]:
    with EchoMQ(real_server.url) as app:
        program = Program(app)
        try:
            yield program
        finally:
            program.jobs.pause()
            program.jobs.obliterate(force=True)


def test_plain_code_is_on_the_server_again(program: Program) -> None:
    outside = program.double.enqueue_sync(1)
    held = program.jobs.mint().node
    with memory_app(program.app) as test:
        assert outside.status_sync().state is JobState.ABSENT
        inside = program.double.enqueue_sync(2)
        test.drain_sync()
        assert inside.result_sync(timeout=1) == 4
        test.clock.advance(10**9)
        assert program.app.session.server_clock.now_ms_sync() == test.clock.unix_ms()
    assert outside.status_sync().state is JobState.PENDING
    assert inside.status_sync().state is JobState.ABSENT
    assert program.jobs.mint().node == held
    assert abs(program.app.session.server_clock.now_ms_sync() - outside.job_id.minted_at_ms) < 3_600_000


async def test_one_event_loop_goes_from_one_to_the_other_and_back(program: Program) -> None:
    async def on_the_server(number: int) -> int:
        async with Worker(program.app, QUEUE):
            handle = await program.double.enqueue(number)
            answer = await handle.result(timeout=20)
            assert (await asyncio.to_thread(handle.status_sync)).state is JobState.COMPLETED, (
                "the other face sees it too"
            )
            return answer

    assert await on_the_server(1) == 2
    with memory_app(program.app) as test:
        handle = await program.double.enqueue(2)
        result = asyncio.create_task(handle.result())
        await handle.status()  # meanwhile whoever waits has begun to listen
        await test.drain()
        async with asyncio.timeout(10):  # who hears nothing asks again after half a minute only
            assert await result == 4
    assert await on_the_server(3) == 6


def test_closing_it_in_the_block_does_not_close_it_afterwards(program: Program) -> None:
    with memory_app(program.app):
        program.app.close()
        asyncio.run(program.app.aclose())

    async def enqueue() -> JobState:
        return (await (await program.double.enqueue(1)).status()).state

    assert asyncio.run(enqueue()) is JobState.PENDING
    assert program.double.enqueue_sync(1).status_sync().state is JobState.PENDING


def test_a_schedule_that_is_declared_in_the_block_is_registered_by_the_drain() -> None:
    with memory_app() as test:

        @test.app.every(60)
        @test.app.task(queue=QUEUE)
        def tick() -> None: ...

        test.drain_sync()
        assert [stored.name for stored in test.app.schedules_sync(QUEUE).list_all()] == ["tick"]


def test_a_hint_that_cannot_be_read_yet_is_told_by_the_drain() -> None:
    app = EchoMQ("unix:///nowhere/at/all.sock")

    @app.every(60)
    @app.task(queue=QUEUE)
    def tick(number: "Nowhere" = 1) -> None: ...  # type: ignore[name-defined]  # noqa: F821 - what is refused

    with memory_app(app) as test, pytest.raises(EchoMQError, match="Nowhere"):
        test.drain_sync()


def test_the_private_server_is_gone_after_its_block() -> None:
    threads = set(threading.enumerate())
    with private_server() as server:
        with server_app(server.url) as test:
            test.app.jobs_sync(QUEUE).enqueue(b"")
        pid = int(Path(server.url.removeprefix("unix://")).with_name("server.pid").read_text())
        os.kill(pid, 0)
        server.clear()
        with server_app(server.url) as test:
            assert test.app.jobs_sync(QUEUE).counts()["pending"] == 0
    assert not set(threading.enumerate()) - threads
    with pytest.raises(EchoMQError):
        SyncConnector.connect(ConnectionOptions(url=server.url))
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
