"""The simulated application. Its tasks behave as the plan says, and record what they see."""

import asyncio
import inspect
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import Any, cast

from echomq import (
    BatchItem,
    Context,
    DiscardedJob,
    EchoMQ,
    Fail,
    Limit,
    Middleware,
    MisfirePolicy,
    RateLimited,
    Retry,
    Snooze,
    Task,
    Unique,
)
from echomq._utils.errors import OutOfMemoryError
from echomq.errors import (
    ConnectionFailedError,
    JobTimeoutError,
    OutcomeUnknownError,
    ServerError,
    StepFailedError,
    ValidationError,
    WorkflowFailedError,
    WorkflowNotFoundError,
)
from echomq.protocol import Claimed
from tests.simulator.copies import Copies
from tests.simulator.history import ChildEnqueue, ChildRun, Effect, History, Hook, Interrupt, Listed, Run, Step
from tests.simulator.output import Emitter
from tests.simulator.plan import (
    CHECKPOINTED,
    ITEMS,
    KEY_LIMITED,
    MAIN,
    MARKER,
    MAX_PAUSES,
    PAUSE,
    REFUSAL_CODES,
    RERUN_STEPS_HEADER,
    SIGNAL,
    SIGNAL_TIMEOUT,
    SYNC,
    TASK,
    UNSERVED,
    Call,
    Event,
    Options,
    mark,
    unmark,
)
from tests.simulator.programs import Interpreter, PlannedError
from tests.simulator.threads import blocking_context, is_in_thread, run_blocking, sleep
from tests.simulator.world.kernel import EPOCH, Kernel, Thread, current_thread

OUTCOMES: dict[str, Callable[[], BaseException]] = {
    "error": lambda: ConnectionError(MARKER),
    "lookup_error": lambda: LookupError(MARKER),
    "retry": lambda: Retry(PAUSE),
    "fail": lambda: Fail(f"planned {MARKER}"),
    "snooze": lambda: Snooze(PAUSE),
    "rate_limited": lambda: RateLimited(PAUSE, max_pauses=MAX_PAUSES),
    KEY_LIMITED: lambda: RateLimited(PAUSE, scope="key", max_pauses=MAX_PAUSES),
}
STEPS = ("step", "sleep", "wait_for_signal", "wait_for", "iterate", "checkpoint", "progress", "log", "emit")
"""The methods of `Context` that a call can use."""

FINAL_LOOKUP_ERROR: Options = {
    "retry_on": (ConnectionError, TimeoutError),
    "never_retry": LookupError,
    "retry_strategy": lambda error, _: Fail("strategy") if isinstance(error, LookupError) else None,
}
"""The values of the options that a plan can only switch on. Each one rules out a retry after a `LookupError`."""


def to_arguments(options: Options, *, is_batch: bool) -> Options:
    """Convert the options in a plan to those of the public API."""
    arguments = {name: FINAL_LOOKUP_ERROR.get(name, value) for name, value in options.items() if name != SYNC}
    if (limit := options.get("limit")) is not None:
        paths = {name: f"value.{name}" for name in ("key", "cost") if is_batch and name in limit}
        arguments["limit"] = Limit(**limit | paths)
    if isinstance(unique := options.get("unique"), dict):
        compared: Options = {"by": [] if is_batch else ["key"]}
        arguments["unique"] = Unique(**compared | unique)
    return arguments


def task_arguments(call: Call, declared: Options) -> tuple[Any, ...]:
    arguments = {"key": call.key, "number": call.number, "padding": MARKER + "x" * call.padding, "cost": call.cost}
    return (arguments,) if "max_size" in declared else tuple(arguments.values())


def schedule_options(event: Event) -> Options:
    options = {name: value for name, value in event.options.items() if name != "declared"}
    return options | {"misfire": getattr(MisfirePolicy, options.get("misfire", "once"))()}


def _to_setting(keys: str) -> list[str]:
    return [*(name if name == "none" else name.ljust(32, "-") for name in keys.split(",")), "hash:" + 32 * "-"]


