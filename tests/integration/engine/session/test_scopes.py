"""Reference counting of nested and concurrent `with app:` scopes."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.errors import ClosedError, HandshakeError
from tests.support.errors import raises
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python

TIMEOUT_S = 60


@pytest.fixture
def app(server: RealServer) -> EchoMQ:
    return EchoMQ(server.url)


def test_inner_scope_does_not_close(app: EchoMQ, queue: str) -> None:
    with app:
        with app:
            app.jobs(queue).enqueue(b"inner")
        app.jobs(queue).enqueue(b"outer")
    with pytest.raises(ClosedError, match="Reopen it"):
        app.jobs(queue).enqueue(b"after")


async def test_async_and_sync_scopes_share_one_count(app: EchoMQ, queue: str) -> None:
    async with app:
        async with app:
            with app:
                await app.ajobs(queue).enqueue(b"inner")
            await app.ajobs(queue).enqueue(b"between")
        await app.ajobs(queue).enqueue(b"outer")
    with pytest.raises(ClosedError, match="Reopen it"):
        await app.ajobs(queue).enqueue(b"after")


def test_scope_in_another_thread_keeps_app_open(app: EchoMQ, queue: str) -> None:
    has_entered, has_left = threading.Event(), threading.Event()

    def other() -> None:
        with app:
            has_entered.set()
            assert has_left.wait(TIMEOUT_S)
            app.jobs(queue).enqueue(b"x")

    with ThreadPoolExecutor(1) as threads:
        with app:
            done = threads.submit(other)
            assert has_entered.wait(TIMEOUT_S)
        has_left.set()
        done.result(TIMEOUT_S)
    with pytest.raises(ClosedError):
        app.jobs(queue).enqueue(b"x")


def test_concurrent_scopes_never_see_a_closed_app(app: EchoMQ, queue: str) -> None:
    async def in_loop() -> None:
        for _ in range(10):
            async with app:
                await app.ajobs(queue).enqueue(b"x")

    def in_thread(number: int) -> None:
        if number % 2:
            asyncio.run(in_loop())
            return
        for _ in range(10):
            with app:
                app.jobs(queue).enqueue(b"x")

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(in_thread, range(6)))
    with app:
        assert app.jobs(queue).counts()["pending"] == 60


async def test_async_scope_reopens_after_sync_scope(app: EchoMQ, queue: str) -> None:
    with app:
        await app.ajobs(queue).enqueue(b"before")
    async with app:
        for _ in range(3):
            await app.ajobs(queue).enqueue(b"after")
            assert state_of(app).session.is_connected


def test_explicit_close_resets_the_count(app: EchoMQ, queue: str) -> None:
    with app:
        app.close()
        with pytest.raises(ClosedError):
            app.jobs(queue).enqueue(b"x")
    with app, app:
        app.jobs(queue).enqueue(b"x")
    with pytest.raises(ClosedError):
        app.jobs(queue).enqueue(b"x")


def test_failed_enter_leaves_app_closed(server: RealServer) -> None:
    app = EchoMQ(f"{server.url}?username=nobody&password=wrong")
    for _ in range(2):
        with raises(HandshakeError, step="auth"), app:
            pass
    with pytest.raises(ClosedError):
        app.jobs("q").enqueue(b"x")


PROGRAM = """
import asyncio
from echomq import EchoMQ, Worker
from echomq.worker import WorkerOptions

app = EchoMQ(queue="entered")

@app.task
def second(number: int) -> int:
    return number

@app.task
def in_thread(number: int) -> None:
    with app:
        second.enqueue(number)

@app.task
async def in_loop(number: int) -> None:
    async with app:
        await second.aenqueue(number)

@app.task(executor="process")
def in_process(number: int) -> None:
    with app:
        second.enqueue(number)

@app.task(executor="process")
def later_in_process(number: int) -> None:
    second.enqueue(number)

async def main() -> None:
    async with Worker(app, options=WorkerOptions(concurrency=1)) as worker:
        for task in (in_thread, in_loop, in_process, later_in_process):
            print(await (await task.aenqueue(1)).aresult(timeout=60))
        while worker.stats.completed < 8:
            await asyncio.sleep(0.01)
    print(await (await second.aenqueue(1)).acancel())

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
def test_task_may_enter_the_app_of_its_worker(server: RealServer, tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    *values, cancelled = run_python(str(program), ECHOMQ_URL=server.url)
    assert values == ["None"] * 4
    assert "Cancelled" in cancelled
