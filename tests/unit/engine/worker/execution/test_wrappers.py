"""Tasks whose outermost decorator is sync although the function is async."""

import asyncio
import functools
import os
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from echomq import EchoMQ
from echomq.engine.worker.attempt.outcome import RetryAction
from echomq.engine.worker.attempt.state import Event
from echomq.protocol import Completion
from echomq.tasks import BatchItem
from echomq.testing import memory_app
from tests.unit.engine.worker.execution import wrapped_tasks
from tests.unit.engine.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.engine.worker.execution.wrapped_tasks import blocking, passing

TENANT: ContextVar[str] = ContextVar("tenant")

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


def through_asgiref(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(**kwargs: Any) -> Any:
        return async_to_sync(function)(**kwargs)

    return wrapper


@pytest.mark.parametrize(
    ("decorator", "on_worker_loop"), [(blocking, False), (through_asgiref, False), (passing, True)]
)
async def test_wrapper_may_block_or_return_the_coroutine(
    harness: ExecutorHarness, decorator: Decorator, on_worker_loop: bool
) -> None:
    loops = []

    @harness.app.task(name="double")
    @passing
    @decorator
    async def double(number: int) -> int:
        loops.append(asyncio.get_running_loop())
        return 2 * number

    action = await harness.run(double, 4)
    assert isinstance(action, Completion)
    assert action.result == b"8"
    assert [loop is asyncio.get_running_loop() for loop in loops] == [on_worker_loop]


async def test_coroutine_sees_the_context_variables_of_its_wrapper(harness: ExecutorHarness) -> None:
    async def read() -> str:
        return TENANT.get()

    @functools.wraps(read)
    def wrapper() -> Any:
        TENANT.set("acme")
        return read()

    action = await harness.run(harness.app.task(name="read")(wrapper))
    assert isinstance(action, Completion)
    assert action.result == b'"acme"'


@pytest.mark.parametrize("error", [OSError(), StopIteration(), SystemExit(1)], ids=repr)
async def test_error_in_the_wrapper_fails_the_attempt(harness: ExecutorHarness, error: BaseException) -> None:
    @functools.wraps(wrapped_tasks.get_pid)
    def wrapper() -> Any:
        raise error

    assert isinstance(await harness.run(harness.app.task(wrapper)), RetryAction)


async def test_interrupted_job_keeps_its_slot_while_the_wrapper_blocks(harness: ExecutorHarness) -> None:
    started, may_return = threading.Event(), threading.Event()

    @harness.app.task(name="block")
    @blocking
    async def block() -> None:
        started.set()
        may_return.wait()

    job = harness.start(payload_for(block))
    try:
        await asyncio.to_thread(started.wait)
        harness.executor.stop(job, Event.RELEASE, "shutting down")
        for _ in range(10):
            await asyncio.sleep(0)
        assert job in harness.executor.running
    finally:
        may_return.set()
    await harness.action_for(job)


@pytest.mark.slow
async def test_wrappers_run_in_the_process_executor(harness: ExecutorHarness) -> None:
    tasks = [harness.register(task) for task in wrapped_tasks.app.registry]
    for task in tasks:
        action = await harness.run(task)
        assert isinstance(action, Completion)
        assert int(action.result or b"") != os.getpid()


def test_wrapped_process_tasks_can_be_drained() -> None:
    with memory_app(wrapped_tasks.app) as test:
        handles = [task.enqueue() for task in wrapped_tasks.app.registry]
        test.drain()
        assert [handle.result() for handle in handles] == [os.getpid()] * 2


@pytest.mark.parametrize("decorator", [blocking, passing])
def test_wrapped_batch_task(decorator: Decorator) -> None:
    app = EchoMQ("valkey://nowhere.invalid:1")

    @app.batch_task(name="double")
    @decorator
    async def double(items: list[BatchItem[int, int]]) -> None:
        for item in items:
            item.complete(2 * item.value)

    with memory_app(app) as test:
        handle = double.enqueue(4)
        test.drain()
        assert handle.result() == 8
