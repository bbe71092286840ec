"""Switching an application between a real server and a test backend keeps their state separate."""

import asyncio
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq import EchoMQ, JobState, Worker
from echomq.app import state_of
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.tasks import Task
from echomq.testing import memory_app, private_server, server_app
from tests.faults.embedded.harness import StateDir
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_for_exit

QUEUE = "override"


class Project:
    """An application on a real server, with one task."""

    def __init__(self, app: EchoMQ) -> None:
        @app.task(queue=QUEUE)
        def double(number: int) -> int:
            return 2 * number

        self.app = app
        self.double: Task[[int], int] = double
        self.jobs: Jobs = app.jobs(QUEUE)


@pytest.fixture
def project(real_server: RealServer) -> Iterator[Project]:
    with EchoMQ(real_server.url) as app:
        project = Project(app)
        try:
            yield project
        finally:
            project.jobs.pause()
            project.jobs.obliterate(force=True)


def test_sync_api_returns_to_the_server(project: Project) -> None:
    outside = project.double.enqueue(1)
    node_id = project.jobs.mint().node
    with memory_app(project.app) as test:
        assert outside.status().state is JobState.ABSENT
        inside = project.double.enqueue(2)
        test.drain()
        assert inside.result(timeout=1) == 4
        test.clock.advance(10**9)
        assert state_of(project.app).session.server_clock.now_ms() == test.clock.unix_ms()
    assert outside.status().state is JobState.PENDING
    assert inside.status().state is JobState.ABSENT
    assert project.jobs.mint().node == node_id
    assert abs(state_of(project.app).session.server_clock.now_ms() - outside.job_id.minted_at_ms) < 3_600_000


async def test_async_api_switches_backends_within_one_event_loop(project: Project) -> None:
    async def run_on_server(number: int) -> int:
        async with Worker(project.app, QUEUE):
            handle = await project.double.aenqueue(number)
            value = await handle.aresult(timeout=20)
            assert (await asyncio.to_thread(handle.status)).state is JobState.COMPLETED
            return value

    assert await run_on_server(1) == 2
    with memory_app(project.app) as test:
        handle = await project.double.aenqueue(2)
        result = asyncio.create_task(handle.aresult())
        await handle.astatus()  # Give the waiter time to subscribe.
        await test.adrain()
        async with asyncio.timeout(10):  # Shorter than the 30s fallback poll, so a missed notification fails.
            assert await result == 4
    assert await run_on_server(3) == 6


def test_close_under_test_keeps_real_connections_open(project: Project) -> None:
    with memory_app(project.app):
        project.app.close()
        asyncio.run(project.app.aclose())

    async def enqueue() -> JobState:
        return (await (await project.double.aenqueue(1)).astatus()).state

    assert asyncio.run(enqueue()) is JobState.PENDING
    assert project.double.enqueue(1).status().state is JobState.PENDING


def test_drain_registers_schedules_declared_in_the_test() -> None:
    with memory_app() as test:

        @test.app.every(60)
        @test.app.task(name="tick", queue=QUEUE)
        def tick() -> None: ...

        test.drain()
        assert [stored.name for stored in test.app.schedules(QUEUE).list_all()] == ["tick"]


class Unregistered:
    """A type that could still be registered after the task is defined."""


def test_drain_reports_type_that_was_never_registered() -> None:
    app = EchoMQ("unix:///nowhere/at/all.sock")

    @app.every(60)
    @app.task(name="tick", queue=QUEUE)
    def tick(number: Unregistered | None = None) -> None: ...

    with memory_app(app) as test, pytest.raises(EchoMQError, match="Unregistered"):
        test.drain()


@pytest.mark.slow
def test_private_server_stops_on_exit() -> None:
    threads = set(threading.enumerate())
    with private_server() as server:
        with server_app(server.url) as test:
            test.app.jobs(QUEUE).enqueue(b"")
        pid = int(Path(server.url.removeprefix("unix://")).with_name("server.pid").read_text())
        os.kill(pid, 0)
        server.clear()
        with server_app(server.url) as test:
            assert test.app.jobs(QUEUE).counts()["pending"] == 0
    assert not set(threading.enumerate()) - threads
    with pytest.raises(EchoMQError):
        SyncConnector.connect(ConnectionOptions(url=server.url))
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


@pytest.mark.slow
def test_stopping_private_server_does_not_hide_the_error_of_its_block(monkeypatch: pytest.MonkeyPatch) -> None:
    context, rmdir = private_server(), os.rmdir
    directory = Path(context.__enter__().url.removeprefix("unix://")).parent
    daemon = StateDir(directory).daemon_pid()

    def rmdir_after_last_write(path: str, *, dir_fd: int | None = None) -> None:
        (directory / "last.log").touch()
        rmdir(path, dir_fd=dir_fd)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rmdir", rmdir_after_last_write)
        assert not context.__exit__(KeyError, KeyError(), None)
    wait_for_exit(daemon)
    shutil.rmtree(directory)
