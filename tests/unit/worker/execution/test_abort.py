"""Runs of tasks that are to end before they do by themselves: their time is over, or somebody cancels or stops them."""

import asyncio
import contextlib
import json
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.protocol.ids import JobId
from echomq.protocol.records import AttemptInfo
from echomq.tasks import Context, Middleware
from echomq.testing import FakeJob
from echomq.worker.job import ActiveJob
from echomq.worker.outcome import Answered, Buried, Cancelled, Failed, Outcome, Postponed
from tests.unit.worker.execution import cpu_tasks
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.worker.execution.test_process_pool import gone
from tests.unit.worker.helpers import wait_until


class Around(Middleware):
    def before(self, ctx: Context) -> None: ...


def tell(bench: ExecutorHarness, hold: ActiveJob, told: str) -> None:
    """Tell a run to end. A real limit of time could be over before a busy machine has begun its thread."""
    if told == "late":
        bench.runner._late(hold, 20)
    if told == "cancelled":
        bench.runner.handle_cancellation(hold, "not needed")
    if told == "stopped":
        bench.runner.cancel(hold, "the worker is stopping")


async def test_a_coroutine_that_takes_too_long_is_cancelled(bench: ExecutorHarness) -> None:
    seen: list[str | None] = []

    @bench.app.task(timeout=0.02)
    async def long(ctx: Context) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            seen.append(ctx.cancelled)

    outcome = await bench.outcome(payload_for(long))
    assert isinstance(outcome, Failed)
    assert "longer than the 20 ms" in outcome.error
    assert seen
    assert "longer than the 20 ms" in str(seen[0])
    assert bench.counts.stuck == 0


async def test_a_coroutine_that_will_not_end_keeps_its_slot_and_is_counted(bench: ExecutorHarness) -> None:
    end = asyncio.Event()

    @bench.app.task(timeout=0.02)
    async def stubborn() -> None:
        while not end.is_set():
            try:
                await end.wait()
            except asyncio.CancelledError:
                continue

    bench.begin(grace_ms=20)
    bench.start(payload_for(stubborn))
    await wait_until(lambda: bool(bench.endings))
    assert bench.counts.stuck == 1
    assert isinstance(bench.endings[0][1], Failed)
    assert bench.runner.running, "its slot is taken"
    end.set()
    await wait_until(lambda: not bench.runner.running)


async def test_a_function_that_takes_too_long_is_told(bench: ExecutorHarness) -> None:
    @bench.app.task(timeout=0.02)
    def long(ctx: Context) -> None:
        while ctx.cancelled is None:
            pass
        raise RuntimeError(ctx.cancelled)

    outcome = await bench.outcome(payload_for(long))
    assert isinstance(outcome, Failed)
    assert "longer than the 20 ms" in outcome.error


@pytest.mark.parametrize("hooked", [False, True])
async def test_a_function_whose_time_is_over_is_told_of_at_once_and_may_still_end(
    bench: ExecutorHarness, hooked: bool, caplog: pytest.LogCaptureFixture
) -> None:
    began, let_go = threading.Event(), threading.Event()

    @bench.app.task(result_ttl=1)
    def long() -> int:
        began.set()
        let_go.wait(60)
        return 1

    if hooked:
        bench.app.add_middleware(Around())
    bench.begin(grace_ms=3_600_000)
    hold = bench.start(payload_for(long))
    await wait_until(began.is_set)
    tell(bench, hold, "late")
    await wait_until(lambda: bench.counts.stuck == 1)
    assert "still runs, and keeps its slot: the task long took longer than the 20 ms that it may" in caplog.text
    assert bench.endings == []
    let_go.set()
    await wait_until(lambda: bool(bench.endings))
    assert bench.endings[0][1] == Answered(b"1", 1_000), "it may have seen in time that it is to end"
    assert "has ended at last, in time for its result: its slot is free" in caplog.text
    assert bench.counts.stuck == 1


