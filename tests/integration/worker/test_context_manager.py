"""A worker that runs beside a block of code."""

import asyncio

import pytest

from echomq import EchoMQ, JobFailedError, Worker
from echomq.errors import AlreadyRunningError, InvalidTaskError


async def test_a_worker_runs_beside_a_block_and_ends_with_it(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def double(number: int) -> int:
        return 2 * number

    @app.task(queue=queue, max_attempts=1)
    def fail(number: int) -> int:
        raise LookupError(f"nothing at {number}")

    for _ in range(2):  # it can be run again
        async with Worker(app, queue) as worker:
            assert await (await double.enqueue(21)).result(timeout=30) == 42
            with pytest.raises(JobFailedError, match="LookupError: nothing at 7"):
                await (await fail.enqueue(7)).result(timeout=30)
        assert worker.running == 0
        assert worker.stats.completed == 1


async def test_results_of_a_thousand_jobs_come_as_they_end(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def double(number: int) -> int:
        return 2 * number

    async with Worker(app, queue):
        handles = await double.enqueue_many([(number,) for number in range(1_000)])
        async with asyncio.timeout(20):  # long before all are asked about again
            results = await asyncio.gather(*(handle.result() for handle in handles))
    assert results == [2 * number for number in range(1_000)]


async def test_an_error_of_the_block_is_what_leaves_it(app: EchoMQ, queue: str) -> None:
    with pytest.raises(LookupError, match="ours"):
        async with Worker(app, queue):
            raise LookupError("ours")


async def test_a_worker_that_goes_down_ends_the_block_with_its_error(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def later(value: "Undefined") -> None: ...  # type: ignore[name-defined]  # noqa: F821 - that is the case

    with pytest.raises(InvalidTaskError, match="Undefined"):
        async with Worker(app, queue):
            await asyncio.Event().wait()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


async def test_a_block_that_is_cancelled_stops_the_worker(app: EchoMQ, queue: str) -> None:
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
    assert repr(worker)
    async with worker:  # it is free again
        pass


async def test_it_cannot_run_beside_two_blocks(app: EchoMQ, queue: str) -> None:
    async with Worker(app, queue) as worker:
        with pytest.raises(AlreadyRunningError):
            async with worker:
                pass
