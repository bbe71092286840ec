"""Tests for lifespans and `Depends`."""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Any

import pytest

from echomq import Context, Depends
from echomq.app import state_of
from echomq.engine.tasks.context import ContextBackend
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.worker.attempt.outcome import (
    RetryAction,
)
from echomq.engine.worker.execution.dependencies import _takes_context, enter_lifespans
from echomq.engine.worker.execution.invoke import TaskResolver
from echomq.errors import InvalidOptionError, InvalidTaskError
from tests.unit.engine.worker.execution import cpu_tasks
from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
    completion,
)

EVENTS: list[str] = []


@pytest.fixture(autouse=True)
def _clear_events() -> None:
    EVENTS.clear()


class Pool:
    pass


class Client:
    def __init__(self, host: str) -> None:
        self.host = host


def sync_provider() -> str:
    return "sync"


def context_provider(ctx: Context) -> str:
    return ctx.task


async def async_provider() -> str:
    await asyncio.sleep(0)
    return "async"


def generator_provider() -> Iterator[str]:
    EVENTS.append("enter")
    yield "generator"
    EVENTS.append("exit")


async def async_generator_provider() -> AsyncIterator[str]:
    EVENTS.append("async enter")
    yield "async generator"
    await asyncio.sleep(0)
    EVENTS.append("async exit")


def extra_argument_provider(ctx: Context, host: str) -> str:
    return host


def keyword_only_provider(*, ctx: Context) -> str:
    return ctx.task


async def enter(harness: ExecutorHarness, stack: contextlib.AsyncExitStack) -> LifespanResources:
    resources = LifespanResources(state_of(harness.app).lifespans)
    await enter_lifespans(resources, ["default"], stack)
    return resources


async def test_lifespans_yield_resources_by_type_and_exit_in_reverse(harness: ExecutorHarness) -> None:
    pool = Pool()

    @harness.app.lifespan
    async def first() -> AsyncIterator[Pool]:
        EVENTS.append("enter first")
        yield pool
        EVENTS.append("exit first")

    @harness.app.lifespan
    @contextlib.asynccontextmanager
    async def second() -> AsyncIterator[None]:
        EVENTS.append("enter second")
        yield
        EVENTS.append("exit second")

    async with contextlib.AsyncExitStack() as stack:
        assert (await enter(harness, stack)).get(Pool, "mail") is pool
    assert EVENTS == ["enter first", "enter second", "exit second", "exit first"]


@pytest.mark.parametrize("is_decorated", [False, True])
async def test_sync_lifespan_runs_in_one_thread_beside_the_event_loop(
    harness: ExecutorHarness, is_decorated: bool
) -> None:
    pool, loop = Pool(), asyncio.get_running_loop()
    threads: list[threading.Thread] = []

    def wait_for_the_loop() -> None:
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(30)
        threads.append(threading.current_thread())

    def create_pool() -> Iterator[Pool]:
        wait_for_the_loop()
        try:
            yield pool
        except KeyError:
            wait_for_the_loop()
            raise

    if is_decorated:
        harness.app.lifespan(contextlib.contextmanager(create_pool))
    else:
        harness.app.lifespan(create_pool)
    with pytest.raises(KeyError):  # noqa: PT012 - it passes through the lifespan
        async with contextlib.AsyncExitStack() as stack:
            assert (await enter(harness, stack)).get(Pool, "mail") is pool
            raise KeyError
    first, last = threads
    assert first is last


async def test_sync_lifespan_is_exited_if_the_worker_is_cancelled_while_it_starts(harness: ExecutorHarness) -> None:
    loop = asyncio.get_running_loop()

    @harness.app.lifespan
    def slow() -> Iterator[None]:
        loop.call_soon_threadsafe(starting.cancel)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), loop).result(30)
        try:
            yield
        finally:
            EVENTS.append("exit")

    starting = asyncio.create_task(enter(harness, contextlib.AsyncExitStack()))
    await asyncio.wait([starting])
    assert (starting.cancelled(), EVENTS) == (True, ["exit"])


async def test_lifespan_that_does_not_yield_is_rejected_at_the_start(harness: ExecutorHarness) -> None:
    harness.app.lifespan(Pool)  # type: ignore[type-var]
    with pytest.raises(InvalidOptionError, match="yields once"):
        await enter(harness, contextlib.AsyncExitStack())


async def test_two_lifespans_cannot_yield_same_type(harness: ExecutorHarness) -> None:
    async def create_pool() -> AsyncIterator[Pool]:
        yield Pool()

    harness.app.lifespan(create_pool)
    harness.app.lifespan(create_pool)
    with pytest.raises(InvalidOptionError, match="no other lifespan yields"):
        async with contextlib.AsyncExitStack() as stack:
            await enter(harness, stack)


@pytest.mark.parametrize("lifespan", [async_provider, Pool()])
async def test_lifespan_must_be_a_generator(harness: ExecutorHarness, lifespan: Any) -> None:
    with pytest.raises(InvalidOptionError, match="yields once"):
        harness.app.lifespan(lifespan)


async def test_lifespan_resource_is_available_through_context_and_depends(harness: ExecutorHarness) -> None:
    pool = Pool()
    harness.lifespan_resources = LifespanResources(values=[pool])

    @harness.app.task
    async def async_task(ctx: Context, injected: Annotated[Pool | None, Depends(Pool)] = None) -> bool:
        return ctx.get(Pool) is pool is injected

    @harness.app.task
    def sync_task(ctx: Context, injected: Annotated[Pool | None, Depends(Pool)] = None) -> bool:
        return ctx.get(Pool) is pool is injected

    assert await harness.run(async_task) == completion(b"true")
    assert await harness.run(sync_task) == completion(b"true")


