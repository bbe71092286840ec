"""Tests for the `around` hooks of async and sync tasks."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobId, Middleware, Snooze, current_job
from echomq.engine.worker.attempt.outcome import (
    AckAction,
    BuryAction,
    DeferAction,
    RetryAction,
)
from echomq.errors import InvalidOptionError
from echomq.protocol import Completion
from echomq.worker import JobLogFilter
from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
    completion,
)
from tests.unit.engine.worker.helpers import make_job_id


class Recorder(Middleware):
    """Records events, and the job that `current_job` and the log filter report for each one."""

    def __init__(self, events: list[str], prefix: str = "") -> None:
        self.jobs: list[tuple[JobId | None, str]] = []
        self._events = events
        self._prefix = prefix

    def record(self, event: str) -> None:
        self._events.append(self._prefix + event)
        log_record = logging.makeLogRecord({})
        JobLogFilter().filter(log_record)
        self.jobs.append((current_job(), vars(log_record)["task"]))


class SyncHooks(Recorder):
    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        self.record(f"enter {ctx.task}")
        try:
            yield
        except BaseException as error:
            self.record(type(error).__name__)
            raise
        finally:
            self.record("exit")


class AsyncHooks(SyncHooks):
    @contextlib.asynccontextmanager
    async def around_async(self, ctx: Context) -> AsyncIterator[None]:
        await asyncio.sleep(0)
        with self.around(ctx):
            yield
        await asyncio.sleep(0)


class Suppress(Middleware):
    def __init__(self, error_type: type[Exception]) -> None:
        self._error_type = error_type

    def around(self, ctx: Context) -> contextlib.AbstractContextManager[None]:
        return contextlib.suppress(self._error_type)


RunTask = Callable[[object], Awaitable[AckAction]]


@pytest.fixture
def events() -> list[str]:
    return []


@pytest.fixture(params=["coroutine", "thread"])
def run_task(request: pytest.FixtureRequest, harness: ExecutorHarness, events: list[str]) -> RunTask:
    """Return a function that runs a task, which returns the given value or raises it if it is an exception."""

    async def run_with(result: object) -> AckAction:
        def body(_ctx: Context) -> object:
            events.append("run")
            if isinstance(result, Exception):
                raise result
            return result

        return await harness.run(harness.task(request.param, body, returns=object))

    return run_with


@pytest.mark.parametrize("hooks", [SyncHooks, AsyncHooks])
async def test_hooks_surround_successful_task(
    harness: ExecutorHarness, events: list[str], run_task: RunTask, hooks: type[Recorder]
) -> None:
    harness.app.add_middleware(hooks(events))
    assert await run_task(7) == completion(b"7")
    assert events == ["enter sample", "run", "exit"]


@pytest.mark.parametrize("hooks", [SyncHooks, AsyncHooks])
async def test_hooks_surround_failing_task(
    harness: ExecutorHarness, events: list[str], run_task: RunTask, hooks: type[Recorder]
) -> None:
    harness.app.add_middleware(hooks(events))
    action = await run_task(ValueError("boom"))
    assert isinstance(action, RetryAction)
    assert action.error.startswith("ValueError: boom")
    assert "in body" in action.error
    assert events == ["enter sample", "run", "ValueError", "exit"]


async def test_stop_iteration_passes_through_hooks(
    harness: ExecutorHarness, events: list[str], run_task: RunTask
) -> None:
    harness.app.add_middleware(AsyncHooks(events))
    action = await run_task(StopIteration())
    assert isinstance(action, RetryAction)
    assert "StopIteration" in action.error
    assert events[-1] == "exit"


async def test_first_middleware_is_outermost(harness: ExecutorHarness, events: list[str], run_task: RunTask) -> None:
    harness.app.add_middleware(SyncHooks(events, "1:"))
    harness.app.add_middleware(SyncHooks(events, "2:"))
    await run_task(7)
    order = " ".join(event.split()[0] for event in events)
    assert order == "1:enter 2:enter run 2:exit 1:exit"


async def test_hook_can_snooze_job(harness: ExecutorHarness, events: list[str], run_task: RunTask) -> None:
    class Throttle(Middleware):
        def around(self, ctx: Context) -> Any:
            raise Snooze(3)

    harness.app.add_middleware(Throttle())
    assert await run_task(7) == DeferAction(3_000)
    assert events == []


async def test_exception_on_exit_fails_attempt(harness: ExecutorHarness, run_task: RunTask) -> None:
    class FailingCommit(Middleware):
        @contextlib.contextmanager
        def around(self, ctx: Context) -> Iterator[None]:
            yield
            raise ConnectionError

    harness.app.add_middleware(FailingCommit())
    assert isinstance(await run_task(7), RetryAction)


@pytest.mark.parametrize(("kind", "expected"), [("coroutine", ["around_async"]), ("thread", ["around"])])
async def test_around_async_replaces_around_for_async_tasks(
    harness: ExecutorHarness, events: list[str], kind: str, expected: list[str]
) -> None:
    class Both(Middleware):
        def around(self, ctx: Context) -> Any:
            events.append("around")
            return contextlib.nullcontext()

        def around_async(self, ctx: Context) -> Any:
            events.append("around_async")
            return contextlib.nullcontext()

    harness.app.add_middleware(Both())
    await harness.run(harness.task(kind, lambda _: None))
    assert events == expected


async def test_suppressed_exception_completes_job_with_none(harness: ExecutorHarness, run_task: RunTask) -> None:
    harness.app.add_middleware(Suppress(ValueError))
    assert await run_task(ValueError("boom")) == completion(b"null")


async def test_hooks_see_invalid_result(harness: ExecutorHarness, events: list[str], run_task: RunTask) -> None:
    harness.app.add_middleware(SyncHooks(events))
    assert isinstance(await run_task(object()), BuryAction)
    assert events[-2:] == ["InvalidResultError", "exit"]


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
async def test_hook_that_suppresses_errors_lets_control_flow_through(harness: ExecutorHarness, kind: str) -> None:
    harness.app.add_middleware(Suppress(Exception))

    def snooze(_ctx: Context) -> None:
        raise Snooze(5)

    assert await harness.run(harness.task(kind, snooze)) == DeferAction(5_000)


@pytest.mark.parametrize("kind", ["coroutine", "thread", "generator"])
async def test_current_job_is_set_in_every_hook(harness: ExecutorHarness, kind: str) -> None:
    task = harness.task(kind, lambda _: None)
    sync_hooks, async_hooks = SyncHooks([]), AsyncHooks([])
    harness.app.add_middleware(sync_hooks)
    harness.app.add_middleware(async_hooks)
    assert isinstance(await harness.run(task), Completion)
    assert sync_hooks.jobs == async_hooks.jobs == [(make_job_id(), task.name)] * 2
    assert current_job() is None


class UndecoratedAround(Middleware):
    def around(self, ctx: Context) -> Any:
        yield


class CoroutineAround(Middleware):
    async def around(self, ctx: Context) -> Any:  # type: ignore[override]
        return contextlib.nullcontext()


class AsyncAround(Middleware):
    @contextlib.asynccontextmanager
    async def around(self, ctx: Context) -> Any:  # type: ignore[override]
        yield


class AsyncOnEnqueue(Middleware):
    async def on_enqueue(self, request: object) -> None: ...  # type: ignore[override]


class GeneratorOnRetry(Middleware):
    async def on_retry(self, ctx: Context, error: BaseException) -> Any:
        yield


class OnFailureWithoutError(Middleware):
    def on_failure(self, ctx: Context) -> None: ...  # type: ignore[override]


@pytest.mark.parametrize(
    ("middleware", "message"),
    [
        (SyncHooks, "must be an instance"),
        (UndecoratedAround(), "UndecoratedAround.around .* `@contextmanager`"),
        (CoroutineAround(), "CoroutineAround.around .* returns a context manager"),
        (AsyncAround(), "AsyncAround.around .* `around_async`"),
        (AsyncOnEnqueue(), "AsyncOnEnqueue.on_enqueue .* sync"),
        (GeneratorOnRetry(), "GeneratorOnRetry.on_retry .* no `yield`"),
        (OnFailureWithoutError(), "OnFailureWithoutError.on_failure .* takes ctx, error"),
    ],
)
def test_invalid_middleware_is_rejected(middleware: Any, message: str) -> None:
    with pytest.raises(InvalidOptionError, match=message):
        EchoMQ("valkey://127.0.0.1:1").add_middleware(middleware)