@pytest.mark.parametrize("kind", ["coroutine", "thread", "process"])
@pytest.mark.parametrize("hook", ["before", "after"])
async def test_a_hook_is_cancelled_when_the_time_is_over(bench: ExecutorHarness, kind: str, hook: str) -> None:
    cancelled: list[str] = []
    reached: list[str] = []

    class Stuck(Middleware):
        async def before(self, ctx: Context) -> None:
            await self.stick("before")

        async def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
            if error is None:
                await self.stick("after")

        async def stick(self, where: str) -> None:
            reached.append(where)
            try:
                await (asyncio.Event().wait() if where == hook else asyncio.sleep(0))
            except asyncio.CancelledError:
                cancelled.append(where)
                raise

    bench.app.add_middleware(Stuck())

    def thread() -> int:
        return 1

    async def coroutine() -> int:
        return 1

    functions: dict[str, Any] = {"coroutine": coroutine, "thread": thread}
    if kind == "process":
        bench.app.registry.add(cpu_tasks.pid)
    task: Any = cpu_tasks.pid if kind == "process" else bench.app.task(functions[kind])
    bench.begin(grace_ms=3_600_000)
    hold = bench.start(task.options(timeout=3600).message().payload())
    await wait_until(lambda: hook in reached)
    assert hold in bench.runner._overtime._by_limit[3_600_000], "its time runs"
    tell(bench, hold, "late")
    await wait_until(lambda: bool(bench.endings))
    assert isinstance(bench.endings[0][1], Failed if hook == "before" else Answered), "work that is done stays done"
    assert cancelled == [hook]
    assert hold not in bench.runner.running
    assert bench.counts.stuck == 0


async def test_a_function_that_goes_on_is_failed_after_a_grace_and_counted_once(
    bench: ExecutorHarness, caplog: pytest.LogCaptureFixture
) -> None:
    began, let_go = threading.Event(), threading.Event()

    @bench.app.task
    def long() -> int:
        began.set()
        let_go.wait(60)
        return 1

    bench.begin(grace_ms=20)
    hold = bench.start(payload_for(long))
    await wait_until(began.is_set)
    tell(bench, hold, "late")
    await wait_until(lambda: bool(bench.endings))
    assert isinstance(bench.endings[0][1], Failed)
    assert "longer than the 20 ms" in bench.endings[0][1].error
    assert bench.runner.running, "its slot is taken"
    let_go.set()
    await wait_until(lambda: not bench.runner.running)
    assert "has ended at last, its result is refused: its slot is free" in caplog.text
    assert bench.counts.stuck == 1


@pytest.mark.parametrize(
    ("told", "outcome"), [("cancelled", Buried("cancelled: not needed")), ("stopped", Cancelled())]
)
async def test_a_coroutine_is_dead_when_somebody_cancelled_its_job_and_handed_back_by_a_stop(
    bench: ExecutorHarness, told: str, outcome: Outcome
) -> None:
    began = asyncio.Event()

    @bench.app.task
    async def long() -> None:
        began.set()
        await asyncio.Event().wait()

    bench.begin()
    hold = bench.start(payload_for(long))
    await began.wait()
    tell(bench, hold, told)
    await wait_until(lambda: bool(bench.endings))
    assert bench.endings[0][1] == outcome


async def test_a_process_that_takes_too_long_is_killed_and_the_attempt_fails(
    bench: ExecutorHarness, tmp_path: Path
) -> None:
    bench.app.registry.add(cpu_tasks.wait)
    bench.begin()
    began = tmp_path / "began"
    payload = cpu_tasks.wait.options(timeout=0.5).message(str(began)).payload()
    outcome = await bench.next_outcome(payload)
    assert isinstance(outcome, Failed)
    assert "took longer than the 500 ms" in outcome.error
    assert not bench.processes.pids
    if began.exists():  # on a slow machine its time was over before it began
        await gone(*map(int, began.read_text().split()))


async def test_the_time_of_a_job_does_not_run_while_it_waits_for_a_process(
    bench: ExecutorHarness, tmp_path: Path
) -> None:
    for task in (cpu_tasks.wait, cpu_tasks.pid):
        bench.app.registry.add(task)
    bench.begin()
    bench.start(cpu_tasks.wait.options(timeout=1).message(str(tmp_path / "one")).payload())  # it has the only process
    second = bench.start(cpu_tasks.pid.options(timeout=0.9).message().payload())
    await wait_until(lambda: len(bench.endings) == 2)
    (_, late), (hold, ended) = bench.endings
    assert isinstance(late, Failed)
    assert hold is second
    assert isinstance(ended, Answered), ended


