"""The application that the producers and workers of a chaos run share."""

import asyncio
import os
import random
import re
import secrets
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from echomq import ConnectionOptions, Context, EchoMQ, Fail, Retry
from echomq.engine.worker.job import CURRENT_JOB
from echomq.workflows import NodeFailure, Workflow
from tests.chaos.graphs import DOOMED, SHAPES, build_children, node_number, workflow_of
from tests.chaos.history import Attempt, History, Received, Started, StepCalled, StepReturned

SETTINGS_VARIABLE = "CHAOS_SETTINGS"
RETRIES = "retries"
"""In place of a worker's name, holds the jobs that any worker runs again."""
STEPS = "steps"
"""In place of a worker's name, holds the jobs with steps that were enqueued earlier, whichever worker runs them."""

PAUSED_LANE = "paused"
FIRST_WITH_STEPS = 500_000
"""The jobs with steps are numbered from here, and the nodes of workflows have higher numbers still."""

FAILS_EVERY = 23
_STEP_COUNT = 5
_RUN_TIME_S = 0.02


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one producer or worker."""

    name: str
    url: str
    directory: str
    durability: Any = "default"
    shards: dict[str, int] = {}
    reply_timeout_s: float = 5
    workflow_queues: tuple[str, ...] = ()
    outbox: bool = False
    sabotage: str | None = None


def hold_marker(directory: Path, name: str) -> Path:
    """Return the file that keeps the jobs that a worker starts from finishing for as long as it exists."""
    return directory / f"hold-{name}"


class Application:
    """An `EchoMQ` with an async task that stores a result, a sync one that does not, tasks with steps, and nodes.

    The sync task with steps runs in threads, and the other sync tasks in task processes.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.history = History(Path(settings.directory))
        self.worker_pid = os.getpid()  # Attempts are named after the worker process that has claimed them.
        # The default history holds a whole run. With other limits, the module would leave every completion to Lua.
        self.app = EchoMQ(
            settings.url,
            queue=next(iter(settings.workflow_queues), "default"),  # So that a worker starts its first task process.
            shards=settings.shards,
            durability=None if settings.durability == "default" else settings.durability,
            connection=ConnectionOptions(reply_timeout=settings.reply_timeout_s),
        )

        @self.app.task(name="compute", backoff=0.05)
        async def compute(ctx: Context, number: int) -> int:
            return await self._work(ctx, number)

        @self.app.task(name="notify", backoff=0.05)
        def notify(ctx: Context, number: int) -> None:
            _pause(self._start(ctx, number)[1])

        @self.app.task(name="node", backoff=0.05)
        async def node(ctx: Context, inputs: int | list[int | None], number: int) -> int:
            self.history.append(Received(number, inputs if isinstance(inputs, list) else [inputs], at=time.time()))
            return await self._work(ctx, number)

        @self.app.task(name="doomed")
        def doomed(ctx: Context, inputs: list[int | None], number: int) -> int:
            self.history.append(Started(number, self._attempt(ctx), settings.name, fails=True, at=time.time()))
            raise Fail(f"job {number} {DOOMED}")

        @self.app.task(name="alert", backoff=0.05)
        async def alert(ctx: Context, failure: NodeFailure, number: int) -> int:
            failed = [int(match[1])] if (match := re.search(rf"job (\d+) {DOOMED}", failure.error)) else []
            self.history.append(Received(number, [*failed], at=time.time()))
            return await self._work(ctx, number)

        @self.app.task(name="parent", backoff=0.05)
        async def parent(ctx: Context, inputs: list[int | None], number: int) -> int:
            result = await ctx.await_for("children", build_children(partial(self._node, workflow_of(number) or 0)))
            self.history.append(Received(number, [result], at=time.time()))
            return await self._work(ctx, number)

        self.tasks = (compute, notify)
        self.tasks_with_steps = self._define_tasks_with_steps()
        self._node_tasks: dict[str, Any] = {"node": node, "doomed": doomed, "alert": alert, "parent": parent}

    def workflow(self, number: int) -> tuple[str, Workflow[Any]]:
        """Return the name of a shape and a workflow of that shape."""
        shape = list(SHAPES)[number % len(SHAPES)]
        return shape, SHAPES[shape].build(partial(self._node, number))

    def _node(self, workflow: int, task: str, index: int, *inputs: object) -> Workflow[Any]:
        number, queues = node_number(workflow, index), self.settings.workflow_queues
        rng = random.Random(number)
        options = {"queue": rng.choice(queues), "lane": rng.choice([None, None, "tenant-1", "tenant-2", "tenant-3"])}
        node: Workflow[Any] = self._node_tasks[task].options(**options).node(*inputs, number=number)
        return node

    async def _work(self, ctx: Context, number: int) -> int:
        await _apause(self._start(ctx, number)[1])
        return number

    def _define_tasks_with_steps(self) -> tuple[Any, Any]:
        @self.app.task(name="draft", backoff=0.05, executor="thread")
        def draft(ctx: Context, number: int, submitted_at: float) -> None:
            start, marker = self._start(ctx, number)

            def write(step: int) -> str:
                value = self._call_step(start, step)
                _pause(marker or self._steps_marker(submitted_at) if step == _held_step(number) else None)
                return value

            for step in range(_STEP_COUNT):
                began_at, value = time.time(), ctx.step(f"step-{step}", write, step)
                self.history.append(StepReturned(start, step, value, began_at, at=time.time()))

        @self.app.task(name="adraft", backoff=0.05)
        async def adraft(ctx: Context, number: int, submitted_at: float) -> None:
            start, marker = self._start(ctx, number)

            async def write(step: int) -> str:
                value = self._call_step(start, step)
                await _apause(marker or self._steps_marker(submitted_at) if step == _held_step(number) else None)
                return value

            for step in range(_STEP_COUNT):
                began_at, value = time.time(), await ctx.astep(f"step-{step}", write, step)
                self.history.append(StepReturned(start, step, value, began_at, at=time.time()))

        return draft, adraft

    def _attempt(self, ctx: Context) -> Attempt:
        job = CURRENT_JOB.get()
        assert job is not None
        return Attempt(str(ctx.job_id), int(job.token), self.worker_pid)

    def _call_step(self, start: Started, step: int) -> str:
        value = secrets.token_hex(8)
        self.history.append(StepCalled(start, step, value, at=time.time()))
        return value

    def _steps_marker(self, submitted_at: float) -> Path | None:
        """Later jobs are not held, because they would fill the workers."""
        marker = hold_marker(Path(self.settings.directory), STEPS)
        with suppress(FileNotFoundError):
            return marker if submitted_at < marker.stat().st_mtime else None
        return None

    def _start(self, ctx: Context, number: int) -> tuple[Started, Path | None]:
        """Record the attempt, fail it if it is meant to, and return its event and the marker that holds it."""
        can_fail = number % FAILS_EVERY == 0
        is_repeated = ctx.attempt > 1 + can_fail
        marker = hold_marker(Path(self.settings.directory), RETRIES if is_repeated else self.settings.name)
        is_held = marker.exists()
        # The acknowledgement of a failure could stall, and those of the held jobs would never be sent behind it.
        fails = can_fail and ctx.attempt == 1 and not is_held
        start = Started(number, self._attempt(ctx), self.settings.name, fails, is_held, at=time.time())
        self.history.append(start)
        if fails:
            raise Retry(reason="the first attempt is meant to fail")
        return start, marker if is_held else None


def _held_step(number: int) -> int:
    """Hold some jobs after steps that a failover can undo, and the others where only their claim protects the job."""
    return 2 if number % 3 == 0 else 0


def _pause(marker: Path | None) -> None:
    time.sleep(_RUN_TIME_S)
    while marker and marker.exists():
        time.sleep(_RUN_TIME_S)


async def _apause(marker: Path | None) -> None:
    await asyncio.sleep(_RUN_TIME_S)
    while marker and marker.exists():  # noqa: ASYNC110, ASYNC240 - another process removes the file
        await asyncio.sleep(_RUN_TIME_S)
