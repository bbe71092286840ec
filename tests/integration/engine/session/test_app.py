"""Opening, closing and sharing the application."""

import asyncio
import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from echomq import ConnectionOptions, EchoMQ, JobState, Worker
from echomq._utils.errors import InvalidUrlError
from echomq.app import state_of
from echomq.errors import (
    ClosedError,
    ConnectionFailedError,
    DisconnectedError,
    InvalidOptionError,
    ProtocolVersionError,
    ResultTimeoutError,
)
from echomq.protocol import Enqueued
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python, wait_for_exit


@pytest.mark.slow
def test_successive_event_loops_leak_nothing(server: RealServer) -> None:
    """Sync-to-async bridges may run a new event loop for every call."""
    program = (
        "import asyncio, logging, os, sys\n"
        "from echomq import EchoMQ\n"
        "logging.getLogger('asyncio').setLevel(logging.ERROR)\n"  # Ignore slow-callback warnings.
        "app = EchoMQ(sys.argv[1])\n"
        "jobs = app.ajobs('loops')\n"
        "async def once(): await jobs.enqueue(b'x')\n"
        "asyncio.run(once())\n"
        "files = len(os.listdir('/dev/fd'))\n"
        "for _ in range(20): asyncio.run(once())\n"
        "assert len(os.listdir('/dev/fd')) == files, os.listdir('/dev/fd')\n"
    )
    run_python("-X", "dev", "-W", "error", "-c", program, server.url)


def test_shared_by_event_loops_in_several_threads(server: RealServer) -> None:
    app = EchoMQ(server.url)
    results: list[object] = []

    async def enqueue() -> None:
        results.extend(await asyncio.gather(*(app.ajobs("threads").enqueue(b"x") for _ in range(50))))

    threads = [threading.Thread(target=lambda: asyncio.run(enqueue())) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [type(verdict) for verdict in results] == [Enqueued] * 200
    app.close()


async def test_async_and_sync_calls_fail_after_aclose(server: RealServer) -> None:
    app = await EchoMQ(server.url).aopen()
    jobs, sync_jobs = app.ajobs("closed"), app.jobs("closed")
    await jobs.enqueue(b"x")
    await app.aclose()
    await app.aclose()
    with pytest.raises(ClosedError, match="Reopen it"):
        await jobs.enqueue(b"x")
    with pytest.raises(ClosedError, match="Reopen it"):
        sync_jobs.enqueue(b"x")


async def test_sync_close_also_closes_async_connections(server: RealServer) -> None:
    app = EchoMQ(server.url)
    jobs = app.ajobs("closed")
    await jobs.enqueue(b"x")
    await asyncio.to_thread(app.close)
    with pytest.raises(ClosedError, match="Reopen it"):
        await jobs.enqueue(b"x")


def test_tasks_work_after_reopening(server: RealServer) -> None:
    app = EchoMQ(server.url)

    @app.task(queue="again")
    async def double(number: int) -> int:
        return 2 * number

    async def main(number: int) -> None:
        for _ in range(2):  # Also reopen within the same loop.
            async with app, Worker(app):
                assert await (await double.aenqueue(number)).aresult(timeout=30) == 2 * number
            with pytest.raises(ClosedError):
                await double.aenqueue(number)

    for number in range(2):
        asyncio.run(main(number))
        with app:
            handle = double.enqueue(number)
            assert handle.status().state is JobState.PENDING
            with pytest.raises(ResultTimeoutError):
                handle.result(timeout=0.01)
            handle.cancel()
        with pytest.raises(ClosedError):
            double.enqueue(number)


def test_concurrent_reopening_from_threads(server: RealServer) -> None:
    app = EchoMQ(server.url)
    jobs = app.jobs("opened")
    jobs.enqueue(b"x")
    app.close()
    barrier = threading.Barrier(8)

    def enter() -> int:
        barrier.wait(30)
        return app.open().jobs("opened").counts()["pending"]

    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(lambda _: enter(), range(8))) == {1}
    app.close()


@pytest.mark.slow
def test_reopening_reattaches_to_embedded_server(tmp_path: Path) -> None:
    app = EchoMQ(home=tmp_path, environ={})
    for _ in range(2):
        with app:
            assert app.jobs("q").counts()["pending"] == 0


def test_reopening_never_repeats_job_ids(server: RealServer) -> None:
    app = EchoMQ(server.url)
    with app:
        first_session, first_id = state_of(app).session, app.jobs("q").mint()
    with app:
        assert state_of(app).session is not first_session
        assert state_of(app).session.node_id_lease is first_session.node_id_lease, (
            "a new minter could repeat ids within a millisecond"
        )
        assert app.jobs("q").mint() > first_id