async def test_missing_resource_error_lists_available_types(harness: ExecutorHarness) -> None:
    harness.lifespan_resources = LifespanResources(values=[Pool()])
    action = await harness.run(harness.task("coroutine", lambda ctx: ctx.get(Client)))
    assert isinstance(action, RetryAction)
    assert "(available: Pool), got 'Client'" in action.error


async def test_async_task_supports_all_provider_kinds(harness: ExecutorHarness) -> None:
    @harness.app.task(name="use")
    async def use(
        a: Annotated[str, Depends(sync_provider)] = "",
        b: Annotated[str, Depends(context_provider)] = "",
        c: Annotated[str, Depends(async_provider)] = "",
        d: Annotated[str, Depends(generator_provider)] = "",
        e: Annotated[str, Depends(async_generator_provider)] = "",
    ) -> list[str]:
        EVENTS.append("run")
        return [a, b, c, d, e]

    assert await harness.run(use) == completion(b'["sync","use","async","generator","async generator"]')
    assert EVENTS == ["enter", "async enter", "run", "async exit", "exit"]


async def test_sync_task_supports_sync_providers(harness: ExecutorHarness) -> None:
    @harness.app.task(name="use")
    def use(
        a: Annotated[str, Depends(sync_provider)] = "",
        b: Annotated[str, Depends(context_provider)] = "",
        c: Annotated[str, Depends(generator_provider)] = "",
    ) -> list[str]:
        EVENTS.append("run")
        return [a, b, c]

    assert await harness.run(use) == completion(b'["sync","use","generator"]')
    assert EVENTS == ["enter", "run", "exit"]


@pytest.mark.parametrize(
    ("provider", "message"),
    [
        (async_provider, "depends on an async provider"),
        (Client, "Client, which no lifespan provides.*yield it from a lifespan"),
        (Pool, "Pool, which no lifespan provides.*pass a function"),
        (list[int], "list, which no lifespan provides"),
        (extra_argument_provider, "requires the argument `host`.*only the `Context`.$"),
        (keyword_only_provider, "requires the argument `ctx`"),
    ],
)
async def test_unusable_provider_is_rejected_at_startup(harness: ExecutorHarness, provider: Any, message: str) -> None:
    @harness.app.task(name="use")
    def use(a: Annotated[object, Depends(provider)] = None) -> None: ...

    with pytest.raises(InvalidTaskError, match=message):
        TaskResolver(harness.app.registry, LifespanResources())


async def test_process_task_cannot_depend_on_a_resource_of_the_worker_process(harness: ExecutorHarness) -> None:
    def provide() -> Iterator[str]:
        yield "resource"

    harness.register(cpu_tasks.depend_on_str)
    TaskResolver(harness.app.registry, LifespanResources(values=["resource"]))
    harness.app.lifespan(queues=[cpu_tasks.depend_on_str.definition.queue])(provide)
    with pytest.raises(InvalidTaskError, match="only provides in the worker process"):
        TaskResolver(harness.app.registry, LifespanResources(state_of(harness.app).lifespans))


@pytest.mark.parametrize(
    "annotation",
    [Context, Context | None, object, Any, inspect.Parameter.empty, "Context", "Undefined", ContextBackend],
)
def test_provider_receives_context_unless_annotation_rules_it_out(annotation: Any) -> None:
    def provider(ctx: Any) -> None: ...

    provider.__annotations__ = {} if annotation is inspect.Parameter.empty else {"ctx": annotation}
    assert _takes_context(provider)


def test_provider_without_required_parameters_receives_nothing() -> None:
    assert not _takes_context(lambda ctx=None, *args, **kwargs: ctx)
    assert not _takes_context(dict)


async def test_provider_is_called_once_per_attempt(harness: ExecutorHarness) -> None:
    @harness.app.task(name="use")
    async def use(
        a: Annotated[str, Depends(generator_provider)] = "", b: Annotated[str, Depends(generator_provider)] = ""
    ) -> bool:
        return a == b

    assert await harness.run(use) == completion(b"true")
    assert EVENTS == ["enter", "exit"]


async def test_provider_exception_fails_attempt(harness: ExecutorHarness) -> None:
    def broken() -> str:
        raise ValueError("no pool")

    @harness.app.task(name="use")
    async def use(a: Annotated[str, Depends(broken)] = "") -> None: ...

    action = await harness.run(use)
    assert isinstance(action, RetryAction)
    assert action.error.startswith("ValueError: no pool")


async def test_generator_provider_can_suppress_task_exception(harness: ExecutorHarness) -> None:
    def suppress() -> Iterator[str]:
        with contextlib.suppress(ValueError):
            yield "boom"

    @harness.app.task
    async def async_task(message: Annotated[str, Depends(suppress)] = "") -> None:
        raise ValueError(message)

    @harness.app.task
    def sync_task(message: Annotated[str, Depends(suppress)] = "") -> None:
        raise ValueError(message)

    assert await harness.run(async_task) == completion(ttl_ms=None)
    assert await harness.run(sync_task) == completion(ttl_ms=None)
