"""Helpers for the tests of durable tasks on the in-memory server."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import pytest

from echomq import Context, JobHandle
from echomq.testing import MemoryApp

DAY = 86_400

Program = Callable[[Context], Coroutine[Any, Any, Any]]
Start = Callable[..., JobHandle[Any]]


def enqueue(jobs: MemoryApp, body: Callable[[Context], Any], **options: Any) -> JobHandle[Any]:
    async def coroutine(ctx: Context) -> Any:
        return await body(ctx)

    def function(ctx: Context) -> Any:
        return body(ctx)

    decorator = jobs.app.task(**{"name": "task", "max_attempts": 1, "backoff": 0, **options})
    return (decorator(coroutine) if inspect.iscoroutinefunction(body) else decorator(function)).enqueue()


def read_all[T](items: Iterable[T]) -> list[T]:
    """Return the items of a loop, which refuses `list`."""
    return list(item for item in items)  # noqa: C400


class _SyncCalls:
    """Answers the async methods of a context with its sync ones."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    def options(self, **options: Any) -> "_SyncCalls":
        return _SyncCalls(self._ctx.options(**options))

    def __getattr__(self, name: str) -> Any:
        async def call(*args: object, **kwargs: object) -> object:
            return getattr(self._ctx, name[1:])(*args, **kwargs)

        value = getattr(self._ctx, name)
        return call if inspect.iscoroutinefunction(value) else value


def as_sync(program: Program) -> Callable[[Context], Any]:
    """Return the `def` version of an async task that only awaits its context."""

    def function(ctx: Context) -> Any:
        calls: Any = _SyncCalls(ctx)
        try:
            program(calls).send(None)
        except StopIteration as stop:
            return stop.value
        raise AssertionError("the program has awaited something else")

    return function


class Service:
    """Records the calls that succeed. `failures` says how often each fails first."""

    def __init__(self, **failures: int) -> None:
        self.failures = failures
        self.done: list[str] = []

    def call(self, name: str) -> str:
        if self.failures.get(name):
            self.failures[name] -= 1
            raise ConnectionError(name)
        self.done.append(name)
        return name

    async def step(self, ctx: Context, name: str) -> str:
        return await ctx.astep(name, self.call, name)

    def undo(self, name: str) -> None:
        self.call(f"-{name}")

    async def book(self, ctx: Context, name: str) -> str:
        """Run a step whose undo is recorded as `-name`."""
        return await self.step(ctx.options(undo=self.undo), name)


async def in_task_group(*coroutines: Coroutine[Any, Any, Any]) -> None:
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


each_join = pytest.mark.parametrize("join", [asyncio.gather, in_task_group])
