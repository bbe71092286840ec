"""`drain` and `run_for`: outcomes, execution order, time and limits."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from typing import Annotated

import pytest

from echomq import (
    BatchItem,
    Context,
    Depends,
    EchoMQ,
    Fail,
    JobFailedError,
    JobState,
    Retry,
    Snooze,
    Worker,
    WorkerOptions,
)
from echomq._utils.errors import DrainLimitError
from echomq.errors import DecodeError, JobTimeoutError, UsageError
from echomq.protocol import CancelRequested, Claimed
from echomq.protocol.jobs.records import Removed
from echomq.tasks import Middleware
from echomq.testing import AttemptOutcome, MemoryApp, memory_app
from echomq.testing.clock import ManualClock

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)
TWO_SLOTS = WorkerOptions(concurrency=2)

cpu_app = EchoMQ("unix:///nowhere/at/all.sock")


@cpu_app.task(executor="process")
def compute() -> int:
    return os.getpid()


@cpu_app.lifespan
@asynccontextmanager
async def salutation() -> AsyncIterator[str]:
    yield "hello"


@cpu_app.task(executor="process", max_attempts=1)
def greet(ctx: Context) -> str:
    return ctx.get(str)


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ("unix:///nowhere/at/all.sock"), clock=ManualClock(NOON)) as test:
        yield test


def drain_outcomes(test: MemoryApp, *, raise_errors: bool = True) -> list[AttemptOutcome]:
    return [attempt.outcome for attempt in test.drain(raise_errors=raise_errors)]


class TestOutcomes:
    def test_task_error_is_raised_and_job_is_retried(self, test: MemoryApp) -> None:
        @test.app.task(name="broken", backoff=5)
        async def broken(word: str) -> None:
            raise LookupError(word)

        handle = broken.enqueue("why")
        with pytest.raises(LookupError, match="why") as exc_info:
            test.drain()
        assert exc_info.traceback[-1].name == "broken"
        assert exc_info.value.__notes__ == [
            f"echomq: broken {handle.job_id} attempt 1: retried (next attempt in 5s): LookupError: why"
        ]
        assert handle.status().state is JobState.RETRYING
        test.assert_enqueued(broken.options(delay=5), "why")

    def test_errors_are_reported_when_not_raised(self, test: MemoryApp) -> None:
        @test.app.task(name="broken", max_attempts=2, backoff=5)
        def broken() -> None:
            raise LookupError("why")

        broken.enqueue()
        report = test.drain(raise_errors=False)
        (attempt,) = report
        assert (attempt.outcome, attempt.attempt, attempt.retry_in_ms, attempt.task) == (
            AttemptOutcome.RETRIED,
            1,
            5000,
            "broken",
        )
        assert isinstance(attempt.error, LookupError)
        assert "test_drain.py" in (attempt.error_text or "")
        assert report.errors == (attempt.error,)

        assert drain_outcomes(test, raise_errors=False) == []
        test.clock.advance(4.999)
        assert drain_outcomes(test, raise_errors=False) == []
        test.clock.advance(0.001)
        assert drain_outcomes(test, raise_errors=False) == [AttemptOutcome.DEAD]

    def test_backoff_has_no_jitter(self, test: MemoryApp) -> None:
        @test.app.task(name="broken", backoff=None, max_attempts=2)
        def broken() -> None:
            raise LookupError

        broken.enqueue()
        (attempt,) = test.drain(raise_errors=False)
        assert attempt.retry_in_ms == 1000

    def test_snooze_retry_and_fail_are_not_errors(self, test: MemoryApp) -> None:
        @test.app.task(name="decide")
        def decide(ctx: Context, action: str) -> None:
            match action:
                case "snooze":
                    raise Snooze(60)
                case "retry":
                    raise Retry(30)
                case _:
                    raise Fail("no use")

        handles = [decide.enqueue(action) for action in ("snooze", "retry", "fail")]
        report = test.drain()
        assert [(attempt.outcome, attempt.retry_in_ms) for attempt in report] == [
            (AttemptOutcome.DEFERRED, 60_000),
            (AttemptOutcome.RETRIED, 30_000),
            (AttemptOutcome.DEAD, None),
        ]
        assert report.errors == ()
        with pytest.raises(JobFailedError, match="no use"):
            handles[2].result(timeout=0)

    def test_stops_after_an_error_and_next_drain_resumes(self, test: MemoryApp) -> None:
        @test.app.task(max_attempts=1)
        def maybe_fail(*, fails: bool) -> None:
            if fails:
                raise LookupError

        maybe_fail.enqueue(fails=True)
        maybe_fail.enqueue(fails=False)
        with pytest.raises(LookupError):
            test.drain()
        assert len(test.enqueued(maybe_fail)) == 1
        assert drain_outcomes(test) == [AttemptOutcome.COMPLETED]

    def test_concurrent_errors_are_raised_as_a_group(self, test: MemoryApp) -> None:
        barrier = asyncio.Barrier(2)

        @test.app.task(name="broken")
        async def broken() -> None:
            await barrier.wait()
            raise LookupError

        broken.enqueue_many([(), ()])
        with pytest.raises(BaseExceptionGroup, match="2 jobs failed") as exc_info:
            test.drain(options=TWO_SLOTS)
        assert [type(error) for error in exc_info.value.exceptions] == [LookupError, LookupError]

    def test_unserializable_result_raises(self, test: MemoryApp) -> None:
        @test.app.task
        def unserializable() -> object:
            return object()

        unserializable.enqueue()
        with pytest.raises(Exception, match="unserializable"):
            test.drain()

    def test_invalid_payload_raises_and_is_dead_lettered(self, test: MemoryApp) -> None:
        @test.app.task(name="square")
        def square(number: int) -> int:
            return number * number

        jobs = test.app.jobs("default")
        jobs.enqueue(b'{"task":"square","args":{"number":"two"}}')
        with pytest.raises(DecodeError, match="number"):
            test.drain()
        assert jobs.counts()["dead"] == 1

    def test_timeout_raises(self, test: MemoryApp) -> None:
        @test.app.task(timeout=0.001, max_attempts=1)
        async def slow() -> None:
            await asyncio.sleep(60)

        slow.enqueue()
        with pytest.raises(JobTimeoutError, match="timed out"):
            test.drain()

    @pytest.mark.parametrize("is_caught", [False, True])
    @pytest.mark.parametrize("is_batch", [False, True])
    def test_timeout_interrupts_a_def_task(self, test: MemoryApp, *, is_batch: bool, is_caught: bool) -> None:
        def poll() -> None:
            with suppress(JobTimeoutError) if is_caught else nullcontext():
                for _ in range(10_000):
                    time.sleep(0.001)
                raise AssertionError("it was not interrupted")

        def poll_batch(items: list[BatchItem[int]]) -> None:
            poll()

        if is_batch:
            test.app.batch_task(timeout=0.02, max_attempts=1)(poll_batch).enqueue(1)
        else:
            test.app.task(timeout=0.02, max_attempts=1)(poll).enqueue()
        (attempt,) = test.drain(raise_errors=False)
        assert attempt.outcome is AttemptOutcome.DEAD
        assert isinstance(attempt.error, JobTimeoutError)

    def test_expired_job_is_dead_lettered_without_raising(self, test: MemoryApp) -> None:
        @test.app.task(expires_in=60)
        def late() -> None:
            raise AssertionError("it must not run")

        late.enqueue()
        test.assert_enqueued(late.options(expires_in=60))
        test.clock.advance(61)
        (attempt,) = test.drain()
        assert (attempt.outcome, attempt.error) == (AttemptOutcome.DEAD, None)
        assert (attempt.error_text or "").startswith("expired")

    def test_job_removed_while_running_is_lost(self, test: MemoryApp) -> None:
        @test.app.task
        def remove(ctx: Context) -> None:
            assert isinstance(test.app.jobs("default").remove(ctx.job_id), Removed)

        remove.enqueue()
        assert drain_outcomes(test) == [AttemptOutcome.LOST]

    async def test_running_job_can_be_cancelled(self, test: MemoryApp) -> None:
        started = asyncio.Event()

        @test.app.task
        async def endless() -> None:
            started.set()
            await asyncio.sleep(3600)

        handle = await endless.aenqueue()
        draining = asyncio.create_task(test.adrain())
        await started.wait()
        assert isinstance(await handle.acancel("enough"), CancelRequested)
        (attempt,) = await draining
        assert (attempt.outcome, attempt.error_text) == (AttemptOutcome.CANCELLED, "cancelled: enough")


class TestExecution:
    def test_drains_named_queues_or_all_in_rotation(self, test: MemoryApp) -> None:
        calls: list[str] = []

        @test.app.task(queue="one")
        def first() -> None:
            calls.append("first")

        @test.app.task(queue="two")
        def second() -> None:
            calls.append("second")

        first.enqueue_many([(), ()])
        second.enqueue_many([(), ()])
        test.drain("two")
        assert calls == ["second", "second"]
        second.enqueue_many([(), ()])
        test.drain()
        assert calls[2:] == ["first", "second", "first", "second"]

    def test_runs_jobs_enqueued_by_jobs(self, test: MemoryApp) -> None:
        @test.app.task(name="countdown")
        async def countdown(left: int) -> None:
            if left:
                await countdown.aenqueue(left - 1)

        countdown.enqueue(3)
        assert len(test.drain()) == 4

    def test_rotates_lanes_and_skips_paused_lane(self, test: MemoryApp) -> None:
        calls: list[str | None] = []

        @test.app.task
        def record_lane(ctx: Context) -> None:
            calls.append(ctx.lane)

        lanes = test.app.lanes("default")
        for lane in ("acme", "acme", "bolt", "bolt", "paused"):
            record_lane.options(lane=lane).enqueue()
        lanes.pause("paused")
        test.drain()
        assert calls == ["acme", "bolt", "acme", "bolt"]
        test.assert_enqueued_once(record_lane.options(lane="paused"))

    def test_skips_paused_queue(self, test: MemoryApp) -> None:
        @test.app.task
        def task() -> None: ...

        test.app.jobs("default").pause()
        task.enqueue()
        assert drain_outcomes(test) == []
        test.app.jobs("default").resume()
        assert drain_outcomes(test) == [AttemptOutcome.COMPLETED]

    def test_delayed_job_runs_after_clock_advances(self, test: MemoryApp) -> None:
        @test.app.task
        def task() -> None: ...

        task.options(delay=60).enqueue()
        assert drain_outcomes(test) == []
        test.clock.advance(60)
        assert drain_outcomes(test) == [AttemptOutcome.COMPLETED]

    def test_job_runs_again_after_lease_expiry(self, test: MemoryApp) -> None:
        @test.app.task
        def task(ctx: Context) -> int:
            return ctx.attempt

        handle = task.enqueue()
        claimed = test.app.jobs("default").consumer.claim(lease_ms=1000)
        assert isinstance(claimed, Claimed)
        assert drain_outcomes(test) == []
        test.clock.advance(1)
        test.drain()
        assert handle.result(timeout=0) == 2

    def test_schedules_start_when_memory_app_is_entered(self) -> None:
        app = EchoMQ("unix:///nowhere/at/all.sock")
        calls: list[str] = []

        @app.every(300)
        @app.task
        def tick() -> None:
            calls.append("tick")

        with memory_app(app, clock=ManualClock(NOON)) as test:
            test.clock.advance(299)
            test.drain()
            assert calls == []
            test.clock.advance(1)
            test.drain()
            assert calls == ["tick"]
            test.run_for(3000)
            assert len(calls) == 11

    def test_run_for_stops_at_each_due_time(self, test: MemoryApp) -> None:
        run_times: list[float] = []

        @test.app.task(name="broken", backoff=10, max_attempts=3)
        def broken() -> None:
            run_times.append((test.clock.now - NOON).total_seconds())
            raise LookupError

        broken.options(delay=5).enqueue()
        report = test.run_for(60, raise_errors=False)
        assert run_times == [5, 15, 25]
        assert report.outcomes == {AttemptOutcome.RETRIED: 2, AttemptOutcome.DEAD: 1}
        assert (test.clock.now - NOON).total_seconds() == 60

    def test_sync_task_runs_in_test_thread_without_event_loop(self, test: MemoryApp) -> None:
        threads: list[threading.Thread] = []

        @test.app.task
        def sync_task() -> int:
            threads.append(threading.current_thread())
            return asyncio.run(asyncio.sleep(0, 7))

        handle = sync_task.enqueue()
        before = set(threading.enumerate())
        test.drain()
        assert threads == [threading.current_thread()]
        assert not set(threading.enumerate()) - before
        assert handle.result(timeout=0) == 7

    def test_cpu_task_runs_in_test_process(self) -> None:
        with memory_app(cpu_app) as test:
            handle = compute.enqueue()
            test.drain()
            assert handle.result(timeout=0) == os.getpid()

    def test_cpu_task_gets_the_resources_of_lifespans(self) -> None:
        with memory_app(cpu_app) as test:
            handle = greet.enqueue()
            test.drain()
            assert handle.result(timeout=0) == "hello"

    async def test_sync_task_sees_no_event_loop_in_async_test(self, test: MemoryApp) -> None:
        @test.app.task
        def sync_task() -> int:
            return asyncio.run(asyncio.sleep(0, 7))

        handle = await sync_task.aenqueue()
        await test.adrain()
        assert await handle.aresult(timeout=1) == 7
        assert asyncio.current_task() is not None

    def test_concurrency_lets_a_job_wait_for_another(self, test: MemoryApp) -> None:
        @test.app.task(name="child")
        async def child() -> int:
            return 42

        @test.app.task(name="parent")
        async def parent() -> int:
            return await (await child.aenqueue()).aresult(timeout=10)

        handle = parent.enqueue()
        test.drain(options=TWO_SLOTS)
        assert handle.result(timeout=0) == 42

    def test_applies_lifespans_dependencies_and_middleware(self, test: MemoryApp) -> None:
        calls: list[str] = []

        class Pool:
            pass

        class Recorder(Middleware):
            def around(self, context: Context) -> nullcontext[None]:
                calls.append(f"before {context.task}")
                return nullcontext()

        @test.app.lifespan
        def pool() -> Iterator[Pool]:
            calls.append("open")
            yield Pool()
            calls.append("close")

        def get_pool(ctx: Context) -> Pool:
            return ctx.get(Pool)

        @test.app.task(name="use")
        def use(pool: Annotated[Pool | None, Depends(get_pool)] = None) -> str:
            return type(pool).__name__

        test.app.add_middleware(Recorder())
        handle = use.enqueue()
        test.drain()
        assert handle.result(timeout=0) == "Pool"
        assert calls == ["open", "before use"]

    def test_keeps_lifespans_open_up_to_the_first_async_one(self) -> None:
        app = EchoMQ()
        calls: list[str] = []

        @app.lifespan
        def model() -> Iterator[int]:
            thread = threading.current_thread()
            calls.append("load")
            yield 7
            assert threading.current_thread() is thread is not threading.main_thread()
            calls.append("unload")

        @app.lifespan
        async def pool() -> AsyncIterator[None]:
            yield
            calls.append("close pool")

        @app.lifespan
        def client() -> Iterator[None]:
            yield
            calls.append("close client")

        @app.task(name="use")
        def use(ctx: Context) -> None:
            calls.append(f"use {ctx.get(int)}")

        with memory_app(app) as test:
            for _ in range(2):
                use.enqueue()
                test.drain()
        assert calls == ["load", *["use 7", "close client", "close pool"] * 2, "unload"]


class TestLimits:
    def test_limit_stops_self_enqueueing_task(self, test: MemoryApp) -> None:
        @test.app.task(name="again")
        async def again() -> None:
            await again.aenqueue()

        again.enqueue()
        with pytest.raises(DrainLimitError, match="after 5 attempts"):
            test.drain(limit=5)
        (job,) = test.enqueued(again)
        assert job.attempts == 1, "the job was claimed and released"

    def test_limit_applies_across_run_for(self, test: MemoryApp) -> None:
        @test.app.task(name="again")
        async def again() -> None:
            await again.options(delay=1).aenqueue()

        again.enqueue()
        with pytest.raises(DrainLimitError, match="after 5 attempts"):
            test.run_for(60, limit=5)

    def test_advancing_the_clock_skips_a_frequent_schedule(self, test: MemoryApp) -> None:
        @test.app.every(10)
        @test.app.task(name="tick")
        def tick() -> None: ...

        with pytest.raises(DrainLimitError, match=r"clock\.advance"):
            test.run_for(timedelta(days=1), limit=5)
        test.drain()
        test.clock.advance(timedelta(days=1))
        assert len(test.drain()) == 1

    async def test_sync_methods_reject_running_loop(self, test: MemoryApp) -> None:
        with pytest.raises(UsageError, match="await adrain"):
            test.drain()
        with pytest.raises(UsageError, match="run_for"):
            test.run_for(1)

    async def test_cancelled_drain_releases_running_jobs(self, test: MemoryApp) -> None:
        started = asyncio.Event()

        @test.app.task
        async def endless() -> None:
            started.set()
            await asyncio.sleep(3600)

        handle = await endless.aenqueue()
        draining = asyncio.create_task(test.adrain())
        await started.wait()
        draining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await draining
        assert (await handle.astatus()).state is JobState.PENDING

    def test_leaves_no_threads(self, test: MemoryApp) -> None:
        @test.app.task
        async def task() -> None: ...

        task.enqueue()
        before = set(threading.enumerate())
        test.drain()
        assert set(threading.enumerate()) == before

    def test_keyboard_interrupt_is_always_raised(self, test: MemoryApp) -> None:
        @test.app.task
        def interrupted() -> None:
            raise KeyboardInterrupt

        interrupted.enqueue()
        with pytest.raises(KeyboardInterrupt):
            test.drain(raise_errors=False)


async def test_worker_falls_back_to_polling_in_memory(test: MemoryApp) -> None:
    worker = Worker(test.app, "default", options=WorkerOptions(poll_interval=0.02))

    @test.app.task
    async def task() -> str:
        worker.stop()
        return "done"

    handle = await task.aenqueue()
    await worker.arun()
    assert await handle.aresult(timeout=1) == "done"


@pytest.mark.parametrize("is_async", [False, True])
def test_large_invalid_arguments_are_reported_as_one_attempt(test: MemoryApp, *, is_async: bool) -> None:
    def total(numbers: list[int]) -> None: ...

    async def atotal(numbers: list[int]) -> None: ...

    test.app.task(name="total")(atotal if is_async else total)
    test.app.task_by_name("total").enqueue(numbers=["one"] * 2_000)
    [attempt] = test.drain(raise_errors=False, limit=1)
    assert (attempt.outcome, attempt.attempt) == (AttemptOutcome.DEAD, 1)
    assert isinstance(attempt.error, DecodeError)
