"""A cap on the slots that one queue, or the queues of a lifespan, use within a worker."""

import asyncio
import threading
import time
from collections.abc import Iterator

import pytest

from echomq import BatchItem, Context, Depends, EchoMQ, JobFailedError, Worker, WorkerOptions
from echomq._utils.errors import DeadlockError
from echomq.engine.session.results import diagnostics
from echomq.errors import InvalidOptionError
from echomq.wiring.consumers import warn_about_caps
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, until, wait_for_counts


def reply() -> str:
    return "hello"


@pytest.mark.parametrize("strict", [False, True])
async def test_chat_job_starts_beside_a_bulk_backlog(app: EchoMQ, queue: str, strict: bool) -> None:
    gate = threading.Event()
    chat = app.task(name="chat", queue=f"{queue}-chat", executor="thread")(reply)

    @app.task(name="bulk", queue=queue, executor="thread")
    def bulk() -> None:
        gate.wait(2 * WAIT_TIMEOUT_S)

    async def is_explained() -> bool:
        details = await app.ainspector().job(last.job_id, queue=queue)
        assert details is not None
        return details.status.capped_workers == 1 and details.reasons[0].code == "workers_busy"

    *_, last = await bulk.aenqueue_many([()] * 12)
    options = fast_options(concurrency=3, queue_concurrency={queue: 2}, report_interval=0.02)
    worker = Worker(app, [queue, f"{queue}-chat"], strict_priority=strict, options=options)
    async with running_worker(worker):
        try:
            await eventually(is_explained)
            assert await (await chat.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "hello"
            assert (worker.stats.claimed, worker.health()[0].has_capacity) == (3, False)
        finally:
            gate.set()
        await wait_for_counts(app.ajobs(queue), completed=12)


async def test_long_poll_claims_no_more_than_the_cap(app: EchoMQ, queue: str) -> None:
    gate = asyncio.Event()

    @app.task(name="bulk", queue=queue)
    async def bulk() -> None:
        await gate.wait()

    worker = Worker(app, queue, options=fast_options(concurrency=10, queue_concurrency={queue: 2}))
    async with running_worker(worker):
        await bulk.aenqueue()
        await wait_for_counts(app.ajobs(queue), active=1)
        await bulk.aenqueue_many([()] * 9)
        await wait_for_counts(app.ajobs(queue), active=2, pending=8)
        gate.set()
        await wait_for_counts(app.ajobs(queue), completed=10)
    assert worker.stats.released == 0


async def test_waiting_for_a_job_behind_the_cap_is_a_deadlock(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.01)
    inner = app.task(name="inner", queue=queue)(reply)

    @app.task(name="outer", queue=queue)
    async def outer() -> str:
        try:
            return await (await inner.aenqueue()).aresult()
        except DeadlockError:
            return "deadlock"

    async with running_worker(Worker(app, queue, options=WorkerOptions(queue_concurrency={queue: 1}))):
        assert await (await outer.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "deadlock"


async def test_cap_needs_a_slot_and_a_queue_of_the_worker(app: EchoMQ, queue: str) -> None:
    with pytest.raises(InvalidOptionError):
        WorkerOptions(queue_concurrency={queue: 0})
    with pytest.raises(InvalidOptionError, match="blk"):
        await Worker(app, queue, options=WorkerOptions(queue_concurrency={"blk": 1})).arun()


@pytest.mark.parametrize(("slots", "processes", "warnings"), [(3, 3, 0), (3, 2, 1), (2, 3, 1)])
def test_cap_that_keeps_nothing_free_is_reported(
    slots: int, processes: int, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = EchoMQ()
    app.task(executor="process")(reply)
    options = WorkerOptions(concurrency=slots, queue_concurrency={"bulk": 2}, process_pool_size=processes)
    warn_about_caps(app, ["chat", "bulk"], options, ())
    assert len(caplog.records) == warnings


class Tokenizer:
    """Like a tokenizer of transformers, it stores the options of a call before it reads them."""

    max_length: int | None = None

    def __call__(self, text: str, max_length: int | None = None) -> int:
        self.max_length = max_length
        time.sleep(0.001)
        return len(text[: self.max_length])


def load_tokenizer() -> Iterator[Tokenizer]:
    yield Tokenizer()


class TestLifespanConcurrency:
    async def test_jobs_and_batches_of_all_its_queues_run_one_at_a_time(self, app: EchoMQ, queue: str) -> None:
        bulk = f"{queue}-bulk"
        app.lifespan(load_tokenizer, queues=[queue, bulk], concurrency=1)

        @app.task(name="truncate", queue=queue)
        def truncate(text: str, tokenizer: Tokenizer = Depends(Tokenizer)) -> int:
            return tokenizer(text, max_length=2)

        @app.batch_task(name="measure", queue=bulk, max_size=4, max_wait=0.01)
        def measure(items: list[BatchItem[str, int]], /, tokenizer: Tokenizer = Depends(Tokenizer)) -> None:
            for item in items:
                item.complete(tokenizer(item.value))

        jobs = [*await truncate.aenqueue_many([("hello",)] * 100), *await measure.aenqueue_many([("hello",)] * 100)]
        async with running_worker(Worker(app, [queue, bulk], options=fast_options(concurrency=10))):
            assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs] == [2] * 100 + [5] * 100

    async def test_waiting_jobs_use_no_slot_timeout_or_attempt_while_a_stuck_job_is_in_the_model(
        self, app: EchoMQ, queue: str
    ) -> None:
        gate, search_queue, mail_queue = threading.Event(), f"{queue}-search", f"{queue}-mail"
        app.lifespan(load_tokenizer, queues=[queue, search_queue], concurrency=1)
        search = app.task(name="search", queue=search_queue)(reply)
        mail = app.task(name="mail", queue=mail_queue, executor="thread")(reply)

        @app.task(name="bulk", queue=queue, timeout=0.01, hard_timeout=0.02, max_attempts=1, executor="thread")
        def bulk() -> None:
            gate.wait(2 * WAIT_TIMEOUT_S)  # It has timed out, but is still inside the model.

        async def is_explained() -> bool:
            details = await app.ainspector().job(waiting[0].job_id, queue=search_queue)
            return details is not None and details.status.capped_workers == 1

        await bulk.aenqueue()
        worker = Worker(app, [queue, search_queue, mail_queue], options=fast_options(report_interval=0.02))
        async with running_worker(worker):
            try:
                await until(lambda: worker.stats.stuck)
                waiting = await search.aenqueue_many([()] * 30)
                await eventually(is_explained)
                assert await (await mail.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "hello"
                assert worker.stats.claimed == 2  # A timeout only starts after the claim.
                assert (worker.health()[0].stuck, worker.health()[0].queue_slots) == (1, 1)
            finally:
                gate.set()
            await wait_for_counts(app.ajobs(search_queue), completed=30)
        assert worker.stats.claimed == 32

    @pytest.mark.parametrize(("strict", "expected"), [(False, 15), (True, 20)])
    async def test_its_queues_take_turns(self, app: EchoMQ, queue: str, strict: bool, expected: int) -> None:
        started, bulk_queue = [], f"{queue}-bulk"
        app.lifespan(load_tokenizer, queues=[queue, bulk_queue], concurrency=1)

        @app.task(name="record", queue=queue)
        def record(name: str) -> None:
            started.append(name)

        await record.aenqueue_many([("search",)] * 40)
        await record.options(queue=bulk_queue).aenqueue_many([("bulk",)] * 40)
        async with running_worker(Worker(app, {queue: 3, bulk_queue: 1}, strict_priority=strict)):
            await until(lambda: len(started) == 80)
        assert started[4:24].count("search") == pytest.approx(expected, abs=1)

    async def test_job_of_another_queue_cannot_reach_the_model(self, app: EchoMQ, queue: str) -> None:
        app.lifespan(load_tokenizer, queues=[queue], concurrency=1)

        @app.task(name="injected", queue=queue, max_attempts=1)
        def injected(tokenizer: Tokenizer = Depends(Tokenizer)) -> int:
            return tokenizer("hello")

        @app.task(name="looked_up", queue=queue, max_attempts=1)
        def looked_up(ctx: Context) -> int:
            return ctx.get(Tokenizer)("hello")

        async with running_worker(Worker(app, [queue, f"{queue}-mail"])):
            for task in (injected, looked_up):
                assert await (await task.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == 5
                with pytest.raises(JobFailedError, match="load_tokenizer"):
                    await (await task.options(queue=f"{queue}-mail").aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)

    async def test_waiting_for_a_job_of_its_other_queue_is_a_deadlock(
        self, app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.01)
        queues = [queue, f"{queue}-inner"]
        app.lifespan(load_tokenizer, queues=queues, concurrency=1)
        inner = app.task(name="inner", queue=queues[1])(reply)

        @app.task(name="outer", queue=queue)
        async def outer() -> str:
            with pytest.raises(DeadlockError):
                await (await inner.aenqueue()).aresult()
            return "deadlock"

        async with running_worker(Worker(app, queues)):
            assert await (await outer.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "deadlock"


def test_queues_of_two_lifespans_with_concurrency_are_the_same_or_distinct() -> None:
    def declare(*queues: str) -> None:
        def load() -> Iterator[None]:
            yield

        app.lifespan(load, queues=queues, concurrency=1)

    app = EchoMQ()
    declare("search", "bulk")
    declare("bulk", "search")
    declare("audio")
    with pytest.raises(InvalidOptionError, match="bulk"):
        declare("search")