async def test_a_function_cancelled_before_its_thread_begins_is_dead_and_never_runs(bench: ExecutorHarness) -> None:
    ran: list[int] = []

    @bench.app.task
    def note(number: int) -> None:
        ran.append(number)

    bench.begin()
    let_go = threading.Event()
    for _ in range(2):
        bench.pool.submit(let_go.wait)  # both threads are busy
    hold = bench.start(payload_for(note, 1))
    bench.runner.handle_cancellation(hold, "why")
    await wait_until(lambda: bool(bench.endings))
    let_go.set()
    assert bench.endings == [(hold, Buried("cancelled: why"))]
    assert ran == []


async def test_a_context_says_how_much_time_is_left(bench: ExecutorHarness) -> None:
    @bench.app.task(result_ttl=1)
    async def look(ctx: Context) -> tuple[int | None, int | None]:
        first = ctx.time_left_ms
        await asyncio.sleep(0.02)
        return first, ctx.time_left_ms

    outcome = await bench.outcome(look.options(timeout=60).message().payload())
    assert isinstance(outcome, Answered)
    first, second = json.loads(outcome.result or b"")
    assert 0 < second <= first - 10 < 60_000
    outcome = await bench.next_outcome(look.message().payload())
    assert outcome == Answered(b"[null,null]", 1_000)


@pytest.mark.parametrize("hooked", [False, True])
async def test_a_function_cancelled_as_its_thread_begins_is_dead_and_never_runs(
    bench: ExecutorHarness, hooked: bool
) -> None:
    ran: list[int] = []

    seen: list[object] = []

    class Hooks(Middleware):
        def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
            seen.extend((value, type(error)))

    if hooked:
        bench.app.add_middleware(Hooks())

    @bench.app.task
    def note(number: int) -> None:
        ran.append(number)

    bench.begin(grace_ms=10_000)
    let_go = threading.Event()
    for _ in range(2):
        bench.pool.submit(let_go.wait)  # both threads are busy
    hold = bench.start(payload_for(note, 1))
    for _ in range(5):
        await asyncio.sleep(0)
    hold.is_started = True  # as the thread notes it first, when nobody cancels its future any more
    bench.runner.handle_cancellation(hold, "why")
    let_go.set()
    await wait_until(lambda: bool(bench.endings))
    assert bench.endings == [(hold, Buried("cancelled: why"))]
    assert ran == []
    assert seen == ([None, asyncio.CancelledError] if hooked else [])


async def test_a_cancel_that_one_run_left_behind_costs_another_no_attempt(
    bench: ExecutorHarness, caplog: pytest.LogCaptureFixture
) -> None:
    left: list[asyncio.Task[Any]] = []

    @bench.app.task(max_attempts=1, never_retry=(BaseException,))
    async def leave() -> None:
        task = asyncio.current_task()
        assert task is not None
        left.append(task)

    @bench.app.task(max_attempts=1, never_retry=(BaseException,))
    async def stay() -> None:
        await asyncio.Event().wait()

    bench.begin()
    bench.start(payload_for(leave))
    innocent = bench.start(payload_for(stay))
    await wait_until(lambda: innocent.is_started)
    left[0].cancel()  # as a timer does that the first one has left behind
    await wait_until(lambda: len(bench.endings) == 2)
    assert bench.endings[1] == (innocent, Postponed(1_000))
    assert "was cancelled by code of the program" in caplog.text


