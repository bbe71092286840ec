"""How whoever awaits results is told of them: by messages over one connection more, however many wait."""

import asyncio
import os
import socket
import threading
import time
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq.client.results import async_waiter, sync_waiter
from echomq.errors import ResultNotFoundError, ResultTimeoutError
from echomq.protocol.records import StoredJob
from echomq.tasks import JobHandle
from tests.integration.client.helpers import define_double, define_no_result, run_ready_jobs
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import run_python

PATIENCE_S = 120.0
"""However busy the machine is."""


@pytest.fixture
def asks_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have nobody ask about all again after half a minute, so that an end that was not told is waited for in vain."""
    for room in (async_waiter, sync_waiter):
        monkeypatch.setattr(room, "ASK_AGAIN_S", 3_600.0)


def is_watched(app: EchoMQ, handle: JobHandle[Any]) -> bool:
    """Whether somebody waits for a job, as its row tells."""
    row = app.jobs_sync(handle.definition.queue).get_job(handle.job_id)
    return isinstance(row, StoredJob) and bool(row.watchers)


async def until_watched(app: EchoMQ, *handles: JobHandle[Any]) -> None:
    for handle in handles:
        await asyncio.to_thread(until_watched_sync, app, handle)


def until_watched_sync(app: EchoMQ, *handles: JobHandle[Any]) -> None:
    until = time.monotonic() + 30
    for handle in handles:
        while not is_watched(app, handle):
            assert time.monotonic() < until
            time.sleep(0.001)  # the server gives no signal


def connections(server: RealServer, name: str) -> int:
    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect(server.unix_path)
        peer.sendall(b"CLIENT LIST\r\n")
        heard = b""
        while b"\r\n" not in heard or len(heard) < int(heard[1 : heard.index(b"\r\n")]):
            heard += peer.recv(65536)
    return heard.count(b" name=%b " % name.encode())


@pytest.mark.usefixtures("asks_once")
async def test_ten_thousand_awaited_results_take_one_more_connection(server: RealServer, queue: str) -> None:
    named = ConnectionOptions(url=server.url, client_name=queue)
    with EchoMQ(server.url) as other:
        async with EchoMQ(connection=named) as app:
            queues = [f"{queue}-{at}" for at in range(4)]
            handles: list[JobHandle[int]] = []
            for each in queues:
                task = app.task(queue=each, name=each)(_double)
                other.task(queue=each, name=each)(_double)
                handles += await task.enqueue_many([(number,) for number in range(2_500)])
            assert connections(server, queue) == 1
            waiting = [asyncio.ensure_future(handle.result()) for handle in handles]
            await until_watched(other, *handles[::500])
            assert connections(server, queue) == 2
            for each in queues:
                assert await asyncio.to_thread(run_ready_jobs, other, each) == 2_500
            async with asyncio.timeout(PATIENCE_S):
                assert sum(await asyncio.gather(*waiting)) == 4 * sum(range(0, 5_000, 2))
            assert connections(server, queue) == 2


def _double(number: int) -> int:
    return 2 * number


@pytest.mark.usefixtures("asks_once")
def test_the_threads_of_a_program_share_one_more_connection(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync_waiter, "_LEADER_POLL_S", 60.0)  # a leader is woken, it does not look up
    named = ConnectionOptions(url=server.url, client_name=queue)
    with EchoMQ(server.url) as other, EchoMQ(connection=named) as app:
        queues = [f"{queue}-{at}" for at in range(4)]
        handles = []
        for each in queues:
            task = app.task(queue=each, name=each)(_double)
            other.task(queue=each, name=each)(_double)
            handles += task.enqueue_many_sync([(number,) for number in range(8)])
        results: list[int] = []
        waiting = [lambda one=each: results.append(one.result_sync()) for each in handles]
        threads = [threading.Thread(target=each, daemon=True) for each in waiting]
        for thread in threads:
            thread.start()
        until_watched_sync(other, *handles)
        assert connections(server, queue) == 2
        for each in queues:
            assert run_ready_jobs(other, each) == 8
        for thread in threads:
            thread.join(PATIENCE_S)
        assert sorted(results) == sorted(4 * list(range(0, 16, 2)))
        assert connections(server, queue) == 2


@pytest.mark.usefixtures("asks_once")
async def test_what_a_lost_link_missed_is_asked_for(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = define_double(app, queue)
        for number in range(20):
            handle = await task.enqueue(number)
            waiting = asyncio.ensure_future(handle.result())
            await until_watched(app, handle)
            await asyncio.to_thread(server.execute, "CLIENT", "KILL", "TYPE", "pubsub")
            await asyncio.to_thread(run_ready_jobs, app, queue)
            async with asyncio.timeout(PATIENCE_S):
                assert await waiting == 2 * number


@pytest.mark.usefixtures("asks_once")
def test_what_a_lost_link_missed_is_asked_for_in_plain_code(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url) as app:
        task = define_double(app, queue)
        for number in range(5):
            handle = task.enqueue_sync(number)
            results: list[int] = []
            waiting = threading.Thread(target=lambda one=handle, to=results: to.append(one.result_sync()), daemon=True)
            waiting.start()
            until_watched_sync(app, handle)
            server.execute("CLIENT", "KILL", "TYPE", "pubsub")
            run_ready_jobs(app, queue)
            waiting.join(PATIENCE_S)
            assert results == [2 * number]


@pytest.mark.usefixtures("asks_once")
async def test_a_result_too_long_for_a_message_is_asked_for(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:

        @app.task(queue=queue)
        def long(times: int) -> str:
            return "x" * times

        handle = await long.enqueue(100_000)
        waiting = [asyncio.ensure_future(handle.result()), asyncio.ensure_future(asyncio.to_thread(handle.result_sync))]
        await until_watched(app, handle)
        await asyncio.to_thread(run_ready_jobs, app, queue)
        async with asyncio.timeout(PATIENCE_S):
            assert await asyncio.gather(*waiting) == ["x" * 100_000] * 2


async def test_whoever_waits_is_told_that_the_job_was_removed(server: RealServer, queue: str) -> None:
    """Also of a task that keeps no results, whose job could else as well be done."""
    async with EchoMQ(server.url) as app:
        handle = await define_no_result(app, queue).enqueue(1)
        waiting = asyncio.ensure_future(handle.result())
        await until_watched(app, handle)
        await handle.cancel()
        with pytest.raises(ResultNotFoundError, match="removed, or cancelled"):
            await waiting


async def test_where_no_messages_can_be_had_results_come_all_the_same(queue: str) -> None:
    with valkey_server() as server:
        old = ConnectionOptions(url=server.url, resp=2)
        server.execute("ACL", "SETUSER", "mute", "on", ">x", "~*", "+@all", "resetchannels")
        mute = ConnectionOptions(url=f"unix://mute:x@{server.unix_path}")
        for options in (old, mute):
            async with EchoMQ(connection=options) as app:
                handle = await define_double(app, queue).enqueue(21)
                waiting = [asyncio.ensure_future(handle.result(30)), *_in_threads(handle, 2)]
                await asyncio.sleep(0.05)
                await asyncio.to_thread(run_ready_jobs, app, queue)
                assert await asyncio.gather(*waiting) == [42] * 3


def _in_threads(handle: JobHandle[int], count: int) -> list["asyncio.Future[int]"]:
    return [asyncio.ensure_future(asyncio.to_thread(handle.result_sync, 30)) for _ in range(count)]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_waits_over_a_connection_of_its_own(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url) as app:
        task = define_double(app, queue)
        first = task.enqueue_sync(1)
        with pytest.raises(ResultTimeoutError):
            first.result_sync(timeout=0.01)
        run_ready_jobs(app, queue)
        assert first.result_sync() == 2  # it listens from here on
        second = task.enqueue_sync(2)
        children = []
        for _ in range(3):
            pid = os.fork()
            if pid == 0:
                status = 1
                try:
                    status = int(second.result_sync(timeout=30) != 4)
                finally:
                    os._exit(status)
            children.append(pid)
        run_ready_jobs(app, queue)
        assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 3
        assert second.result_sync() == 4


def test_loops_that_wait_one_after_the_other_leave_nothing_behind(server: RealServer) -> None:
    program = (
        "import asyncio, gc, logging, os, sys\n"
        "from echomq import EchoMQ, ResultTimeoutError\n"
        "logging.getLogger('asyncio').setLevel(logging.ERROR)\n"
        "app = EchoMQ(sys.argv[1])\n"
        "@app.task(queue='loops')\n"
        "def double(number: int) -> int: return 2 * number\n"
        "async def once():\n"
        "    try: await (await double.enqueue(1)).result(timeout=0.02)\n"
        "    except ResultTimeoutError: return\n"
        "    raise AssertionError\n"
        "asyncio.run(once())\n"
        "files = len(os.listdir('/proc/self/fd'))\n"
        "for _ in range(10): asyncio.run(once())\n"
        "assert len(os.listdir('/proc/self/fd')) == files, os.listdir('/proc/self/fd')\n"
        "app.blocking_jobs('loops').drain()\n"
        "gc.collect()\n"
        "loops = [each for each in gc.get_objects() if isinstance(each, asyncio.AbstractEventLoop)]\n"
        "assert len(loops) <= 1, loops\n"
        "app.close()\n"
    )
    run_python("-X", "dev", "-W", "error", "-c", program, server.url)
