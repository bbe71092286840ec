"""Generates durable programs with branches, loops and undos, and runs them as the code of a task."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any

from echomq import Context, Fail, Snooze, Task
from echomq.engine.tasks.retry import DeadLetter
from echomq.engine.worker.job import ActiveJob
from echomq.errors import StepFailedError
from tests.simulator.history import Effect, History, Run, Stay, Step
from tests.simulator.output import Emitter
from tests.simulator.plan import (
    ALWAYS,
    BACKOFF,
    FORKS,
    GUARDS,
    LOOP_ITEMS,
    MARKER,
    PAUSE,
    SIGNAL,
    SIGNAL_TIMEOUT,
    TASK,
    Statement,
    mark,
    unmark,
)
from tests.simulator.threads import is_in_thread, run_blocking, sleep
from tests.simulator.world.kernel import Kernel

_RETRY_OPTIONS: dict[str, Any] = {
    "max_attempts": 2,
    "backoff": 1.5,
    "retry_on": KeyError,
    "never_retry": ConnectionError,
}
_WAITS = ("sleep", "sleep", "wait_for_signal", "wait_for")


class PlannedError(ConnectionError):
    """The error of a step or an undo."""


class PlainError(ConnectionError):
    """The error of a call outside steps. Programs do not catch it, because a replay would not raise it again."""


def generate_program(random: Random, *, is_short: bool = False) -> list[Statement]:
    """Return a program. A short one is for plans that have many, and fails more often."""
    generator = _Generator(random)
    first = generator.first
    if not is_short:
        return [first, *generator.block(_Scope()), *generator.block(_Scope(1))]
    last = Statement("step", "last", failures=random.choice((0, ALWAYS)), options=["never_retry"])
    return [first, *generator.block(_Scope(1)), last]


@dataclass(frozen=True)
class _Scope:
    """Where a statement is.

    Attributes:
        is_guarded: Whether an enclosing block reacts to errors.
        is_racing: Whether an error would leave a branch, and so stop the other at any point.
    """

    depth: int = 2
    is_guarded: bool = False
    is_racing: bool = False
    is_branch: bool = False
    is_item: bool = False


class _Generator:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._names = map("s{}".format, count())
        self._undo_rate = random.choice((0, 0.3, 0.7, 0.7))
        self._is_refused = random.random() < 0.08
        self.first = self.step("step", _Scope(), may_fail=False)

    def block(self, scope: _Scope) -> list[Statement]:
        return [self._statement(scope) for _ in range(self._random.randint(1, 2))]

    def step(self, kind: str, scope: _Scope, *, may_fail: bool) -> Statement:
        random = self._random
        step = Statement(kind, next(self._names), is_slow=random.random() < 0.1)
        step.failures = random.choice((0, 0, 0, 0, 0, 1, 2, ALWAYS) if may_fail else (0, 0, 0, 1))
        step.options = random.sample(sorted(_RETRY_OPTIONS), may_fail and random.random() < 0.3)
        if random.random() < self._undo_rate and (not scope.is_item or self._may_be_refused(scope)):
            step.options.append(random.choice(("undo", "undo", "undo", "undo", "irreversible")))
            step.undo_failures = random.choice((0, 0, 0, 0, 0, 1, 1, ALWAYS)) * ("undo" in step.options)
        step.is_outer = not (step.options or step.failures) and random.random() < 0.3
        return step

    def _may_be_refused(self, scope: _Scope) -> bool:
        return self._is_refused and not scope.is_guarded

    def _may_loop(self, scope: _Scope) -> bool:
        """Of an undo and a loop in a branch, the later one is refused. The model has to know which that is."""
        is_refused = self._may_be_refused(scope) and "undo" in self.first.options
        return is_refused or not (scope.is_branch and self._undo_rate)

    def _statement(self, scope: _Scope) -> Statement:
        kinds = ["step"] * 5
        if not scope.is_branch or self._may_be_refused(scope):
            kinds += _WAITS
        if scope.is_racing or not scope.is_branch:
            kinds += ["call", "call", "fail"]
        if self._random.random() < 0.4 * scope.depth:
            kinds = ["if", *["loop"] * self._may_loop(scope), *FORKS, *(() if scope.is_racing else GUARDS)]
        kind, inner = self._random.choice(kinds), replace(scope, depth=scope.depth - 1)
        match kind:
            case "step":
                return self.step(kind, scope, may_fail=True)
            case "call":
                step = self.step(kind, scope, may_fail=False)
                step.plain_failures = self._random.choice((0, 1, 1, 2, ALWAYS))
                return step
            case "if":
                step = self.step(kind, scope, may_fail=False)
                step.body, step.other = self.block(inner), self.block(inner)
                return step
            case "loop":
                return Statement(kind, next(self._names), [self._statement(replace(inner, is_item=True))])
            case "gather" | "task_group":
                inner = replace(inner, is_branch=True, is_racing=not scope.is_guarded and self._random.random() < 0.7)
                inner = replace(inner, is_racing=inner.is_racing or scope.is_racing)
                return Statement(kind, next(self._names), self._branch(inner), self._branch(inner))
            case "catch" | "compensate" | "finally":
                return Statement(
                    kind, next(self._names), self.block(replace(inner, is_guarded=True)), self._handler(scope)
                )
        return Statement(kind, next(self._names))

    def _branch(self, scope: _Scope) -> list[Statement]:
        if scope.is_racing:
            return self.block(scope)
        return [Statement("catch", next(self._names), self.block(replace(scope, is_guarded=True)))]

    def _handler(self, scope: _Scope) -> list[Statement]:
        has_wait = not scope.is_branch and self._random.random() < 0.3
        waits = [Statement(self._random.choice(("sleep", "wait_for")), next(self._names))] * has_wait
        return [*waits, Statement("step", next(self._names), failures=self._random.choice((0, 0, 1)))]


@dataclass
class Interpreter:
    """Runs a program, or one `branch` of it, for one attempt. A `suffix` has the items of the enclosing loops."""

    ctx: Context
    attempt: Run
    child: Task[..., int]
    history: History
    kernel: Kernel
    output: Emitter
    branch: str = ""
    emits_outside_steps: bool = True
    """False in a handler, which has no fixed place, and in a thread whose chunks would belong to a running step."""
    interruptions: list[BaseException] = field(default_factory=list)
    """What the steps and waits of all branches have raised, apart from their own failures."""

    async def start(self, program: list[Statement]) -> None:
        job = self.ctx._job
        self.attempt.is_undoing = isinstance(job, ActiveJob) and job.earlier.ending is not None
        await self.run(program)

    def revise_end(self) -> None:
        """Let a run last as long as the steps that its task has left behind, and end as they have decided."""
        run = self.attempt
        if run.end == inf or self.kernel.is_closed:
            return
        # A branch that was only waiting for a retry notices the end later.
        calls = [each for each in self.history.all(Effect) if each.serial == run.serial and each.kind != "plain"]
        run.end = max([run.end, *(end for each in calls if (end := min(each.end, each.interrupted_at)) < inf)])
        if any(isinstance(error, DeadLetter if run.is_undoing else Fail) for error in self.interruptions):
            run.outcome = "fail"
        elif any(isinstance(error, Snooze) for error in self.interruptions):
            run.outcome = "suspended"

    async def run(self, block: list[Statement], suffix: str = "") -> None:
        for statement in block:
            if statement.do in GUARDS:
                await self._guard(statement, suffix)
            else:
                await self._execute(statement, suffix)

    async def _emit(self, owner: str, place: str) -> None:
        await self.output.emit(owner, place, self.branch)

    async def _execute(self, statement: Statement, suffix: str) -> None:
        name = statement.name + suffix
        if not suffix and self.emits_outside_steps:
            await self._emit(TASK, f"before {name}")
        match statement.do:
            case "if":
                await self.run(statement.body if await self._visit(statement, name) % 2 else statement.other, suffix)
            case "loop":
                # If an error leaves an item, that stays the owner of the chunks.
                emits, self.emits_outside_steps = self.emits_outside_steps, False
                async for item in self.ctx.aiterate(name, LOOP_ITEMS, key=str.upper):
                    await self._emit(f"item {name}{item}", f"start of item {name}{item}")
                    await self._visit(statement, name + item)
                    await self.run(statement.body, suffix + item)
                    await self._emit(f"item {name}{item}", f"end of item {name}{item}")
                self.emits_outside_steps = emits
            case "call":
                await self._visit(statement, name)
                self._call_outside_steps(statement, name)
            case "fail":
                raise Fail(f"planned {name} {MARKER}")
            case "gather" | "task_group":
                await self._fork(statement, suffix)
            case _:
                await self._visit(statement, name)

    async def _fork(self, statement: Statement, suffix: str) -> None:
        has_context = statement.do == "task_group" or not is_in_thread()
        inner = replace(self, emits_outside_steps=self.emits_outside_steps and has_context)
        branches = [
            partial(replace(inner, branch=f"{self.branch}{statement.name}{suffix}.{index}/").run, block, suffix)
            for index, block in enumerate((statement.body, statement.other))
        ]
        if is_in_thread():
            _run_in_threads(branches, copies_context=statement.do == "task_group")
        elif statement.do == "gather":
            await asyncio.gather(*(branch() for branch in branches))
        else:
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch())
            # It ignores a cancelled branch, so the code after it can be reached out of turn.
            self.emits_outside_steps &= not self.interruptions

    async def _guard(self, statement: Statement, suffix: str) -> None:
        run = partial(self.run, statement.body, suffix)
        handle = partial(replace(self, emits_outside_steps=False).run, statement.other, suffix)
        if statement.do == "catch":
            try:
                await run()
            except PlannedError:
                await handle()
        elif statement.do == "compensate":
            try:
                await run()
            except PlannedError, asyncio.CancelledError:
                await handle()
                raise
        else:
            try:
                await run()
            finally:
                await handle()

    def _record(self, kind: str, name: str, *, succeeds: bool) -> Effect:
        stays = [stay for stay in self.history.all(Stay) if self.history.original(stay.job_id) == self.attempt.job_id]
        died_at = max((stay.start for stay in stays if stay.state == "dead"), default=0)
        succeeds |= any(not each.succeeds and each.start < died_at for each in self._earlier_calls(kind, name))
        effect = Effect(start=self.kernel.now, serial=self.attempt.serial, kind=kind, name=name, succeeds=succeeds)
        effect.branch = self.branch
        return effect if self.kernel.is_closed else self.history.add(effect)

    def _earlier_calls(self, kind: str, name: str) -> list[Effect]:
        serials = {run.serial for run in self.history.all(Run) if run.job_id == self.attempt.job_id}
        return [
            each
            for each in self.history.all(Effect)
            if (each.kind, each.name) == (kind, name) and each.serial in serials
        ]

    def _call_outside_steps(self, statement: Statement, name: str) -> None:
        effect = self._record(
            "plain", name, succeeds=len(self._earlier_calls("plain", name)) >= statement.plain_failures
        )
        effect.end = effect.start
        if not effect.succeeds:
            raise PlainError(f"ConnectionError after {name} {MARKER}")

    async def _visit(self, statement: Statement, name: str) -> Any:
        if self.kernel.is_closed:  # The threads of killed processes are being unwound.
            return None
        kind = statement.do if statement.do in _WAITS else "step"
        is_over = not all(isinstance(error, StepFailedError) for error in self.interruptions)
        visit = self.history.add(Step(start=self.kernel.now, serial=self.attempt.serial, name=name, kind=kind))
        is_late = self.attempt.end < inf
        try:
            visit.value = unmark(await self._request(statement, visit))
        except PlannedError:
            visit.value, visit.end = "failed", self.kernel.now
            raise
        except BaseException as error:
            if (is_over or is_late) and visit.start == self.kernel.now:  # It has not begun, as in a `finally` block.
                self.history.records.remove(visit)
            if self.attempt.is_undoing or not is_late:
                # A `TaskGroup` can cancel a step that was refused, while that waits for the others.
                is_masked = isinstance(error.__context__, Fail) and repr(name) in str(error.__context__)
                self.interruptions.append(Fail(name) if is_masked else error)
            raise
        finally:
            self.revise_end()
        visit.end = self.kernel.now
        return visit.value

    async def _request(self, statement: Statement, visit: Step) -> object:
        ctx, name = self.ctx, visit.name

        async def inner() -> int:
            visit.has_called_inner = True
            return mark(self.attempt.serial)

        async def act() -> int:
            result = mark(self.attempt.serial)
            if statement.is_outer:
                result = await ctx.astep(f"{name}-inner", inner)
            visit.is_executed, visit.executed_at, visit.key = True, self.kernel.now, ctx.idempotency_key(name)
            with self._calling("step", name, statement):
                await self._emit(name, f"start of {name}")
                await sleep(3 if statement.is_slow else 0.2)
                await self._emit(name, f"end of {name}")
            return result

        async def undo(result: int) -> None:
            with self._calling("undo", name, statement) as effect:
                effect.argument = unmark(result)
                await sleep(0.2)

        match statement.do:
            case "sleep":
                await ctx.asleep(name, PAUSE)
                return None
            case "wait_for_signal":
                signal = await ctx.await_for_signal(name, [SIGNAL], timeout=SIGNAL_TIMEOUT, value_type=int)
                return signal and signal.value
            case "wait_for":
                return await ctx.await_for(name, self.child.node(mark(self.attempt.serial)))
        values: dict[str, Any] = _RETRY_OPTIONS | {"undo": undo, "irreversible": True}
        return await ctx.options(**{option: values[option] for option in statement.options}).astep(name, act)

    @contextmanager
    def _calling(self, kind: str, name: str, statement: Statement) -> Iterator[Effect]:
        failures = statement.failures if kind == "step" else statement.undo_failures
        if failures and {"retry_on", "never_retry"} & set(statement.options):  # A timeout must not stand in for it.
            failures = ALWAYS
        effect = self._record(kind, name, succeeds=self.ctx.retries >= failures)
        effect.backoff = _RETRY_OPTIONS["backoff"] if "backoff" in statement.options else BACKOFF
        try:
            yield effect
        except BaseException:
            if not self.kernel.is_closed:
                effect.interrupted_at = self.kernel.now
            raise
        effect.end = self.kernel.now
        if not effect.succeeds:
            raise PlannedError(f"{effect.name} {MARKER}")


def _run_in_threads(branches: list[partial[Any]], *, copies_context: bool) -> None:
    """Behave like `map` in the `with` block of a thread pool: wait for all, and raise the error of the first."""
    errors: dict[int, BaseException] = {}

    def run(index: int) -> None:
        try:
            run_blocking(branches[index]())
        except BaseException as error:
            errors[index] = error

    targets = [partial(run, index) for index in range(len(branches))]
    threads = [
        threading.Thread(target=partial(copy_context().run, each) if copies_context else each) for each in targets
    ]
    for thread in threads:
        thread.start()
    try:
        threads[0].join()
    finally:
        for thread in threads:
            thread.join()
    if errors:
        raise errors[min(errors)]
