"""The local variables of a failed call are released after its hooks, without help from the garbage collector."""

import asyncio
import gc
import logging
import threading
import time
import traceback
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobFailedError, Snooze
from echomq.protocol import Failed, Finished
from echomq.tasks import BatchItem, Middleware, Retry
from echomq.testing import memory_app
from echomq.worker import Worker
from tests.integration.engine.worker import memory_tasks
from tests.integration.engine.worker.helpers import enqueue, wait_for_result
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, until


@dataclass(eq=False)
class Block:
    """Stands for a large value."""

    size: int = 1


class Device:
    """Frees a block with its last reference, as a GPU's allocator does."""

    def __init__(self) -> None:
        self.blocks: weakref.WeakSet[Block] = weakref.WeakSet()
        self.allocations = 0

    def allocate(self, size: int = 1) -> Block:
        self.blocks.add(block := Block(size))
        self.allocations += 1
        return block

    async def wait_until_free(self) -> None:
        await until(lambda: self.allocations and not self.blocks)


@pytest.fixture
def device() -> Iterator[Device]:
    gc.disable()
    yield Device()
    gc.enable()


def create_worker(app: EchoMQ, queue: str, **options: Any) -> Worker:
    return Worker(app, queue, options=fast_options(**options))


def fail_with(_block: Block) -> None:
    error = ValueError("in a cycle with this frame")
    raise error


def catch_failure(block: Block) -> ValueError:
    try:
        fail_with(block)
    except ValueError as error:
        return error
    raise AssertionError


def find_blocks(error: BaseException | None) -> list[Block]:
    frames = [frame for frame, _ in traceback.walk_tb(None if error is None else error.__traceback__)]
    return [value for frame in frames for value in frame.f_locals.values() if isinstance(value, Block)]


def end_call(how: str, block: Block) -> None:
    error: BaseException
    match how:
        case "cause":
            raise KeyError from catch_failure(block)
        case "context":
            error = KeyError()
            error.__context__ = catch_failure(block)
        case "group":
            error = ExceptionGroup("outer", [ExceptionGroup("inner", [catch_failure(block)])])
        case "retry":
            error = Retry(3600)
        case "snooze":
            error = Snooze(3600)
        case _:
            error = ValueError()
    raise error


@pytest.mark.parametrize("how", ["error", "cause", "context", "group", "retry", "snooze"])
@pytest.mark.parametrize("is_async", [False, True])
async def test_failed_call_releases_its_variables(
    app: EchoMQ, queue: str, device: Device, how: str, is_async: bool
) -> None:
    def in_thread() -> None:
        end_call(how, device.allocate())

    async def on_loop() -> None:
        end_call(how, device.allocate())

    task: Any = app.task(queue=queue, max_attempts=1)(on_loop if is_async else in_thread)
    async with running_worker(create_worker(app, queue)):
        await task.aenqueue()
        await device.wait_until_free()


@pytest.mark.parametrize("is_async", [False, True])
async def test_call_that_times_out_releases_its_variables(
    app: EchoMQ, queue: str, device: Device, is_async: bool
) -> None:
    def in_thread() -> None:
        _block = device.allocate()
        while True:
            time.sleep(0.01)

    async def on_loop() -> None:
        _block = device.allocate()
        await asyncio.Event().wait()

    task: Any = app.task(queue=queue, max_attempts=1, timeout=0.3)(on_loop if is_async else in_thread)
    async with running_worker(create_worker(app, queue)):
        with pytest.raises(JobFailedError):
            await (await task.aenqueue()).aresult(WAIT_TIMEOUT_S)
        await until(lambda: not device.blocks)


@pytest.mark.parametrize("how", ["final", "retried", "caught", "sleep"])
async def test_steps_release_their_variables(
    app: EchoMQ, queue: str, device: Device, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)  # A captured traceback would keep the lambdas, and what they have captured.

    @app.task(queue=queue, max_attempts=1 if how == "final" else 5, backoff=3600)
    def durable(ctx: Context) -> None:
        block = device.allocate()
        if how == "sleep":
            ctx.options(undo=lambda _: block.size).step("reserve", lambda: block.size)
            ctx.sleep("wait", 3600)
        try:
            ctx.options(max_attempts=2 if how == "retried" else 1).step("fail", lambda: fail_with(block))
        except ValueError:
            if how != "caught":
                raise

    async with running_worker(create_worker(app, queue)):
        await durable.aenqueue()
        await device.wait_until_free()