class Release:
    """One process's copy of the application. A task whose options are refused is missing from `tasks`.

    By default it has the plan's second setting of the keys, which works together with both others.
    """

    def __init__(
        self, behavior: "Behavior", declared: dict[str, Options], limits: Options | None = None, keys: str | None = None
    ) -> None:
        plan = behavior.history.plan
        keys = keys or ["none", *plan.keys[:2]][-1]
        self.declared = declared
        self.copy = partial(Release, behavior, declared, limits, keys)
        self.app = EchoMQ(
            "unix:///simulated",
            queue=MAIN,
            shards={MAIN: plan.shards},
            history=plan.history,
            events=plan.hooks,
            durability=None if plan.durability == "default" else plan.durability,
            encryption_keys=None if keys == "none" else _to_setting(keys),
            environ={},
        )
        self.tasks: dict[str, Task[..., Any]] = {}
        if limits:
            with suppress(ValidationError):
                self.app.limits(MAIN, **limits)
        if plan.hooks:
            self.app.add_middleware(_Hooks(behavior))
        child = self.app.task(name="child")(_create_child(behavior))
        for name, options in declared.items():
            with suppress(ValidationError):
                self.tasks[name] = self._define(behavior, name, options, child)

    def declare_schedule(self, event: Event) -> None:
        """Apply `app.every` or `app.cron` to the task of the event's call."""
        [call] = event.calls
        if call.task not in self.tasks:
            raise ValidationError("The definition of the task was refused")
        options = call.options | schedule_options(event)
        options |= {"name": f"s{call.number}", "args": task_arguments(call, self.declared[call.task])}
        if "cron" in options:
            self.app.cron(options.pop("cron"), **options)(self.tasks[call.task])
        else:
            self.app.every(options.pop("every"), **options)(self.tasks[call.task])

    def _define(self, behavior: "Behavior", name: str, options: Options, child: Task[..., int]) -> Task[..., Any]:
        async def single(ctx: Context, key: int, number: int, padding: str = "", cost: int = 1) -> int:
            return await behavior.run(ctx, number, options, child)

        def sync_single(ctx: Context, key: int, number: int, padding: str = "", cost: int = 1) -> int:
            return run_blocking(single(blocking_context(ctx), key, number))

        async def batch(ctx: Context, items: list[BatchItem[dict[str, Any], int]]) -> None:
            await behavior.run_batch(ctx, items, options)

        def sync_batch(ctx: Context, items: list[BatchItem[dict[str, Any], int]]) -> None:
            run_blocking(batch(ctx, items))

        if "max_size" in options:
            define: Any = self.app.batch_task(name=name, **to_arguments(options, is_batch=True))
            return cast("Task[..., Any]", define(sync_batch if SYNC in options else batch))
        define = self.app.task(name=name, **to_arguments(options, is_batch=False))
        return cast("Task[..., Any]", define(sync_single if SYNC in options else single))


async def _child(serial: int) -> int:
    await sleep(0.1)
    return serial


def _create_child(behavior: "Behavior") -> Callable[[Context, int], Coroutine[Any, Any, int]]:
    async def child(ctx: Context, serial: int) -> int:
        record = behavior.history.add(
            ChildRun(start=behavior.kernel.now, job_id=str(ctx.job_id), parent=unmark(serial), lane=ctx.lane)
        )
        await _child(serial)
        record.end = behavior.kernel.now
        return serial

    return child


