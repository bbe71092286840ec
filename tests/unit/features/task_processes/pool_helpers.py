"""Helpers for using a `ProcessPool` directly, from tests and from the scripts that they start."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import copy_context
from pathlib import Path
from typing import Any

import msgspec

from echomq import Backoff, JobId, Task
from echomq.engine.worker.attempt.outcome import (
    EndAttempt,
    RetryDefaults,
)
from echomq.engine.worker.job import EarlierAttempts
from echomq.features.task_processes.ipc import LoadRequest, RunRequest, RunResult, UpdateReply, UpdateRequest
from echomq.features.task_processes.process_pool import ProcessPool
from echomq.features.task_processes.task_process import TaskProcess
from tests.support.subprocesses import is_running
from tests.unit.engine.worker.execution import cpu_tasks

JOB_ID = str(JobId.from_snowflake(42))
_TIMEOUT_S = 120


@contextlib.asynccontextmanager
async def open_pool(size: int = 1, *, max_jobs: int | None = None) -> AsyncIterator[ProcessPool]:
    with contextlib.closing(ProcessPool(size, max_jobs=max_jobs)) as pool:
        async with asyncio.timeout(_TIMEOUT_S):
            yield pool


class Request(RunRequest, frozen=True, kw_only=True):
    """A request together with what its process has to import. The process ignores the extra field."""

    load: LoadRequest


def request_for(task: Task[..., Any], *args: object, **overrides: Any) -> Request:
    function = task.definition.function
    module, qualname = overrides.pop("module", function.__module__), overrides.pop("qualname", function.__qualname__)
    request = Request(
        load=LoadRequest(overrides.get("task_name", task.name), module, qualname, RetryDefaults(9, Backoff.fixed(7))),
        task_name=task.name,
        queue="q",
        job_id=JOB_ID,
        lane=None,
        token=1,
        earlier=EarlierAttempts(),
        payload=task.message(*args).payload(),
        checkpoint=None,
    )
    return msgspec.structs.replace(request, **overrides)


class _Job:
    """The `Waiter` and the `Receiver` of one request."""

    def __init__(self, request: Request, on_update: Callable[[UpdateRequest], Awaitable[UpdateReply]]) -> None:
        self.load, self.context, self._on_update = request.load, copy_context(), on_update
        self.process: TaskProcess | None = None
        self.events: asyncio.Queue[RunResult | BaseException | None] = asyncio.Queue()

    def on_loading(self) -> None:
        pass

    def on_process(self, process: TaskProcess) -> None:
        self.process = process
        self.events.put_nowait(None)

    def on_result(self, result: RunResult) -> None:
        self.events.put_nowait(result)

    def on_error(self, error: BaseException) -> None:
        self.events.put_nowait(error)

    async def on_update(self, request: UpdateRequest) -> UpdateReply:
        return await self._on_update(request)

    async def next_event(self) -> RunResult | None:
        if isinstance(event := await self.events.get(), BaseException):
            raise event
        return event


async def exchange(
    pool: ProcessPool,
    request: Request,
    *,
    on_update: Callable[[UpdateRequest], Awaitable[UpdateReply]],
    on_started: Callable[[TaskProcess], object] = lambda _: None,
) -> RunResult:
    """Run a request in the pool, and raise `EndAttempt` if it fails. Cancelling this call kills the process."""
    pool.acquire(job := _Job(request, on_update))
    try:
        await job.next_event()
        assert job.process is not None
        on_started(job.process)
        job.process.job_count += 1
        job.process.send(request, job)
        result = await job.next_event()
    except BaseException:
        pool.withdraw(job) if job.process is None else pool.discard(job.process)
        raise
    pool.release(job.process)
    assert result is not None
    if result.failure is not None:
        raise EndAttempt(result.failure, result.error)
    return result


async def run(pool: ProcessPool, request: Request, updates: list[UpdateRequest] | None = None) -> Any:
    """Run a request and return its decoded result, or the action if it failed. Updates are added to `updates`."""

    async def on_update(update: UpdateRequest) -> UpdateReply:
        assert updates is not None
        updates.append(update)
        return UpdateReply()

    try:
        result = (await exchange(pool, request, on_update=on_update)).value
    except EndAttempt as error:
        return error.action
    return None if result is None else json.loads(result)


async def get_pid(pool: ProcessPool) -> int:
    """Run a job and return the id of the process that ran it."""
    return int(await run(pool, request_for(cpu_tasks.pid)))


async def wait_for_pids(path: Path) -> list[int]:
    """Wait for a task to call `cpu_tasks.write_pids`."""
    await eventually(path.exists)
    return [int(pid) for pid in path.read_text().split()]  # noqa: ASYNC240 - a tiny local file


async def wait_for_exit(*pids: int) -> None:
    await eventually(lambda: not any(map(is_running, pids)))


async def eventually(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - other processes offer no event to wait for
            await asyncio.sleep(0.01)
