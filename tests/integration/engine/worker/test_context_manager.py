"""Tests for `async with Worker(...)`."""

import asyncio

import pytest

from echomq import EchoMQ, JobFailedError, Worker
from echomq.errors import InvalidTaskError, UsageError


async def test_worker_runs_for_duration_of_block(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def double(number: int) -> int:
        return 2 * number

    @app.task(queue=queue, max_attempts=1)
    def fail(number: int) -> int:
        raise LookupError(f"nothing at {number}")

    for _ in range(2):  # The app can be reused by another worker.
        async with Worker(app, queue) as worker:
            assert await (await double.aenqueue(21)).aresult(timeout=30) == 42
            with pytest.raises(JobFailedError, match="LookupError: nothing at 7"):
                await (await fail.aenqueue(7)).aresult(timeout=30)
        assert worker.running == 0
        assert worker.stats.completed == 1


async def test_many_results_are_delivered_by_notification(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def double(number: int) -> int:
        return 2 * number

    async with Worker(app, queue):
        handles = await double.aenqueue_many([(number,) for number in range(1_000)])
        async with asyncio.timeout(20):  # Shorter than the interval of the fallback poll.
            results = await asyncio.gather(*(handle.aresult() for handle in handles))
    assert results == [2 * number for number in range(1_000)]


async def test_exception_in_block_propagates(app: EchoMQ, queue: str) -> None:
    with pytest.raises(LookupError, match="from the block"):
        async with Worker(app, queue):
            raise LookupError("from the block")


class Unregistered:
    """A type that could still be registered after the task is defined."""


async def test_worker_crash_interrupts_block_with_its_exception(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def broken(value: Unregistered) -> None: ...

    with pytest.raises(InvalidTaskError, match="Unregistered"):
        async with Worker(app, queue):
            await asyncio.Event().wait()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


async def test_cancelling_block_stops_worker(app: EchoMQ, queue: str) -> None:
    worker = Worker(app, queue)
    inside = asyncio.Event()

    async def block() -> None:
        async with worker:
            inside.set()
            await asyncio.Event().wait()

    running = asyncio.ensure_future(block())
    await inside.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    assert repr(worker) == f"Worker({queue})"
    async with worker:  # It can be entered again.
        pass


async def test_worker_cannot_be_entered_twice(app: EchoMQ, queue: str) -> None:
    async with Worker(app, queue) as worker:
        with pytest.raises(UsageError, match="already running"):
            async with worker:
                pass
