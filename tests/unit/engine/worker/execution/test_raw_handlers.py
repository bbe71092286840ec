"""Tests for running `Worker.raw` handlers on the event loop and in threads."""

import asyncio
import functools
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest

from echomq import Context, current_job
from echomq.engine.worker.attempt.outcome import (
    AckAction,
    BuryAction,
    ReleaseAction,
    RetryAction,
)
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.invoke import RawHandler
from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
    completion,
)
from tests.unit.engine.worker.helpers import make_job_id, wait_until

async_and_sync = pytest.mark.parametrize("is_async", [True, False], ids=["async", "sync"])


class Panic(BaseException):
    pass


class AsyncCallable:
    async def __call__(self, ctx: Context) -> bytes:
        return b"done"


async def return_argument(result: bytes, _ctx: Context) -> bytes:
    return result


async def run_handler(harness: ExecutorHarness, handler: Callable[[Context], Any], *, is_async: bool) -> AckAction:
    async def async_handler(ctx: Context) -> Any:
        return handler(ctx)

    harness.raw_handler = async_handler if is_async else handler
    return await harness.run_payload(b"\x00payload")


def raising(error: BaseException) -> Callable[[Context], None]:
    def handler(ctx: Context) -> None:
        raise error

    return handler


@async_and_sync
@pytest.mark.parametrize("result", [b"", b"\x00\xff", None])
async def test_bytes_and_none_are_valid_results(harness: ExecutorHarness, is_async: bool, result: bytes | None) -> None:
    assert await run_handler(harness, lambda _: result, is_async=is_async) == completion(result, 60_000)


@async_and_sync
@pytest.mark.parametrize("result", ["text", 0, False, bytearray(b"x"), {"a": 1}, object(), float("nan")])
async def test_other_result_types_bury_job(harness: ExecutorHarness, is_async: bool, result: object) -> None:
    action = await run_handler(harness, lambda _: result, is_async=is_async)
    assert isinstance(action, BuryAction)  # A retry would repeat work that is already done.
    assert f"returned {type(result).__name__}" in action.error


@async_and_sync
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError("boom"), "ValueError: boom"),
        (ValueError(), "ValueError"),
        (SystemExit(3), "SystemExit: 3"),
        (GeneratorExit(), "GeneratorExit"),
        (Panic("boom"), "Panic: boom"),
        (RecursionError(), "RecursionError"),
        (StopAsyncIteration(), "StopAsyncIteration"),
        (StopIteration(), "StopIteration"),
        (asyncio.CancelledError(), "CancelledError"),
        (BaseExceptionGroup("g", [KeyboardInterrupt(), ValueError("member")]), "ValueError: member"),
        (ValueError("\udcff"), "ValueError: ?"),
    ],
)
async def test_any_exception_fails_attempt(
    harness: ExecutorHarness, is_async: bool, error: BaseException, expected: str
) -> None:
    action = await run_handler(harness, raising(error), is_async=is_async)
    assert isinstance(action, RetryAction)
    assert expected in action.error


@async_and_sync
async def test_keyboard_interrupt_fails_attempt_and_is_reported_only_from_event_loop(
    harness: ExecutorHarness, is_async: bool
) -> None:
    error = KeyboardInterrupt()
    action = await run_handler(harness, raising(error), is_async=is_async)
    assert isinstance(action, RetryAction)
    assert action.error.startswith("KeyboardInterrupt")
    assert harness.interrupts == ([error] if is_async else [])


async def test_sync_handler_returning_coroutine_buries_job(harness: ExecutorHarness) -> None:
    action = await run_handler(harness, lambda ctx: return_argument(b"", ctx), is_async=False)
    assert isinstance(action, BuryAction)
    assert "async def" in action.error


@pytest.mark.parametrize("handler", [functools.partial(return_argument, b"done"), AsyncCallable()])
async def test_async_partials_and_callable_objects_are_awaited(harness: ExecutorHarness, handler: RawHandler) -> None:
    harness.raw_handler = handler
    assert await harness.run_payload() == completion(b"done", 60_000)


@pytest.mark.parametrize("returns_result", [False, True])
async def test_shutdown_releases_job_even_if_handler_returns_result(
    harness: ExecutorHarness, returns_result: bool
) -> None:
    async def handler(ctx: Context) -> bytes:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if not returns_result:
                raise
        return b"done"

    harness.raw_handler = handler
    job = harness.start()
    await wait_until(lambda: job.has_started)
    harness.executor.stop(job, Event.RELEASE, "shutdown")
    await harness.executor.wait_idle()
    assert harness.finished == [(job, ReleaseAction())]


async def test_shutdown_releases_queued_sync_job_but_lets_running_ones_finish(harness: ExecutorHarness) -> None:
    proceed = threading.Event()
    payloads: list[bytes | None] = []

    def handler(ctx: Context) -> None:
        payloads.append(ctx.payload)
        proceed.wait(60)

    harness.raw_handler = handler
    running, queued = [harness.start(b"running") for _ in range(2)], harness.start(b"queued")
    await wait_until(lambda: len(payloads) == 2)
    for job in (*running, queued):
        harness.executor.stop(job, Event.RELEASE, "shutdown")
    await harness.action_for(queued)
    assert harness.finished == [(queued, ReleaseAction())]
    assert not queued.has_started
    proceed.set()
    assert [await harness.action_for(job) for job in running] == [completion(None, 60_000)] * 2
    assert payloads == [b"running"] * 2


@async_and_sync
async def test_handler_sees_job_and_context_variables(harness: ExecutorHarness, is_async: bool) -> None:
    variable: ContextVar[str] = ContextVar("variable")
    variable.set("inherited")
    seen: list[object] = []

    def handler(ctx: Context) -> None:
        seen.extend([current_job(), variable.get(), ctx.payload, ctx.task, ctx.headers, ctx.timeout])

    await run_handler(harness, handler, is_async=is_async)
    assert seen == [make_job_id(), "inherited", b"\x00payload", "", {}, None]
    assert current_job() is None
