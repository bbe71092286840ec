"""When a process ends by itself, with a worker that only says how it stands."""

import asyncio
from collections.abc import Sequence
from typing import Any, cast

import pytest

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.worker import Worker as TaskWorker
from echomq.worker.runtime.exit import ExitReason, WorkerExitCode
from echomq.worker.runtime.monitors import enforce_memory_limit, run_monitors, stop_when_idle
from echomq.worker.stats import ConsumerHealth


class Worker:
    """Says what it is told to say, and counts what it is asked."""

    def __init__(self) -> None:
        self.stands: list[ConsumerHealth] = []
        self.stops = 0
        self.looks = asyncio.Semaphore(0)

    @property
    def is_stopping(self) -> bool:
        return self.stops > 0

    def vitals(self) -> Sequence[ConsumerHealth]:
        self.looks.release()
        return self.stands

    def stop(self) -> None:
        self.stops += 1

    async def looked_at(self, times: int) -> None:
        async with asyncio.timeout(60):
            for _ in range(times):
                await self.looks.acquire()


def stands(*, answered_ms: int, is_idle: bool = True) -> ConsumerHealth:
    return ConsumerHealth(
        queue="mail", last_fetch_ms=0, last_successful_fetch_ms=answered_ms, has_capacity=True, is_idle=is_idle
    )


def made() -> tuple[Worker, TaskWorker, ExitReason]:
    worker = Worker()
    return worker, cast("TaskWorker", worker), ExitReason(cast("TaskWorker", worker))


async def test_a_burst_ends_only_when_an_ask_sent_since_all_ended_brought_nothing() -> None:
    worker, as_worker, ending = made()
    before_ms = SYSTEM_CLOCK.monotonic_ms()
    later_ms = before_ms + 3_600_000
    async with run_monitors(ending, [stop_when_idle(as_worker, ending, stall_ms=1)]):
        await worker.looked_at(3)  # nothing has begun
        worker.stands = [stands(answered_ms=before_ms - 1), stands(answered_ms=later_ms)]
        await worker.looked_at(5)  # one of the answers is older than the rest
        worker.stands = [stands(answered_ms=later_ms), stands(answered_ms=later_ms, is_idle=False)]
        await worker.looked_at(5)  # one is at work
        assert worker.stops == 0
        worker.stands = [stands(answered_ms=later_ms), stands(answered_ms=later_ms)]
        async with asyncio.timeout(60):
            while not worker.stops:
                await worker.looks.acquire()
                await asyncio.sleep(0)
    assert (ending.message, ending.code) == ("nothing is left to do", WorkerExitCode.OK)


async def test_a_limit_that_is_met_while_it_stops_already_does_not_hurry_it() -> None:
    worker, _, ending = made()
    worker.stop()
    await enforce_memory_limit(1, ending)
    assert (worker.stops, ending.message, ending.code) == (1, "told to", WorkerExitCode.OK)


async def test_a_part_that_fails_ends_the_process_and_says_so(caplog: pytest.LogCaptureFixture) -> None:
    worker, _, ending = made()
    failed = asyncio.Event()

    async def fails() -> Any:
        failed.set()
        raise ZeroDivisionError

    async with run_monitors(ending, [fails()]):
        await failed.wait()
        await asyncio.sleep(0)
    assert (worker.stops, ending.code) == (1, WorkerExitCode.FAILED)
    assert "a part of the process failed" in caplog.text