class Behavior:
    """The code of the tasks, and the outside world that they share."""

    def __init__(
        self, kernel: Kernel, history: History, on_run: Callable[[Run], None], on_end: Callable[[], None]
    ) -> None:
        self._on_run = on_run
        self._on_end = on_end
        self.kernel = kernel
        self.history = history
        self.run_count = 0
        self.copies = Copies(history)
        self._calls = self.copies.calls
        self._finished_runs = Counter[tuple[str, int]]()
        self._visited_loops: set[tuple[str, str]] = set()
        self.task_processes: dict[Thread, int] = {}
        self._in_threads: dict[Thread, list[Run]] = {}
        kernel.on_interrupt = self._record_interrupt

    async def run(self, ctx: Context, number: int, declared: Options, child: Task[..., int]) -> int:
        run = self._start(ctx, number, declared)
        call, output = self._calls[number], self._create_emitter(ctx, run)
        if call.program:
            await self._run_program(Interpreter(ctx, run, child, self.history, self.kernel, output), call)
            return mark(run.serial)
        with self._recording_end([run]):
            for index, kind in enumerate(call.steps):
                if "checkpoint" not in call.steps[index:]:
                    await output.emit(TASK, f"before {index}")
                elif ctx.checkpoint_value is None:
                    await output.emit(CHECKPOINTED, f"before {index}")
                step = self.history.add(
                    Step(start=self.kernel.now, serial=run.serial, name=f"{kind}{index}", kind=kind)
                )
                await self._take_step(ctx, step, child, output)
                step.end = self.kernel.now
            if call.enqueues:
                await self._enqueue(run, child)
            await output.emit(TASK, "before the work")
            await self._work(ctx, [run])
            if run.interrupted_at == inf:
                await output.emit(TASK, "after the work")
        if (error := self._choose_outcome(run)) is not None:
            raise error
        return mark(run.serial)

    async def _run_program(self, interpreter: Interpreter, call: Call) -> None:
        try:
            with self._recording_end([interpreter.attempt]):
                await interpreter.start(call.program)
        finally:
            interpreter.revise_end()

    async def run_batch(self, ctx: Context, items: list[BatchItem[dict[str, Any], int]], declared: Options) -> None:
        runs = [self._start(item.context, item.value["number"], declared) for item in items]
        for run in runs:
            run.batch = [member.serial for member in runs]
        with self._recording_end(runs):
            for item, run in zip(items, runs, strict=True):
                context = blocking_context(item.context) if is_in_thread() else item.context
                await self._create_emitter(context, run).emit(TASK, "before the work")
            await self._work(ctx, runs)
        for item, run in zip(items, runs, strict=True):
            if (error := self._choose_outcome(run)) is None:
                item.complete(mark(run.serial))
            else:
                item.set_exception(error)

    async def consume(self, app: EchoMQ, jobs: dict[str, Listed]) -> None:
        """Claim and complete a new job with the low-level client, whose transitions no worker uses."""
        consumer = app.ajobs(MAIN).consumer
        if not isinstance(claimed := await consumer.claim(lease_ms=1000), Claimed):
            return
        call = self._calls[jobs[str(claimed.job_id)].number or 0]
        self.run_count += 1
        run = Run(
            start=self.kernel.now,
            end=self.kernel.now,
            serial=self.run_count,
            job_id=str(claimed.job_id),
            number=call.number,
            worker="operator",
            token=claimed.token,
            declared=self.history.plan.tasks[call.task],
            outcome="success",
        )
        self.history.add(run)
        await consumer.complete(claimed.job_id, claimed.token, result=b"%d" % run.serial, result_ttl_ms=600_000)

    def record_kill(self, thread: Thread) -> None:
        """End the runs of a task process that its worker has killed."""
        calling = self.history.find_runs_in_steps()
        in_steps = [run for run in self.history.all(Run) if run.task_process == thread.ident and run.serial in calling]
        for run in (*self._in_threads.pop(thread, []), *in_steps):
            run.end, run.outcome = self.kernel.now, "interrupted"
            run.interrupted_at = min(run.interrupted_at, run.end)
            for effect in self.history.all(Effect):
                if effect.serial == run.serial and effect.end > run.end:
                    effect.interrupted_at = min(effect.interrupted_at, run.end)
        self._on_end()

    def _create_emitter(self, ctx: Context, run: Run) -> Emitter:
        return Emitter(ctx, run, self.history, self.kernel, is_enabled=self._calls[run.number].emits)

    def _start(self, ctx: Context, number: int, declared: Options) -> Run:
        self.run_count += 1
        place = {"queue": ctx.queue, "lane": ctx.lane}
        run = Run(
            start=self.kernel.now,
            serial=self.run_count,
            job_id=self.history.original(str(ctx.job_id)),
            number=self.copies.identify(str(ctx.job_id), number, ctx.headers, place, self.kernel.now),
            worker=current_thread().process.name,
            queue=ctx.queue,
            lane=ctx.lane,
            token=ctx.token,
            attempt=ctx.attempt,
            retries=ctx.retries,
            headers={name: value for name, value in ctx.headers.items() if name != RERUN_STEPS_HEADER},
            declared=declared,
            task_process=self.task_processes.get(current_thread(), 0),
            scheduled_at=round(ctx.scheduled_at.timestamp() - EPOCH, 3) if ctx.scheduled_at else None,
        )
        self._on_run(run)
        return self.history.add(run)

    @contextmanager
    def _recording_end(self, runs: list[Run]) -> Iterator[None]:
        thread = current_thread()
        self._in_threads[thread] = runs if is_in_thread() else []
        try:
            yield
            outcome = "success" if runs[0].interrupted_at == inf else "interrupted"
        except BaseException as error:
            outcome = _name_outcome(error)
            raise
        finally:
            self._in_threads[thread] = []
            self._on_end()
            for run in runs if not self.kernel.is_closed else ():
                run.end, run.outcome = self.kernel.now, outcome
                if outcome == "interrupted":
                    run.interrupted_at = min(run.interrupted_at, run.end)

    async def _work(self, ctx: Context, runs: list[Run]) -> None:
        def obey_stop() -> None:
            if "interruptible" not in runs[0].declared and ctx.cancelled:
                raise asyncio.CancelledError

        calls = [self._calls[run.number] for run in runs]
        try:
            await sleep(max(0.001, *(call.work for call in calls)), blocks=calls[0].blocks, until=obey_stop)
        except asyncio.CancelledError, JobTimeoutError:
            for run in runs:
                run.interrupted_at = self.kernel.now
            is_ignored = calls[0].ignores_timeout and ctx.time_left == 0
            await sleep(max(call.cleanup for call in calls))
            if not is_ignored:
                raise

    async def _enqueue(self, run: Run, child: Task[..., int]) -> None:
        record = self.history.add(ChildEnqueue(start=self.kernel.now, serial=run.serial))
        task, value = child.options(queue=UNSERVED), mark(run.serial)
        try:
            handle = task.enqueue(value) if is_in_thread() else await task.aenqueue(value)
        except ConnectionFailedError, OutcomeUnknownError, OutOfMemoryError:
            pass
        except ServerError as error:
            if not is_refusal(error):
                raise
        else:
            record.job_id, record.end = str(handle.job_id), self.kernel.now

    def _record_interrupt(self, error: BaseException) -> None:
        """Called in a thread just before an asynchronous exception is raised in it."""
        modules = [frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(inspect.currentframe())][1:]
        callers = [name for name in modules if name.startswith(("echomq.", "tests.")) and ".world." not in name]
        serials = [run.serial for run in self._in_threads.get(current_thread(), [])]
        self.history.add(
            Interrupt(
                start=self.kernel.now, serials=serials, error=type(error).__name__, is_in_echomq="echomq." in callers[0]
            )
        )

    def _choose_outcome(self, run: Run) -> BaseException | None:
        if run.outcome == "interrupted":  # It ignores its timeout.
            return None
        remaining = self._calls[run.number].outcomes[self._finished_runs[run.job_id, run.number] :]
        self._finished_runs[run.job_id, run.number] += 1
        if not remaining:
            return None
        run.outcome = remaining[0]
        return OUTCOMES[run.outcome]()

    async def _execute(self, step: Step, output: Emitter) -> int:
        step.is_executed, step.executed_at = True, self.kernel.now
        try:
            await output.emit(step.name, f"start of {step.name}")
            await sleep(0.4)
            await output.emit(step.name, f"end of {step.name}")
        except asyncio.CancelledError, JobTimeoutError:
            step.interrupted_at = self.kernel.now  # The run goes on until this failure is stored.
            raise
        step.returned_at = self.kernel.now
        return mark(step.serial)

    async def _take_step(self, ctx: Context, step: Step, child: Task[..., int], output: Emitter) -> None:
        async def execute() -> int:
            step.key = ctx.idempotency_key(step.name)
            return await self._execute(step, output)

        match step.kind:
            case "step":
                step.value = unmark(await ctx.astep(step.name, execute))
            case "sleep":
                await ctx.asleep(step.name, PAUSE)
            case "wait_for_signal":
                names = [SIGNAL, "unsent"] if step.name.endswith("1") else [SIGNAL]
                signal = await ctx.await_for_signal(step.name, names, timeout=SIGNAL_TIMEOUT, value_type=int)
                step.value = signal and unmark(signal.value)
            case "wait_for":
                step.value = unmark(await ctx.await_for(step.name, child.node(mark(step.serial))))
            case "iterate":
                await self._iterate(ctx, step, output)
            case "checkpoint":
                step.value = unmark(ctx.checkpoint_value)
                await ctx.acheckpoint(mark(step.serial))
            case "emit":
                pass  # Like every step, it follows a chunk.
            case "progress":
                await ctx.aprogress(0.5, {"run": mark(step.serial)})
            case _:
                await ctx.alog(MARKER)

    async def _iterate(self, ctx: Context, step: Step, output: Emitter) -> None:
        run = self.history.all(Run)[step.serial - 1]
        later_items, is_first = self._calls[run.number].later_items, (run.job_id, step.name) not in self._visited_loops
        self._visited_loops.add((run.job_id, step.name))
        step.value, step.items = [], list(range(ITEMS)) if is_first or later_items is None else later_items
        items = range(ITEMS) if later_items is None else (item for item in step.items)
        async for item in ctx.aiterate(step.name, items, total=ITEMS):
            step.value.append(item)
            if later_items is not None and is_first and item == 1:
                raise ConnectionError(MARKER)
            await output.emit(name := f"{step.name}-{step.items.index(item)}", f"start of {name}")
            await ctx.astep(name, _child, item)
            await output.emit(name, f"end of {name}")