def test_reply_timeout_limits_the_wait_for_an_unreachable_server() -> None:
    """With the default timeout, the call would sleep through its first reconnect delay and fail twice."""
    options = ConnectionOptions(reply_timeout=0.3, reconnect_delay=1)
    with contextlib.closing(EchoMQ("unix:///nowhere", connection=options)) as app:

        @app.task(queue="absent")
        def task() -> None: ...

        for _ in range(3):  # The circuit breaker answers the later calls.
            with pytest.raises(ConnectionFailedError):
                task.enqueue()
            (node,) = state_of(app).session.sync.connector()._nodes.values()
            assert node.backoff.failures == 1


def test_url_from_argument_options_or_environment(server: RealServer) -> None:
    options = ConnectionOptions(url=server.url)
    with EchoMQ(connection=options) as app:
        assert app.jobs("q").counts()["pending"] == 0
    with EchoMQ(environ={"ECHOMQ_URL": server.url}) as app:
        assert app.jobs("q").counts()["pending"] == 0
    with EchoMQ(server.url) as app:
        assert app.jobs("q").counts()["pending"] == 0
    with pytest.raises(InvalidOptionError, match="either EchoMQ or ConnectionOptions"):
        EchoMQ(server.url, connection=options)


def test_open_raises_if_unreachable(tmp_path: Path) -> None:
    with pytest.raises(DisconnectedError):
        EchoMQ(f"unix://{tmp_path}/nobody.sock").open()


@pytest.mark.slow
def test_failed_open_detaches_from_embedded_server(tmp_path: Path) -> None:
    with EchoMQ(home=tmp_path, environ={}) as app:
        assert app.jobs("q").counts()["pending"] == 0
        other = ConnectionOptions(version="echomq:9.0.0", accepted_versions=("echomq:9.*",))
        with pytest.raises(ProtocolVersionError), EchoMQ(connection=other, home=tmp_path, environ={}):
            pass
    assert _is_detached(tmp_path)


@pytest.mark.slow
async def test_cancelled_open_detaches_from_embedded_server(tmp_path: Path) -> None:
    async with EchoMQ(home=tmp_path, environ={}) as app:  # Keep the server running so that attaching is fast.
        assert (await app.ajobs("q").counts())["pending"] == 0
        for _ in range(20):
            opening = asyncio.ensure_future(EchoMQ(home=tmp_path, environ={}).__aenter__())
            await asyncio.sleep(0)
            opening.cancel()
            with pytest.raises(asyncio.CancelledError):
                await opening
    assert _is_detached(tmp_path)


@pytest.mark.slow
def test_works_in_forked_children(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs("forks")
        jobs.enqueue(b"parent")
        children = []
        for _ in range(4):
            pid = os.fork()
            if pid == 0:
                status = 1
                try:
                    results = [jobs.enqueue(b"child") for _ in range(1000)]
                    status = int(not all(jobs.get_job(verdict.job_id) for verdict in results))
                finally:
                    os._exit(status)
            children.append(pid)
        assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 4
        assert jobs.counts()["pending"] == 4001


def _is_detached(home: Path) -> bool:
    """Return whether this process has no open files in the state directory."""
    open_files = [Path(file.path) for file in psutil.Process().open_files()]
    return not any(path.is_relative_to(home) for path in open_files)


@pytest.mark.parametrize("url", ["", "http://x", "localhost:6379", "valkey://x/abc", 5, b"valkey://x"])
def test_rejects_invalid_url(url: str) -> None:
    with pytest.raises(InvalidUrlError):
        EchoMQ(url)


@pytest.mark.slow
def test_restarts_embedded_server_after_daemon_is_killed(tmp_path: Path) -> None:
    options = ConnectionOptions(reconnect_delay=60, max_reconnect_delay=60)  # Give up after one attempt.
    with EchoMQ(connection=options, embedded=True, home=tmp_path, environ={}) as app:
        jobs = app.jobs("q")
        jobs.enqueue(b"before")
        with state_of(app).session.create_sync_connector() as client:
            assert client.command("WAITAOF", 1, 0, 5000) == [1, 0]
        _kill_embedded(tmp_path)
        assert isinstance(jobs.enqueue(b"after"), Enqueued)
        assert jobs.counts()["pending"] == 2


def _kill_embedded(home: Path) -> None:
    """Kill the embedded daemon and then its server."""
    for command in (b"echomq.embedded.daemon", b"valkey-server"):
        for process in Path("/proc").iterdir():
            if not process.name.isdigit():
                continue
            with contextlib.suppress(OSError):
                line = (process / "cmdline").read_bytes()
                if command in line and (os.fsencode(home) in line or _has_cwd_in(process, home)):
                    os.kill(int(process.name), signal.SIGKILL)
                    wait_for_exit(int(process.name))


def _has_cwd_in(process: Path, home: Path) -> bool:
    return (process / "cwd").readlink().is_relative_to(home)
