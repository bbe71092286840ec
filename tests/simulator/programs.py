"""Generates durable programs with branches, loops and clean-ups, and runs them as the code of a task."""

import asyncio
import sys
from contextvars import ContextVar
from functools import partial
from itertools import count
from random import Random
from typing import Any

from echomq import Context, Task
from echomq.tasks.retry import Suspend, find_control_flow
from tests.simulator.history import Effect, History, Run, Step
from tests.simulator.output import Emitter
from tests.simulator.plan import (
    LOOP_ITEMS,
    MARKER,
    MAX_ATTEMPTS,
    PAUSE,
    SIGNAL,
    SIGNAL_TIMEOUT,
    TASK,
    Statement,
    mark,
    unmark,
)
from tests.simulator.world.kernel import Kernel

STEP_OPTIONS: dict[str, Any] = {"max_attempts": 2, "backoff": 1.5, "retry_on": KeyError, "never_retry": ConnectionError}
"""The value of each option that a step can have."""

_WAITS = ("sleep", "sleep", "wait_for_signal", "wait_for")
_BLOCKS = ("if", "loop", "gather", "task_group", "catch", "compensate", "compensate", "finally", "finally", "flaky")
_BRANCH = ContextVar("branch", default="")


class PlannedError(ConnectionError):
    pass


def generate_program(random: Random) -> list[Statement]:
    names = map("s{}".format, count())

    def step(*, may_fail: bool) -> Statement:
        failures = random.choice((0, 0, 0, 0, 1, 2, MAX_ATTEMPTS if may_fail else 1))
        options = random.sample(sorted(STEP_OPTIONS), may_fail and random.random() < 0.4)
        return Statement("step", next(names), failures=failures, options=options, is_slow=random.random() < 0.1)

    def cleanup() -> list[Statement]:
        waits = [Statement(random.choice(("sleep", "wait_for")), next(names))] * (random.random() < 0.3)
        return [*waits, *(step(may_fail=False) for _ in range(random.randint(1, 2)))]

    def block(depth: int) -> list[Statement]:
        return [statement(depth) for _ in range(random.randint(1, 2))]

    def statement(depth: int) -> Statement:
        kind = random.choice(_BLOCKS if random.random() < 0.4 * depth else ("step",) * 5 + _WAITS)
        match kind:
            case "step":
                return step(may_fail=True)
            case "if":
                return Statement(kind, next(names), block(depth - 1), block(depth - 1))
            case "loop":
                return Statement(kind, next(names), [statement(depth - 1)])
            case "gather" | "task_group":  # An error that left one branch would stop the other at any point.
                first, second = ([Statement("catch", next(names), block(depth - 1))] for _ in range(2))
                return Statement(kind, next(names), first, second)
            case "catch" | "compensate" | "finally":
                return Statement(kind, next(names), block(depth - 1), cleanup())
        return Statement(kind, next(names), other=cleanup() if kind == "flaky" else [])

    return [Statement("step", next(names)), *block(2)]


