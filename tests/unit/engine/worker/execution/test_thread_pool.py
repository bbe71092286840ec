"""Each function runs exactly once and as soon as a thread is free, even if the system refuses to start threads."""

import asyncio
import contextlib
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from echomq.engine.worker.execution import thread_pool
from echomq.engine.worker.execution.thread_pool import ThreadPool
from tests.unit.engine.worker.helpers import wait_until


@dataclass
class ThreadLimit:
    is_reached: bool = False
    failures: int = 0


@pytest.fixture
def limit(monkeypatch: pytest.MonkeyPatch) -> ThreadLimit:
    limit, real_start = ThreadLimit(), threading.Thread.start

    def start(thread: threading.Thread) -> None:
        if limit.is_reached:
            limit.failures += 1
            raise RuntimeError("can't start new thread")
        real_start(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr(thread_pool, "_RETRY_DELAY_S", 0.001)
    return limit


@pytest.fixture
async def pool() -> AsyncIterator[ThreadPool]:
    with contextlib.closing(ThreadPool(2, "pool")) as pool:
        yield pool


async def test_work_waits_for_existing_thread(
    limit: ThreadLimit, pool: ThreadPool, caplog: pytest.LogCaptureFixture
) -> None:
    proceed = threading.Event()
    first = asyncio.create_task(pool.run(lambda: proceed.wait(60)))
    await asyncio.sleep(0)
    limit.is_reached = True
    second = asyncio.create_task(pool.run(lambda: 2))
    await wait_until(lambda: limit.failures >= 3)
    assert not second.done()
    proceed.set()
    assert (await first, await second) == (True, 2)
    assert "can't start new thread" in caplog.messages[0]


async def test_first_thread_starts_once_limit_is_lifted(limit: ThreadLimit, pool: ThreadPool) -> None:
    calls: list[int] = []
    limit.is_reached = True
    results = asyncio.gather(*(pool.run(lambda: calls.append(1)) for _ in range(3)))
    await wait_until(lambda: limit.failures >= 3)
    assert not calls
    limit.is_reached = False
    await results
    assert calls == [1, 1, 1]


async def test_work_cancelled_while_queued_never_runs(limit: ThreadLimit, pool: ThreadPool) -> None:
    calls: list[int] = []
    limit.is_reached = True
    first = asyncio.create_task(pool.run(lambda: calls.append(1)))
    await wait_until(lambda: limit.failures > 0)
    first.cancel()
    limit.is_reached = False
    await pool.run(lambda: calls.append(2))
    assert calls == [2]


async def test_calls_submitted_together_do_not_wait_for_each_other() -> None:
    barrier = threading.Barrier(20, timeout=60)
    with contextlib.closing(ThreadPool(20, "pool")) as pool:
        for _ in range(3):  # The first round starts the threads, and the others wake them.
            assert sorted(await asyncio.gather(*(pool.run(barrier.wait) for _ in range(20)))) == list(range(20))


async def test_result_is_delivered_while_next_call_blocks() -> None:
    proceed = threading.Event()
    with contextlib.closing(ThreadPool(1, "pool")) as pool:
        quick, slow = asyncio.create_task(pool.run(lambda: 1)), asyncio.create_task(pool.run(lambda: proceed.wait(60)))
        assert await quick == 1
        proceed.set()
        assert await slow


async def test_failing_callback_does_not_hold_up_other_results() -> None:
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failures.append(context["exception"]))
    results: list[object] = []
    all_ran = threading.Event()
    with contextlib.closing(ThreadPool(1, "pool")) as pool:
        for number in range(3):
            pool.submit(abs, number, lambda number, _result: results.append(2 // number))
        pool.submit(threading.Event.set, all_ran, lambda _event, _result: None)
        all_ran.wait(60)  # Blocks the event loop, so that the results are delivered together.
        await wait_until(lambda: results == [2, 1])
    assert [type(error) for error in failures] == [ZeroDivisionError]


@pytest.mark.slow
def test_fork_runs_no_queued_call_and_open_pool_does_not_block_exit() -> None:
    script = """
import asyncio, os, threading
from echomq.engine.worker.execution.thread_pool import ThreadPool

async def main():
    pool, is_queued = ThreadPool(1, "pool"), threading.Event()

    def fork(_):
        is_queued.wait()
        if pid := os.fork():
            os.waitpid(pid, 0)
        else:
            threading.Timer(0.05, os._exit, [0]).start()

    pool.submit(fork, None, lambda *_: None)
    queued = asyncio.ensure_future(pool.run(lambda: os.write(1, b"ran")))
    await asyncio.sleep(0)
    is_queued.set()
    await queued

asyncio.run(main())
"""
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, check=True, timeout=60).stdout == b"ran"


async def test_hand_over_waits_for_the_thread_to_wake_up_but_not_for_the_call(
    pool: ThreadPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(thread_pool, "_MAX_HANDOVER_S", 3600)
    pool.hand_over()
    await pool.run(lambda: None)
    await wait_until(lambda: bool(pool._idle))
    may_return = threading.Event()
    pool.submit(may_return.wait, None, lambda _timeout, _result: None)
    pool.hand_over()
    is_waking = pool._is_waking
    may_return.set()
    assert not is_waking


async def test_threads_do_not_queue_up_to_wake_others(pool: ThreadPool) -> None:
    """A thread that waited for the lock once per call made a backlog of short calls start hundreds of threads."""
    started, proceed, finished = threading.Barrier(3), threading.Event(), threading.Semaphore(0)
    for _ in range(2):
        pool.submit(lambda _: (started.wait(60), proceed.wait(60)), None, lambda *_: None)
    started.wait(60)
    for _ in range(5):
        pool.submit(lambda _: finished.release(), None, lambda *_: None)
    with pool._lock:  # One thread waits for it with the first call, while the other runs the rest.
        proceed.set()
        assert all(finished.acquire(timeout=10) for _ in range(4))
    assert finished.acquire(timeout=10)


async def test_surplus_threads_clean_up_and_exit_once_they_are_idle() -> None:
    exited: list[int] = []

    class Connections:
        def close_connections(self) -> None:
            exited.append(threading.get_ident())

    pool = ThreadPool(4, "test", Connections())
    barrier, gate = threading.Barrier(4), threading.Event()

    def run() -> int:
        if barrier.wait() < 2:
            gate.wait()
        return threading.get_ident()

    with contextlib.closing(pool):
        calls = [asyncio.ensure_future(pool.run(run)) for _ in range(4)]
        await wait_until(lambda: sum(call.done() for call in calls) == 2)
        pool.resize(1)
        await wait_until(lambda: pool.thread_count == 2)
        gate.set()
        threads = await asyncio.gather(*calls)
        await wait_until(lambda: pool.thread_count == 1)
        assert {*exited, await pool.run(threading.get_ident)} == set(threads)
        assert len(exited) == 3
