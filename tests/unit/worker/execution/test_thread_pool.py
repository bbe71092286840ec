"""Each function runs exactly once, even if the system temporarily refuses to start threads."""

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from echomq.worker.execution import thread_pool
from echomq.worker.execution.thread_pool import ThreadPool
from tests.unit.worker.helpers import wait_until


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
    with ThreadPoolExecutor(2) as executor:
        yield ThreadPool(executor, "mail")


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
    await wait_until(lambda: limit.failures >= 9)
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