class Interpreter:
    """Runs a program for one attempt. `suffix` has the items of the enclosing loops, which make names unique."""

    def __init__(
        self, ctx: Context, run: Run, child: Task[..., int], history: History, kernel: Kernel, output: Emitter
    ) -> None:
        self._output = output
        self._ctx = ctx
        self._run = run
        self._child = child
        self._history = history
        self._kernel = kernel

    async def run(self, block: list[Statement], suffix: str = "") -> None:
        for statement in block:
            if statement.do in ("catch", "compensate", "finally"):
                await self._guard(statement, suffix)
            else:
                await self._execute(statement, suffix)

    async def _branch(self, block: list[Statement], suffix: str) -> None:
        _BRANCH.set(_BRANCH.get() + "".join(f"{statement.name}{suffix}/" for statement in block))
        await self.run(block, suffix)

    async def _emit(self, owner: str, place: str) -> None:
        await self._output.emit(owner, place, _BRANCH.get())

    async def _execute(self, statement: Statement, suffix: str) -> None:
        name = statement.name + suffix
        if not suffix and sys.exception() is None:
            await self._emit(TASK, f"before {name}")
        match statement.do:
            case "if":
                await self.run(statement.body if await self._call(statement, name) % 2 else statement.other, suffix)
            case "loop":
                async for item in self._ctx.aiterate(name, LOOP_ITEMS, key=str.upper):
                    await self._emit(f"item {name}{item}", f"start of item {name}{item}")
                    await self._call(statement, name + item)
                    await self.run(statement.body, suffix + item)
                    await self._emit(f"item {name}{item}", f"end of item {name}{item}")
            case "flaky":
                await self._call(statement, name)
                await self._fail_outside_steps(statement, suffix)
            case "gather":
                await asyncio.gather(self._branch(statement.body, suffix), self._branch(statement.other, suffix))
            case "task_group":
                async with asyncio.TaskGroup() as group:
                    for branch in (statement.body, statement.other):
                        group.create_task(self._branch(branch, suffix))
            case _:
                await self._call(statement, name)

    async def _fail_outside_steps(self, statement: Statement, suffix: str) -> None:
        """Raise an error that goes away as soon as the clean-up has had an effect."""
        serials = {run.serial for run in self._history.all(Run) if run.number == self._run.number}
        begun = {effect.name for effect in self._history.all(Effect) if effect.serial in serials}
        try:
            if begun.isdisjoint(each.name + suffix for each in statement.other):
                raise PlannedError(statement.name)  # noqa: TRY301
            await self._request(statement, f"{statement.name}{suffix} after its clean-up")
        except PlannedError:
            await self.run(statement.other, suffix)
            raise

    async def _guard(self, statement: Statement, suffix: str) -> None:
        run, clean_up = (partial(self.run, block, suffix) for block in (statement.body, statement.other))
        if statement.do == "catch":
            try:
                await run()
            except PlannedError:
                await clean_up()
        elif statement.do == "compensate":
            try:
                await run()
            except (Exception, asyncio.CancelledError):
                await clean_up()
                raise
        else:
            try:
                await run()
            finally:
                await clean_up()

    async def _call(self, statement: Statement, name: str) -> Any:
        if self._kernel.is_closed:  # The threads of killed processes are being unwound.
            return None
        # A `finally` block is on its way out, so no wait begins here.
        if (error := sys.exception()) and isinstance(find_control_flow(error), Suspend):
            return await self._request(statement, name)
        visit = self._history.add(Step(start=self._kernel.now, serial=self._run.serial, name=name, kind=statement.do))
        try:
            visit.value = unmark(await self._request(statement, name))
        except PlannedError:
            visit.value, visit.end = "failed", self._kernel.now
            raise
        visit.end = self._kernel.now
        return visit.value

    async def _request(self, statement: Statement, name: str) -> object:
        ctx = self._ctx

        async def act() -> int:
            succeeds = ctx.retries >= statement.failures
            self._history.add(Effect(start=self._kernel.now, serial=self._run.serial, name=name, succeeds=succeeds))
            await self._emit(name, f"start of {name}")
            await asyncio.sleep(3 if statement.is_slow else 0.2)
            await self._emit(name, f"end of {name}")
            if not succeeds:
                raise PlannedError(f"{name} {MARKER}")
            return mark(self._run.serial)

        match statement.do:
            case "sleep":
                await ctx.asleep(name, PAUSE)
                return None
            case "wait_for_signal":
                signal = await ctx.await_for_signal(name, [SIGNAL], timeout=SIGNAL_TIMEOUT, value_type=int)
                return signal and signal.value
            case "wait_for":
                return await ctx.await_for(name, self._child.node(mark(self._run.serial)))
        return await ctx.options(**{option: STEP_OPTIONS[option] for option in statement.options}).astep(name, act)
