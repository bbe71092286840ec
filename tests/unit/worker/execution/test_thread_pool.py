"""Functions run in threads, also where the machine starts no more of them: none is forgotten, and none runs twice."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from echomq.worker.execution import thread_pool
from echomq.worker.execution.thread_pool import ThreadPool
from tests.unit.worker.helpers import wait_until


class Machine:
    """Starts threads, or does not."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full = False
        self.refusals = 0
        start = threading.Thread.start

        def starts(thread: threading.Thread) -> None:
            if self.is_full:
                self.refusals += 1
                raise RuntimeError("can't start new thread")
            start(thread)

        monkeypatch.setattr(threading.Thread, "start", starts)
        monkeypatch.setattr(thread_pool, "_RETRY_DELAY_S", 0.001)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(monkeypatch)


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2) as made:
        yield made


async def test_what_finds_no_thread_waits_for_those_there_are(
    machine: Machine, pool: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    threads, gate = ThreadPool(pool, "mail"), threading.Event()
    first = threads.submit(gate.wait)
    machine.is_full = True
    second = threads.submit(lambda: 2)
    await wait_until(lambda: machine.refusals >= 3)
    assert not second.done()
    gate.set()
    assert (await first, await second) == (True, 2)
    assert caplog.records[0].getMessage() == (
        "queue mail: jobs wait for threads that run other ones, or for the next attempt to start one:"
        " can't start new thread"
    )


async def test_where_there_is_no_thread_at_all_one_is_started_as_soon_as_that_can_be(
    machine: Machine, pool: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    ran: list[int] = []
    machine.is_full = True
    futures = [ThreadPool(pool, "mail").submit(lambda: ran.append(1)) for _ in range(3)]
    await wait_until(lambda: machine.refusals >= 9)
    assert not ran
    machine.is_full = False
    for future in futures:
        await future
    assert ran == [1, 1, 1]


async def test_what_is_cancelled_while_it_waits_never_runs(machine: Machine, pool: ThreadPoolExecutor) -> None:
    ran: list[int] = []
    threads = ThreadPool(pool, "mail")
    machine.is_full = True
    first = threads.submit(lambda: ran.append(1))
    first.cancel()
    await asyncio.sleep(0)  # which the pool's own future hears of in the next turn
    machine.is_full = False
    await threads.submit(lambda: ran.append(2))
    assert ran == [2]