@pytest.mark.parametrize("has_hook", [False, True])
async def test_halves_of_a_batch_have_the_memory_of_the_failed_call(
    app: EchoMQ, queue: str, device: Device, has_hook: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.engine.worker.execution.executor._MAX_LOCALS_WAIT_S", WAIT_TIMEOUT_S, raising=False)
    sizes: list[int] = []

    class SlowHook(Middleware):
        async def on_retry(self, ctx: Context, error: BaseException) -> None:
            await asyncio.sleep(0.3)

    if has_hook:
        app.add_middleware(SlowHook())

    @app.batch_task(queue=queue, max_size=32, max_wait=3600, backoff=0)
    async def embed(items: list[BatchItem[int, None]]) -> None:
        sizes.append(len(items))
        _block = device.allocate(len(items))
        if sum(block.size for block in device.blocks) > 31:
            raise MemoryError

    handles = [await embed.aenqueue(number) for number in range(32)]
    async with running_worker(create_worker(app, queue)):
        for handle in handles:
            await handle.aresult(WAIT_TIMEOUT_S)
    assert sizes[0] == 32
    assert sum(sizes[1:]) == 32


async def test_exception_of_an_item_releases_the_variables_of_its_batch(
    app: EchoMQ, queue: str, device: Device
) -> None:
    @app.batch_task(queue=queue, max_size=2, max_attempts=1)
    def embed(items: list[BatchItem[int, None]]) -> None:
        block = device.allocate()
        items[0].set_exception(catch_failure(block))

    await embed.aenqueue(1)
    await embed.aenqueue(2)
    async with running_worker(create_worker(app, queue)):
        await device.wait_until_free()


async def test_every_hook_of_a_batch_sees_the_variables(app: EchoMQ, queue: str, device: Device) -> None:
    counts: list[int] = []
    turn = asyncio.Lock()

    class CountBlocks(Middleware):
        async def on_failure(self, ctx: Context, error: BaseException) -> None:
            async with turn:
                await asyncio.sleep(0.01)
                counts.append(len(find_blocks(error)))

    app.add_middleware(CountBlocks())

    @app.batch_task(queue=queue, max_size=3, max_wait=3600, max_attempts=1)
    def embed(_items: list[BatchItem[int, None]]) -> None:
        fail_with(device.allocate())

    for number in range(3):
        await embed.aenqueue(number)
    async with running_worker(create_worker(app, queue)):
        await device.wait_until_free()
    assert counts == [1, 1, 1]


async def test_slow_log_handler_sees_the_variables(app: EchoMQ, queue: str, device: Device) -> None:
    counts: list[int] = []
    may_continue = threading.Event()

    class SlowHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            may_continue.wait(WAIT_TIMEOUT_S)
            counts.append(len(find_blocks(record.exc_info[1] if record.exc_info else None)))

    @app.task(queue=queue, max_attempts=1)
    def fail() -> None:
        fail_with(device.allocate())

    worker, logger, handler = create_worker(app, queue), logging.getLogger("echomq.worker.dead"), SlowHandler()
    logger.addHandler(handler)
    try:
        async with running_worker(worker):
            await fail.aenqueue()
            await until(lambda: worker.stats.dead)
            may_continue.set()
            await device.wait_until_free()
    finally:
        logger.removeHandler(handler)
    assert counts == [1]


async def test_job_that_has_caught_a_shared_exception_goes_on(app: EchoMQ, queue: str, device: Device) -> None:
    shared, has_caught, may_return = ValueError(), asyncio.Event(), asyncio.Event()

    @app.task(queue=queue)
    async def survive() -> int:
        block = Block(7)
        try:
            raise shared
        except ValueError:
            has_caught.set()
        await may_return.wait()
        return block.size

    @app.task(queue=queue, max_attempts=1)
    async def fail() -> None:
        _block = device.allocate()
        await has_caught.wait()
        raise shared

    async with running_worker(create_worker(app, queue)):
        survivor = await survive.aenqueue()
        await fail.aenqueue()
        await device.wait_until_free()
        may_return.set()
        assert await survivor.aresult(WAIT_TIMEOUT_S) == 7


async def test_idle_worker_keeps_no_argument_or_result(app: EchoMQ, queue: str, device: Device) -> None:
    @app.task(queue=queue)
    def copy(block: Block) -> Block:
        device.blocks.add(block)
        return device.allocate()

    async with running_worker(create_worker(app, queue)):
        await copy.aenqueue(Block())
        await device.wait_until_free()


async def test_drain_keeps_the_variables_for_a_debugger(device: Device) -> None:
    app = EchoMQ()

    @app.task(max_attempts=1)
    def fail() -> None:
        fail_with(device.allocate())

    with memory_app(app) as test_app:
        await fail.aenqueue()
        with pytest.raises(ValueError, match="cycle") as raised:
            await test_app.adrain()
    assert find_blocks(raised.value)


@pytest.mark.slow
async def test_task_process_releases_the_variables(app: EchoMQ, queue: str) -> None:
    app._registry.add(task := memory_tasks.count_blocks_or_fail)
    async with running_worker(create_worker(app, queue, process_pool_size=1)):
        for how in ("error", "step"):
            failure = await wait_for_result(app, queue, await enqueue(app, queue, task, how))
            assert isinstance(failure, Failed)
            assert failure.error.startswith("ValueError")
            count = await wait_for_result(app, queue, await enqueue(app, queue, task, "count"))
            assert isinstance(count, Finished)
            assert count.result == b"0"
