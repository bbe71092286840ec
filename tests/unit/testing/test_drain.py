"""A drain runs what is ready as a worker would: outcomes, retries, schedules, order, bounds and errors."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Annotated

import pytest

from echomq import Context, Depends, EchoMQ, JobFailedError, Worker, WorkerOptions
from echomq.errors import DecodeError
from echomq.protocol.records import CancelRequested, Claimed, Removed
from echomq.protocol.states import JobState
from echomq.tasks import Middleware
from echomq.testing import AttemptOutcome, ManualClock, MemoryApp, memory_app
from echomq.testing.errors import DrainInLoopError, DrainLimitError

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)
PAIR = WorkerOptions(concurrency=2)

computing = EchoMQ("unix:///nowhere/at/all.sock")


@computing.task(cpu=True)
def compute() -> int:
    return os.getpid()


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ("unix:///nowhere/at/all.sock"), clock=ManualClock(NOON)) as test:
        yield test


def fates(test: MemoryApp, **options: bool) -> list[AttemptOutcome]:
    return [ran.outcome for ran in test.drain_sync(**options)]  # type: ignore[arg-type]  # one option, a bool


class TestOutcomes:
    def test_the_error_of_a_handler_is_raised_with_its_traceback_and_the_job_is_retried(self, test: MemoryApp) -> None:
        @test.app.task(backoff=5)
        async def broken(word: str) -> None:
            raise LookupError(word)

        handle = broken.enqueue_sync("why")
        with pytest.raises(LookupError, match="why") as caught:
            test.drain_sync()
        assert caught.traceback[-1].name == "broken"
        assert caught.value.__notes__ == [
            f"echomq: broken, {handle.job_id} attempt 1: retried, runs again in 5000 ms: LookupError: why"
        ]
        assert handle.status_sync().state is JobState.SCHEDULED
        test.assert_enqueued(broken.options(delay=5), "why")

    def test_without_raising_the_report_has_it(self, test: MemoryApp) -> None:
        @test.app.task(max_attempts=2, backoff=5)
        def broken() -> None:
            raise LookupError("why")

        broken.enqueue_sync()
        report = test.drain_sync(raise_errors=False)
        (ran,) = report
        assert (ran.outcome, ran.attempt, ran.retry_in_ms, ran.task) == (AttemptOutcome.RETRIED, 1, 5000, "broken")
        assert isinstance(ran.error, LookupError)
        assert "test_drain.py" in (ran.error_text or "")
        assert report.errors == (ran.error,)

        assert fates(test, raise_errors=False) == []
        test.clock.advance(4.999)
        assert fates(test, raise_errors=False) == []
        test.clock.advance(0.001)
        assert fates(test, raise_errors=False) == [AttemptOutcome.DEAD]

    def test_a_wait_by_lot_is_the_longest_there_can_be(self, test: MemoryApp) -> None:
        @test.app.task(backoff=None, max_attempts=2)
        def broken() -> None:
            raise LookupError

        broken.enqueue_sync()
        (ran,) = test.drain_sync(raise_errors=False)
        assert ran.retry_in_ms == 1000

    def test_decisions_are_no_errors(self, test: MemoryApp) -> None:
        @test.app.task(name="decide")
        def decide(ctx: Context, what: str) -> None:
            match what:
                case "snooze":
                    ctx.snooze(60)
                case "retry":
                    ctx.retry(30)
                case _:
                    ctx.fail("no use")

        handles = [decide.enqueue_sync(what) for what in ("snooze", "retry", "fail")]
        report = test.drain_sync()
        assert [(ran.outcome, ran.retry_in_ms) for ran in report] == [
            (AttemptOutcome.DEFERRED, 60_000),
            (AttemptOutcome.RETRIED, 30_000),
            (AttemptOutcome.DEAD, None),
        ]
        assert report.errors == ()
        with pytest.raises(JobFailedError, match="no use"):
            handles[2].result_sync(timeout=0)

    def test_nothing_more_is_begun_after_an_error_and_the_next_drain_goes_on(self, test: MemoryApp) -> None:
        @test.app.task(max_attempts=1)
        def perhaps(*, fails: bool) -> None:
            if fails:
                raise LookupError

        perhaps.enqueue_sync(fails=True)
        perhaps.enqueue_sync(fails=False)
        with pytest.raises(LookupError):
            test.drain_sync()
        assert len(test.enqueued(perhaps)) == 1
        assert fates(test) == [AttemptOutcome.COMPLETED]

    def test_errors_of_jobs_that_ran_together_come_together(self, test: MemoryApp) -> None:
        together = asyncio.Barrier(2)

        @test.app.task
        async def broken() -> None:
            await together.wait()
            raise LookupError

        broken.enqueue_many_sync([(), ()])
        with pytest.raises(BaseExceptionGroup, match="2 jobs failed") as caught:
            test.drain_sync(options=PAIR)
        assert [type(error) for error in caught.value.exceptions] == [LookupError, LookupError]

    def test_a_result_that_cannot_be_encoded_is_an_error(self, test: MemoryApp) -> None:
        @test.app.task
        def odd() -> object:
            return object()

        odd.enqueue_sync()
        with pytest.raises(Exception, match="odd"):
            test.drain_sync()

    def test_a_payload_that_does_not_fit_is_an_error_and_dead(self, test: MemoryApp) -> None:
        @test.app.task
        def square(number: int) -> int:
            return number * number

        jobs = test.app.jobs_sync("default")
        jobs.enqueue(b'{"task":"square","args":{"number":"two"}}')
        with pytest.raises(DecodeError, match="number"):
            test.drain_sync()
        assert jobs.counts()["dead"] == 1

    def test_a_timeout_is_an_error(self, test: MemoryApp) -> None:
        @test.app.task(timeout=0.001, max_attempts=1)
        async def slow() -> None:
            await asyncio.sleep(60)

        slow.enqueue_sync()
        with pytest.raises(TimeoutError, match="longer than the 1 ms"):
            test.drain_sync()

    def test_what_has_expired_is_dead_and_no_error(self, test: MemoryApp) -> None:
        @test.app.task(expires_in=60)
        def late() -> None:
            raise AssertionError("it must not run")

        late.enqueue_sync()
        test.assert_enqueued(late.options(expires_in=60))
        test.clock.advance(61)
        (ran,) = test.drain_sync()
        assert (ran.outcome, ran.error) == (AttemptOutcome.DEAD, None)
        assert (ran.error_text or "").startswith("expired")

    def test_a_job_that_is_removed_while_it_runs_is_refused(self, test: MemoryApp) -> None:
        @test.app.task
        def remove(ctx: Context) -> None:
            assert isinstance(test.app.jobs_sync("default").remove(ctx.job_id), Removed)

        remove.enqueue_sync()
        assert fates(test) == [AttemptOutcome.LOST]

    async def test_a_job_that_is_cancelled_while_it_runs_ends(self, test: MemoryApp) -> None:
        begun = asyncio.Event()

        @test.app.task
        async def endless() -> None:
            begun.set()
            await asyncio.sleep(3600)

        handle = await endless.enqueue()
        draining = asyncio.create_task(test.drain())
        await begun.wait()
        assert isinstance(await handle.cancel("enough"), CancelRequested)
        (ran,) = await draining
        assert (ran.outcome, ran.error_text) == (AttemptOutcome.DEAD, "cancelled: enough")


class TestWhatRuns:
    def test_all_queues_of_the_tasks_in_turn_or_those_that_are_named(self, test: MemoryApp) -> None:
        ran: list[str] = []

        @test.app.task(queue="one")
        def first() -> None:
            ran.append("first")

        @test.app.task(queue="two")
        def second() -> None:
            ran.append("second")

        first.enqueue_many_sync([(), ()])
        second.enqueue_many_sync([(), ()])
        test.drain_sync("two")
        assert ran == ["second", "second"]
        second.enqueue_many_sync([(), ()])
        test.drain_sync()
        assert ran[2:] == ["first", "second", "first", "second"]

    def test_jobs_that_jobs_enqueue_run_too(self, test: MemoryApp) -> None:
        @test.app.task(name="down")
        async def down(left: int) -> None:
            if left:
                await down.enqueue(left - 1)

        down.enqueue_sync(3)
        assert len(test.drain_sync()) == 4

    def test_lanes_take_turns_and_a_paused_one_waits(self, test: MemoryApp) -> None:
        ran: list[str | None] = []

        @test.app.task
        def note(ctx: Context) -> None:
            ran.append(ctx.lane)

        lanes = test.app.lanes_sync("default")
        for lane in ("acme", "acme", "bolt", "bolt", "paused"):
            note.options(lane=lane).enqueue_sync()
        lanes.pause("paused")
        test.drain_sync()
        assert ran == ["acme", "bolt", "acme", "bolt"]
        test.assert_enqueued_once(note.options(lane="paused"))

    def test_a_paused_queue_waits(self, test: MemoryApp) -> None:
        @test.app.task
        def task() -> None: ...

        test.app.jobs_sync("default").pause()
        task.enqueue_sync()
        assert fates(test) == []
        test.app.jobs_sync("default").resume()
        assert fates(test) == [AttemptOutcome.COMPLETED]

    def test_what_is_for_later_runs_when_the_clock_has_moved(self, test: MemoryApp) -> None:
        @test.app.task
        def task() -> None: ...

        task.options(delay=60).enqueue_sync()
        assert fates(test) == []
        test.clock.advance(60)
        assert fates(test) == [AttemptOutcome.COMPLETED]

    def test_a_job_whose_holder_died_runs_again_after_its_lease(self, test: MemoryApp) -> None:
        @test.app.task
        def task(ctx: Context) -> int:
            return ctx.attempt

        handle = task.enqueue_sync()
        claimed = test.app.jobs_sync("default").claim(lease_ms=1000)
        assert isinstance(claimed, Claimed)
        assert fates(test) == []
        test.clock.advance(1)
        test.drain_sync()
        assert handle.result_sync(timeout=0) == 2

    def test_declared_schedules_count_from_the_beginning_of_the_block(self) -> None:
        app = EchoMQ("unix:///nowhere/at/all.sock")
        ran: list[str] = []

        @app.every(300)
        @app.task
        def tick() -> None:
            ran.append("tick")

        with memory_app(app, clock=ManualClock(NOON)) as test:
            test.clock.advance(299)
            test.drain_sync()
            assert ran == []
            test.clock.advance(1)
            test.drain_sync()
            assert ran == ["tick"]
            test.run_for_sync(3000)
            assert len(ran) == 11

    def test_time_passes_from_one_due_instant_to_the_next(self, test: MemoryApp) -> None:
        at: list[float] = []

        @test.app.task(backoff=10, max_attempts=3)
        def broken() -> None:
            at.append((test.clock.now - NOON).total_seconds())
            raise LookupError

        broken.options(delay=5).enqueue_sync()
        report = test.run_for_sync(60, raise_errors=False)
        assert at == [5, 15, 25]
        assert report.outcomes == {AttemptOutcome.RETRIED: 2, AttemptOutcome.DEAD: 1}
        assert (test.clock.now - NOON).total_seconds() == 60

    def test_functions_run_in_the_tests_thread_with_no_loop_to_be_seen(self, test: MemoryApp) -> None:
        threads: list[threading.Thread] = []

        @test.app.task
        def plain() -> int:
            threads.append(threading.current_thread())
            return asyncio.run(asyncio.sleep(0, 7))

        handle = plain.enqueue_sync()
        before = set(threading.enumerate())
        test.drain_sync()
        assert threads == [threading.current_thread()]
        assert not set(threading.enumerate()) - before
        assert handle.result_sync(timeout=0) == 7

    def test_so_do_those_that_have_a_process_in_a_worker(self) -> None:
        with memory_app(computing) as test:
            handle = compute.enqueue_sync()
            test.drain_sync()
            assert handle.result_sync(timeout=0) == os.getpid()

    async def test_so_they_do_in_a_running_loop(self, test: MemoryApp) -> None:
        @test.app.task
        def plain() -> int:
            return asyncio.run(asyncio.sleep(0, 7))

        handle = await plain.enqueue()
        await test.drain()
        assert await handle.result(timeout=1) == 7
        assert asyncio.current_task() is not None

    def test_with_more_slots_jobs_run_side_by_side(self, test: MemoryApp) -> None:
        @test.app.task(name="answer")
        async def answer() -> int:
            return 42

        @test.app.task(name="ask")
        async def ask() -> int:
            return await (await answer.enqueue()).result(timeout=10)

        handle = ask.enqueue_sync()
        test.drain_sync(options=PAIR)
        assert handle.result_sync(timeout=0) == 42

    def test_lifespan_dependencies_and_middleware_are_those_of_a_worker(self, test: MemoryApp) -> None:
        told: list[str] = []

        class Pool:
            pass

        class Telling(Middleware):
            def before(self, context: Context) -> None:
                told.append(f"before {context.task}")

        @test.app.lifespan
        @asynccontextmanager
        async def pool() -> AsyncIterator[Pool]:
            told.append("open")
            yield Pool()
            told.append("close")

        def get_pool(ctx: Context) -> Pool:
            return ctx.get(Pool)

        @test.app.task
        def use(pool: Annotated[Pool | None, Depends(get_pool)] = None) -> str:
            return type(pool).__name__

        test.app.add_middleware(Telling())
        handle = use.enqueue_sync()
        test.drain_sync()
        assert handle.result_sync(timeout=0) == "Pool"
        assert told == ["open", "before use", "close"]


class TestBounds:
    def test_a_task_that_enqueues_itself_is_stopped(self, test: MemoryApp) -> None:
        @test.app.task(name="again")
        async def again() -> None:
            await again.enqueue()

        again.enqueue_sync()
        with pytest.raises(DrainLimitError, match="5 jobs were run and more are ready"):
            test.drain_sync(limit=5)
        (job,) = test.enqueued(again)
        assert job.attempts == 1, "it was handed back"

    def test_so_is_a_time_that_passes(self, test: MemoryApp) -> None:
        @test.app.task(name="again")
        async def again() -> None:
            await again.enqueue(delay=1)

        again.enqueue_sync()
        with pytest.raises(DrainLimitError, match="5 jobs"):
            test.run_for_sync(60, limit=5)

    def test_a_schedule_that_is_due_too_often_is_named_with_the_way_out(self, test: MemoryApp) -> None:
        @test.app.every(10)
        @test.app.task(name="tick")
        def tick() -> None: ...

        with pytest.raises(
            DrainLimitError, match=r"a schedule is due that often .*`clock\.advance\(…\)` and then `drain`"
        ):
            test.run_for_sync(timedelta(days=1), limit=5)
        test.drain_sync()
        test.clock.advance(timedelta(days=1))
        assert len(test.drain_sync()) == 1

    async def test_a_plain_drain_is_refused_in_a_loop(self, test: MemoryApp) -> None:
        with pytest.raises(DrainInLoopError, match=r"use `await drain\(\.\.\.\)`"):
            test.drain_sync()
        with pytest.raises(DrainInLoopError, match="run_for"):
            test.run_for_sync(1)

    async def test_a_drain_that_is_cancelled_hands_back_what_runs(self, test: MemoryApp) -> None:
        begun = asyncio.Event()

        @test.app.task
        async def endless() -> None:
            begun.set()
            await asyncio.sleep(3600)

        handle = await endless.enqueue()
        draining = asyncio.create_task(test.drain())
        await begun.wait()
        draining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await draining
        assert (await handle.status()).state is JobState.PENDING

    def test_nothing_is_left_running(self, test: MemoryApp) -> None:
        @test.app.task
        async def task() -> None: ...

        task.enqueue_sync()
        before = set(threading.enumerate())
        test.drain_sync()
        assert set(threading.enumerate()) == before

    def test_an_interrupt_is_raised_whatever_was_asked_for(self, test: MemoryApp) -> None:
        @test.app.task
        def interrupted() -> None:
            raise KeyboardInterrupt

        interrupted.enqueue_sync()
        with pytest.raises(KeyboardInterrupt):
            test.drain_sync(raise_errors=False)


async def test_a_worker_runs_the_same_application_when_it_is_on_a_server_again(test: MemoryApp) -> None:
    worker = Worker(test.app, "default", options=WorkerOptions(poll_interval=0.02))

    @test.app.task
    async def task() -> str:
        worker.stop()
        return "done"

    handle = await task.enqueue()
    await worker.run()
    assert await handle.result(timeout=1) == "done"