def is_refusal(error: BaseException) -> bool:
    """Return whether an error comes from the fault in which the server refuses all writes."""
    return isinstance(error, ServerError) and error.code in REFUSAL_CODES


def _name_outcome(error: BaseException) -> str:
    if is_refusal(error):
        return "interrupted"
    if isinstance(error, asyncio.CancelledError | JobTimeoutError | ConnectionFailedError | OutcomeUnknownError):
        return "interrupted"
    if isinstance(error, BaseExceptionGroup):
        outcomes = [*map(_name_outcome, error.exceptions)]
        return next((each for each in outcomes if each != "error"), "error")
    if isinstance(error, Fail):
        return "fail"
    if isinstance(error, Snooze):
        return "suspended"
    if isinstance(error, WorkflowFailedError | WorkflowNotFoundError | StepFailedError | PlannedError):
        return "step_failed"
    if isinstance(error, ConnectionError):
        return "error"
    return f"unplanned {error!r}"


class _Hooks(Middleware):
    def __init__(self, behavior: Behavior) -> None:
        self._behavior = behavior

    def on_enqueue(self, request: object) -> None:
        """Overriding this is enough to make workers hold the jobs of schedules until they have called it."""

    async def on_success(self, ctx: Context, result: object) -> None:
        self._record("success", ctx.job_id, str(unmark(result)))

    async def on_failure(self, ctx: Context, error: BaseException) -> None:
        self._record("failure", ctx.job_id, type(error).__name__)

    def on_discard(self, job: DiscardedJob) -> None:
        self._record("discard", job.job_id, job.reason.value)

    def _record(self, name: str, job_id: object, reason: str) -> None:
        if not self._behavior.kernel.is_closed:
            hook = Hook(start=self._behavior.kernel.now, name=name, job_id=str(job_id), reason=reason)
            self._behavior.history.add(hook)