@pytest.mark.parametrize("unspent", [0, 2, 3])
async def test_a_run_that_cancels_itself_each_time_fails_at_last(
    bench: ExecutorHarness, unspent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def revisit(_jobs: AsyncJobs, jobs: list[JobId]) -> list[AttemptInfo]:
        return [AttemptInfo(job, unspent) for job in jobs]

    monkeypatch.setattr(AsyncJobs, "get_attempt_info", revisit)

    @bench.app.task(never_retry=(asyncio.CancelledError,))
    async def end() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    bench.begin()
    bench.start(payload_for(end), attempt=unspent + 1)
    await wait_until(lambda: bool(bench.endings))
    assert isinstance(bench.endings[0][1], Postponed if unspent < 3 else Buried)


async def test_a_run_that_is_cancelled_before_its_first_step_has_ended(bench: ExecutorHarness) -> None:
    loop = asyncio.get_running_loop()
    gate = asyncio.Event()

    @bench.app.task
    async def first() -> None:
        loop.call_soon(lambda: bench.runner.handle_cancellation(second, "why"))  # as the second is about to begin
        await gate.wait()

    bench.begin()
    bench.start(payload_for(first))
    second = bench.start(payload_for(first))
    await wait_until(lambda: bool(bench.endings))
    assert not second.is_started
    assert bench.endings == [(second, Buried("cancelled: why"))]
    assert second not in bench.runner.running, "its slot is free"
    gate.set()
    await wait_until(lambda: not bench.runner.running)


async def test_a_function_with_hooks_that_is_cancelled_before_its_first_step_has_ended(bench: ExecutorHarness) -> None:
    bench.app.add_middleware(Around())

    @bench.app.task
    def note() -> None: ...

    bench.begin()
    hold = bench.start(payload_for(note))
    bench.runner.handle_cancellation(hold, "why")
    await wait_until(lambda: bool(bench.endings))
    assert bench.endings == [(hold, Buried("cancelled: why"))]
    assert hold not in bench.runner.running, "its slot is free"


# --- a run that leaves as it is told to -----------------------------------------------------------------------------

TOLD = ["cancelled", "late", "stopped"]
WAYS = ["function", "hooked function", "coroutine", "hooked coroutine"]


async def left(bench: ExecutorHarness, told: str, way: str, leave: Callable[[], object], **options: Any) -> Outcome:
    """Return the outcome of a run that learns that it is to end, and leaves by calling `leave`."""
    began = threading.Event()

    def function(ctx: Context) -> object:
        began.set()
        while ctx.cancelled is None:
            pass
        return leave()

    async def coroutine() -> object:
        began.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return leave()

    if "hooked" in way:
        bench.app.add_middleware(Around())
    task = bench.app.task(function if "function" in way else coroutine, **options)
    bench.begin(grace_ms=3_600_000)
    hold = bench.start(payload_for(task))
    await wait_until(began.is_set)
    tell(bench, hold, told)
    await wait_until(lambda: bool(bench.endings))
    return bench.endings[0][1]


@pytest.mark.parametrize("told", TOLD)
@pytest.mark.parametrize("way", WAYS)
async def test_a_run_that_returns_without_a_value_when_it_is_told_to_end_has_not_done_its_work(
    bench: ExecutorHarness, told: str, way: str
) -> None:
    match await left(bench, told, way, lambda: None, result_ttl=60):
        case Buried(error):
            assert (told, error) == ("cancelled", "cancelled: not needed")
        case Failed(error):
            assert told == "late"
            assert "took longer than the 20 ms" in error
        case other:
            assert (told, other) == ("stopped", Cancelled())


@pytest.mark.parametrize("told", TOLD)
@pytest.mark.parametrize("way", WAYS)
async def test_a_run_that_brings_a_value_though_it_is_told_to_end_is_done(
    bench: ExecutorHarness, told: str, way: str
) -> None:
    assert await left(bench, told, way, lambda: 7, result_ttl=60) == Answered(b"7", 60_000)


@pytest.mark.parametrize("told", ["cancelled", "stopped"])
@pytest.mark.parametrize("way", WAYS)
async def test_what_a_run_raises_when_it_is_told_to_end_is_no_failure_of_its_own(
    bench: ExecutorHarness, told: str, way: str
) -> None:
    def leave() -> None:
        raise InterruptedError

    outcome = await left(bench, told, way, leave, max_attempts=1, never_retry=(InterruptedError,))
    assert outcome == (Buried("cancelled: not needed") if told == "cancelled" else Cancelled())


async def test_a_run_that_is_told_of_a_stop_may_still_decide(bench: ExecutorHarness) -> None:
    def leave() -> None:
        FakeJob().context.fail("no such user")

    outcome = await left(bench, "stopped", "function", leave)
    assert isinstance(outcome, Buried)
    assert "no such user" in outcome.error


async def test_a_function_that_ends_without_having_looked_is_done(bench: ExecutorHarness) -> None:
    began, let_go = threading.Event(), threading.Event()

    @bench.app.task
    def whole() -> None:
        began.set()
        let_go.wait(60)

    bench.begin(grace_ms=3_600_000)
    hold = bench.start(payload_for(whole))
    await wait_until(began.is_set)
    bench.runner.handle_cancellation(hold, "too late")
    let_go.set()
    await wait_until(lambda: bool(bench.endings))
    assert bench.endings[0][1] == Answered(None, None)
