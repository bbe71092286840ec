"""What readers see of a job's output when its code runs again, against the in-memory server."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from itertools import takewhile
from typing import Any

import msgspec
import pytest

from echomq import Context, EchoMQ, Fail, JobHandle, JobId, Middleware, Retry
from echomq.app import state_of
from echomq.engine.tasks.chunk import Chunk
from echomq.errors import InvalidOptionError, PayloadTooLargeError, ValidationError
from echomq.features.steps.attempt import StepBackend
from echomq.features.steps.output import OutputOwners
from echomq.protocol.output.calls import sweep_output
from echomq.testing import FakeJob, MemoryApp, memory_app
from echomq.workflows import chain, group
from tests.support.output import shown


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


def silent() -> None: ...


def start(test: MemoryApp, function: Any, **options: Any) -> JobHandle[Any]:
    job: JobHandle[Any] = test.app.task(name="task", backoff=1, **options)(function).enqueue()
    return job


def run(test: MemoryApp, function: Any) -> list[Any]:
    """Return what every reader ends up with, wherever it has resumed."""
    job = start(test, function)
    test.run_for(60, raise_errors=False)
    assert job.status().state == "completed"
    chunks = list(job.output())
    for index, chunk in enumerate(chunks):
        assert list(job.output(after=chunk.cursor)) == chunks[index + 1 :]
    return shown(chunks)


@pytest.mark.parametrize("last", [[], [Decimal(1), {"a": b"b"}]])
def test_retry_supersedes_everything_but_log_lines(test: MemoryApp, last: list[object]) -> None:
    def task(ctx: Context) -> None:
        if ctx.attempt == 1:
            ctx.log("first")
            ctx.emit("stale")
            raise Retry
        for value in last:
            ctx.emit(value)

    job = start(test, task)
    test.run_for(60)
    assert shown(job.output()) == last
    assert [chunk.value for chunk in job.output() if chunk.type == "log"] == ["first"]


def test_replay_keeps_finished_steps_and_the_order_around_them(test: MemoryApp) -> None:
    def task(ctx: Context) -> None:
        def inner() -> None:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(ctx.emit, "inner").result()

        def outer() -> None:
            ctx.emit(f"before {ctx.retries}")
            ctx.step("inner", inner)
            ctx.emit(f"after {ctx.retries}")
            if not ctx.retries:
                raise OSError

        ctx.emit("a")
        ctx.step("outer", outer)
        ctx.emit("b")
        ctx.sleep("nap", 1)
        ctx.emit("c")

    assert run(test, task) == ["a", "before 1", "inner", "after 1", "b", "c"]


def test_step_that_is_retried_beside_another_branch_is_reset_alone(test: MemoryApp) -> None:
    async def task(ctx: Context) -> None:
        has_retried = asyncio.Event()

        async def slow() -> None:
            await ctx.aemit("slow 1")
            await has_retried.wait()
            await ctx.aemit("slow 2")

        async def flaky() -> None:
            await ctx.aemit(f"flaky {ctx.retries}")
            if not ctx.retries:
                raise OSError
            has_retried.set()

        await ctx.aemit("head")
        await asyncio.gather(ctx.astep("slow", slow), ctx.options(backoff=0).astep("flaky", flaky))
        await ctx.aemit(f"tail {ctx.attempt}")
        await ctx.asleep("nap", 1)

    assert run(test, task) == ["head", "slow 1", "slow 2", "flaky 1", "tail 2"]


@pytest.mark.parametrize(("helper", "in_branch"), [("thread", False), ("thread", True), ("forwarder", False)])
def test_chunks_of_a_helper_stay_with_the_running_step(test: MemoryApp, helper: str, in_branch: bool) -> None:
    async def task(ctx: Context) -> None:
        queue = asyncio.Queue[str]()

        async def forward() -> None:
            while True:
                await ctx.aemit(await queue.get())
                queue.task_done()

        async def draft() -> None:
            if helper == "thread":
                await asyncio.get_running_loop().run_in_executor(None, ctx.emit, "draft")
            else:
                queue.put_nowait("draft")
                await queue.join()

        await ctx.astep("first", silent)
        forwarder = asyncio.create_task(forward())
        step = ctx.astep("draft", draft)
        await (asyncio.gather(step) if in_branch else step)
        forwarder.cancel()
        await ctx.asleep("nap", 1)
        ctx.emit("end")

    assert run(test, task) == ["draft", "end"]


def test_branches_emit_for_the_task_beside_a_running_step(test: MemoryApp) -> None:
    async def task(ctx: Context) -> None:
        started, emitted = asyncio.Event(), asyncio.Event()

        async def slow() -> None:
            started.set()
            await emitted.wait()

        background = asyncio.create_task(ctx.astep("slow", slow))
        if ctx.attempt == 1:
            await started.wait()
        ctx.emit("main")
        await asyncio.to_thread(ctx.emit, "thread")
        await asyncio.gather(ctx.aemit("gathered"))
        await asyncio.create_task(ctx.aemit("awaited"))
        async with asyncio.TaskGroup() as members:
            members.create_task(ctx.aemit("member"))
        emitted.set()
        await background
        if ctx.attempt == 1:
            raise Retry

    assert run(test, task) == ["main", "thread", "gathered", "awaited", "member"]


def test_thread_without_context_cannot_emit_beside_several_steps(test: MemoryApp) -> None:
    async def task(ctx: Context) -> None:
        loop, barrier = asyncio.get_running_loop(), asyncio.Barrier(2)

        async def draft() -> None:
            await barrier.wait()
            (error,) = await asyncio.gather(loop.run_in_executor(None, ctx.emit, "lost"), return_exceptions=True)
            await loop.run_in_executor(None, ctx.log, "line")
            await asyncio.to_thread(ctx.emit, isinstance(error, ValidationError))
            await barrier.wait()

        await asyncio.gather(ctx.astep("a", draft), ctx.astep("b", draft))
        await ctx.asleep("nap", 1)

    assert run(test, task) == [True, True]


@pytest.mark.parametrize("items", [range(3), [0, 1, 1, 2]])
def test_only_the_unfinished_item_is_reset(test: MemoryApp, items: list[int]) -> None:
    def task(ctx: Context) -> None:
        ctx.emit("head")
        for item in ctx.iterate("items", items):
            ctx.emit(item)
            if ctx.attempt == item:
                raise Retry
        ctx.emit("tail")

    assert run(test, task) == ["head", *items, "tail"]


@pytest.mark.parametrize("crash", ["between checkpoints", "before the save", "after the save"])
def test_chunks_are_final_exactly_if_their_checkpoint_was_saved(
    test: MemoryApp, monkeypatch: pytest.MonkeyPatch, crash: str
) -> None:

    def task(ctx: Context) -> None:
        for row in range(int(str(ctx.checkpoint_value or 0)), 4):
            ctx.emit(row)
            if (ctx.attempt, row) == (1, 2):
                with monkeypatch.context() as patch:
                    patch.setattr(OutputOwners, "keep", lambda *_: None)
                    if crash == "before the save":
                        patch.setattr(StepBackend, "checkpoint", StepBackend._begin_checkpoint)
                    if crash != "between checkpoints":
                        ctx.checkpoint(row + 1)
                raise Retry
            ctx.checkpoint(row + 1)

    assert run(test, task) == [0, 1, 2, 3]


def test_dead_job_keeps_its_output_and_takes_it_to_another_queue(test: MemoryApp) -> None:
    class Report(Middleware):
        def on_failure(self, ctx: Context, error: BaseException) -> None:
            ctx.log("from the hook")

    def task(ctx: Context) -> None:
        ctx.emit("a")
        ctx.emit("b")
        raise Fail("no")

    test.app.add_middleware(Report())
    job = start(test, task)
    test.drain()
    first, *others = job.output()
    assert [chunk.value for chunk in others] == ["b", "from the hook"]
    assert test.app.bulk().move("queue:default state:dead", to="other").changed == 1
    (copy,) = test.app.jobs("other").browse("dead").jobs
    assert list(msgspec.structs.replace(job, job_id=copy.job_id, is_new=False).output(after=first.cursor)) == others
    assert [test.app.inspector().memory(queue).sizes["output"] > 0 for queue in ("default", "other")] == [False, True]


@pytest.mark.parametrize("loss", ["expired", "dropped"])
def test_reader_reports_lost_output(test: MemoryApp, loss: str) -> None:
    def task(ctx: Context) -> None:
        ctx.emit("a")

    job, jobs = start(test, task), test.app.jobs("default")
    test.drain()
    [chunk] = job.output()
    test.enable_expiry()
    for seconds in (30, 599, 1):
        assert shown(job.output()) == ["a"]
        if loss == "expired":
            test.clock.advance(seconds)
            state_of(test.app).session.sync.run(sweep_output(jobs.keys))
    if loss == "dropped":
        jobs.free_memory("output")
    assert shown(job.output()) == [...]
    assert shown([chunk, *job.output(after=chunk.cursor)]) == ["a", ...]
    assert test.app.inspector().memory("default").sizes["output"] == 0


def test_keepalive_ends_the_read_of_a_waiting_job(test: MemoryApp) -> None:
    def task(ctx: Context) -> None:
        ctx.emit("draft")
        ctx.wait_for_signal("approved", timeout=60)

    job = start(test, task)
    for expected in ([], ["draft"]):
        assert shown(takewhile(lambda chunk: chunk.type != "idle", job.output(keepalive=0.01))) == expected
        test.drain()


@pytest.mark.parametrize(("ending", "expected"), [("completed", ["a", "b"]), ("failed", []), ("cancelled", [])])
def test_workflow_output_waits_for_the_last_node(test: MemoryApp, ending: str, expected: list[str]) -> None:
    @test.app.task(name="ocr")
    def ocr(ctx: Context) -> str:
        ctx.emit("not the last node")
        if ending == "failed":
            raise Fail("unreadable")
        return "a b"

    @test.app.task(name="summarize", queue="other")
    def summarize(ctx: Context, text: str) -> None:
        for word in text.split():
            ctx.emit(word)

    clean_up = test.app.task(name="clean_up")(silent)
    handle = chain(ocr.node(), summarize.node()).always(clean_up.node()).enqueue()
    reader = handle.output(keepalive=0.001)
    assert next(reader).type == "idle"
    if ending == "cancelled":
        handle.cancel()
    test.drain(raise_errors=False)
    chunks = list(reader)
    assert shown(chunks) == expected

    async def resume() -> list[Chunk]:
        after = chunks[0].cursor if chunks else None
        return [chunk async for chunk in test.app.workflow_handle(handle.workflow_id).aoutput(after=after)]

    assert asyncio.run(resume()) == chunks[1:]


@pytest.mark.parametrize("size", [0, 2])
def test_workflow_that_ends_in_a_group_has_no_output(test: MemoryApp, size: int) -> None:
    task = test.app.task(name="task")(silent)
    with pytest.raises(ValidationError, match="Invalid workflow"):
        next(group(task.node() for _ in range(size)).enqueue().output())


def test_job_without_output_differs_from_a_missing_one(test: MemoryApp) -> None:
    task = test.app.task(name="task")(silent)
    job = task.enqueue()
    test.drain()
    assert (list(job.output()), shown(task.handle(JobId.from_snowflake(1)).output())) == ([], [...])


@pytest.mark.parametrize("cursor", ["1", "1-2\n", "+", "(1-2", "5-0", "9" * 30 + "-1", "\N{FULLWIDTH DIGIT ONE}-1"])
def test_invalid_cursor_is_rejected_before_iterating(test: MemoryApp, cursor: str) -> None:
    with pytest.raises(InvalidOptionError):
        start(test, silent).aoutput(after=cursor)


def test_invalid_chunks_are_rejected(test: MemoryApp) -> None:
    def task(ctx: Context) -> None:
        with pytest.raises(PayloadTooLargeError):
            ctx.emit("x" * 70_000)
        for value, name in [(object(), "a"), (1, "reset"), (1, "a\nb"), (1, "")]:
            with pytest.raises(InvalidOptionError):
                ctx.emit(value, type=name)

    assert run(test, task) == []


async def test_fake_job_records_chunks() -> None:
    job = FakeJob()
    job.context.emit(1)
    await job.context.aemit("a", type="token")
    assert job.output == [("message", 1), ("token", "a")]


def test_fake_job_serializes_chunks_like_a_worker(test: MemoryApp) -> None:
    @dataclass
    class Usage:
        tokens: int

    def task(ctx: Context) -> None:
        totals = {"words": 1}
        ctx.emit(totals)
        totals["words"] = 2
        ctx.emit(Usage(3))
        ctx.emit(Fraction(1, 3))
        with pytest.raises(InvalidOptionError):
            ctx.emit(object())

    test.app.register_type(Fraction, encode=str, decode=Fraction)
    job = FakeJob(app=test.app)
    task(job.context)
    assert [value for _, value in job.output] == run(test, task) == [{"words": 1}, {"tokens": 3}, Fraction(1, 3)]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("a\r\n\nid: 1\u2028\ud800", "a\r\n\nid: 1\u2028\ud800"),
        ({(1, 2): {date(2030, 1, 2)}, 3: b"a"}, {"[1, 2]": ["2030-01-02"], "3": "YQ=="}),
        ([Decimal("1.50"), float("nan"), 1j, None], ["1.50", "nan", "1j", None]),
    ],
)
def test_any_value_becomes_one_server_sent_event(value: object, expected: object) -> None:
    event_id, data, end = Chunk("token", value, 2, "5-40").to_sse().encode().splitlines()
    assert (event_id, end) == (b"id: 5-40", b"")
    assert json.loads(data.removeprefix(b"data: ")) == {"type": "token", "part": 2, "value": expected}
