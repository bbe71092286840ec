"""Batch tasks in a real worker: how batches form, and what happens to each of their jobs."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import pytest

from echomq import (
    Context,
    Depends,
    EchoMQ,
    JobCancelledError,
    JobFailedError,
    JobHandle,
    JobState,
    Middleware,
    Snooze,
    Worker,
)
from echomq.protocol.records import Token
from echomq.tasks import BatchItem
from tests.integration.engine.worker.helpers import poll_until
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts

NEVER = 3600


def values(items: list[BatchItem[int, Any]]) -> list[int]:
    return [item.value for item in items]


async def error_of(job: JobHandle[Any]) -> JobFailedError:
    with pytest.raises(JobFailedError) as raised:
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    return raised.value


async def results_of(jobs: list[JobHandle[Any]]) -> list[Any]:
    return await asyncio.gather(*(job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs))


@pytest.mark.parametrize("concurrency", [1, 10])
@pytest.mark.parametrize("layout", ["own queue", "mixed queue", "two queues"])
@pytest.mark.slow
async def test_backlog_fills_batches_larger_than_the_concurrency(
    app: EchoMQ, queue: str, concurrency: int, layout: str
) -> None:
    batches: list[list[int]] = []

    @app.batch_task(queue=queue, max_size=40, max_wait=NEVER)
    def double(items: list[BatchItem[int, int]]) -> None:
        batches.append(values(items))
        for item in items:
            item.complete(2 * item.value)

    if layout != "own queue":

        @app.task(queue=f"{queue}-other" if layout == "two queues" else queue)
        def other() -> None: ...

    jobs = await double.aenqueue_many([(number,) for number in range(120)])
    async with running_worker(Worker(app, options=fast_options(concurrency=concurrency))):
        assert await results_of(jobs) == [2 * number for number in range(120)]
    assert sorted(batches) == [list(range(start, start + 40)) for start in (0, 40, 80)]


async def test_partial_batch_runs_after_max_wait(app: EchoMQ, queue: str) -> None:
    @app.batch_task(queue=queue, max_wait=0.05)
    async def echo(items: list[BatchItem[str, str]]) -> None:
        for item in items:
            item.complete(item.value)

    async with running_worker(Worker(app, options=fast_options())):
        assert await results_of([await echo.aenqueue("a"), await echo.aenqueue("b")]) == ["a", "b"]


@pytest.mark.slow
async def test_open_batch_takes_no_slot_and_keeps_its_leases(app: EchoMQ, queue: str) -> None:
    @app.batch_task(queue=queue, max_size=3, max_wait=NEVER)
    def attempts(items: list[BatchItem[int, int]]) -> None:
        for item in items:
            item.complete(item.context.attempt)

    @app.task(queue=queue)
    def ping() -> str:
        return "pong"

    jobs = await attempts.aenqueue_many([(1,), (2,)])
    async with running_worker(Worker(app, options=fast_options(concurrency=1, lease=3, report_interval=0.02))):
        assert await (await ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "pong"
        first_deadline = (await jobs[0].astatus()).lease_expires_at_ms

        async def is_renewed_and_explained() -> bool:
            reason = (await app.ainspector().why(jobs[0].job_id, queue=queue))[0]
            is_renewed = (await jobs[0].astatus()).lease_expires_at_ms != first_deadline
            is_explained = reason.message.startswith("waiting in a batch of 2 jobs on worker ")
            return is_renewed and reason.code == "batch_waiting" and is_explained

        await eventually(is_renewed_and_explained)
        assert await results_of([*jobs, await attempts.aenqueue(3)]) == [1, 1, 1]


async def test_batches_and_jobs_never_exceed_the_concurrency(app: EchoMQ, queue: str) -> None:
    running, peak = 0, 0

    async def work() -> None:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await asyncio.sleep(0.005)
        running -= 1

    @app.batch_task(queue=queue, max_size=3, max_wait=0.001, per_lane=True)
    async def batched(_items: list[BatchItem[int]]) -> None:
        await work()

    @app.task(queue=queue)
    async def single(_value: int) -> None:
        await work()

    worker = Worker(app, options=fast_options(concurrency=2))
    async with running_worker(worker):
        for number in range(60):
            await (batched if number % 3 else single).options(lane=number % 7).aenqueue(number)
        await poll_until(lambda: worker.stats.completed == 60)
    assert (peak, worker.stats.claimed - worker.stats.released) == (2, 60)


async def test_many_lanes_do_not_make_a_worker_claim_the_whole_backlog(app: EchoMQ, queue: str) -> None:
    gate = asyncio.Event()

    @app.batch_task(queue=queue, max_size=5, max_wait=NEVER, per_lane=True)
    async def block(_items: list[BatchItem[int]]) -> None:
        await gate.wait()

    await block.aenqueue_many([block.options(lane=lane).message(0) for lane in range(100)])
    worker = Worker(app, options=fast_options(concurrency=2))
    async with running_worker(worker):
        await poll_until(lambda: worker.running == 2)
        assert worker.stats.claimed <= 25
        gate.set()


async def test_each_job_gets_its_own_outcome(app: EchoMQ, queue: str) -> None:
    failures: dict[object, str] = {}

    class Failures(Middleware):
        def on_failure(self, ctx: Context, error: BaseException) -> None:
            failures[ctx.job_id] = type(error).__name__

    app.add_middleware(Failures())

    @app.batch_task(queue=queue, max_wait=0.02, max_attempts=2, backoff=0, never_retry=KeyError)
    def decide(items: list[BatchItem[str, int]]) -> None:
        for item in items:
            match item.value, item.context.attempt:
                case "retry", 1:
                    item.retry()
                case "snooze", 1 | 2:
                    item.set_exception(Snooze(0))
                case "fail", _:
                    item.fail("no such user")
                case "never", _:
                    item.set_exception(KeyError("k"))
                case "invalid", _:
                    item.complete("text")  # type: ignore[arg-type]
                case value, attempt if value != "forgotten":
                    item.complete(attempt)

    names = ["ok", "retry", "snooze", "fail", "never", "invalid", "forgotten"]
    jobs = await decide.aenqueue_many([(name,) for name in names])
    undecodable = await app.task_by_name(decide.name, queue=queue).aenqueue(7)
    async with running_worker(Worker(app, options=fast_options())):
        assert await results_of(jobs[:3]) == [1, 2, 3]
        errors = [await error_of(job) for job in (*jobs[3:], undecodable)]
    assert [error.attempts for error in errors] == [1, 1, 1, 2, 1]
    assert [failures[job.job_id] for job in (*jobs[3:], undecodable)] == [
        "Fail",
        "KeyError",
        "InvalidResultError",
        "Retry",
        "DecodeError",
    ]


@pytest.mark.parametrize("is_async", [False, True])
async def test_exception_fails_only_the_jobs_without_an_outcome(app: EchoMQ, queue: str, is_async: bool) -> None:
    def handle(items: list[BatchItem[int, str]]) -> None:
        if items[0].value == 1:
            items[0].complete("done")
        raise ValueError("boom")

    async def handle_async(items: list[BatchItem[int, str]]) -> None:
        handle(items)

    function: Any = handle_async if is_async else handle
    task = app.batch_task(queue=queue, max_size=3, max_wait=NEVER, max_attempts=1)(function)
    first, *others = await task.aenqueue_many([(1,), (2,), (3,)])
    async with running_worker(Worker(app, options=fast_options())):
        assert await first.aresult(timeout=WAIT_TIMEOUT_S) == "done"
        assert [(await error_of(job)).error.splitlines()[0] for job in others] == ["ValueError: boom"] * 2


def failing_transaction() -> Iterator[str]:
    yield "session"
    raise OSError("commit failed")


async def test_failed_commit_undoes_the_reported_completions(app: EchoMQ, queue: str) -> None:
    @app.batch_task(queue=queue, max_size=2, max_attempts=1)
    def save(items: list[BatchItem[int, str]], db: Annotated[str, Depends(failing_transaction)] = "") -> None:
        for item in items:
            item.complete(db)

    jobs = await save.aenqueue_many([(1,), (2,)])
    async with running_worker(Worker(app, options=fast_options())):
        assert ["commit failed" in (await error_of(job)).error for job in jobs] == [True, True]


@pytest.mark.parametrize(("per_lane", "expected"), [(False, [None]), (True, ["a", "b"])])
async def test_middleware_wraps_a_batch_once_and_sees_only_what_its_jobs_share(
    app: EchoMQ, queue: str, per_lane: bool, expected: list[str | None]
) -> None:
    seen: list[tuple[str | None, dict[str, str], int]] = []
    threads: set[int] = set()

    class Record(Middleware):
        @contextmanager
        def around(self, ctx: Context) -> Iterator[None]:
            seen.append((ctx.lane, dict(ctx.headers), threading.get_ident()))
            yield

    app.add_middleware(Record())

    @app.batch_task(queue=queue, max_size=2 if per_lane else 4, max_wait=NEVER, per_lane=per_lane)
    def lanes(ctx: Context, items: list[BatchItem[int, str | None]]) -> None:
        threads.add(threading.get_ident())
        ctx.log("for all")
        for item in items:
            item.context.emit(item.context.lane)
            item.complete(item.context.lane)

    jobs = [
        await lanes.options(lane=lane, headers={"shared": "x", "own": str(index)}).aenqueue(0)
        for index, lane in enumerate("abab")
    ]
    async with running_worker(Worker(app, options=fast_options(max_attempts=1))):
        assert await results_of(jobs) == list("abab")
    assert [[chunk.value async for chunk in job.aoutput()] for job in jobs] == [["for all", lane] for lane in "abab"]
    assert sorted((lane for lane, _, _ in seen), key=str) == expected
    assert all(headers == {"shared": "x"} and thread in threads for _, headers, thread in seen)


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
async def test_timeout_fails_the_jobs_without_an_outcome(app: EchoMQ, queue: str, is_async: bool) -> None:
    def hang(items: list[BatchItem[int]]) -> None:
        if items[0].value == 1:
            items[0].complete()
        while not items[-1].context.cancelled:
            threading.Event().wait(0.005)

    async def hang_async(items: list[BatchItem[int]]) -> None:
        if items[0].value == 1:
            items[0].complete()
        await asyncio.sleep(NEVER)

    function: Any = hang_async if is_async else hang
    options: Any = {} if is_async else {"executor": "thread"}
    task = app.batch_task(
        queue=queue, max_size=3, max_wait=NEVER, timeout=0.5, hard_timeout=NEVER, max_attempts=1, **options
    )(function)
    first, *others = await task.aenqueue_many([(1,), (2,), (3,)])
    async with running_worker(Worker(app, options=fast_options())):
        await first.aresult(timeout=WAIT_TIMEOUT_S)
        assert ["timed out" in (await error_of(job)).error for job in others] == [True, True]
        assert [(await job.astatus()).attempts for job in others] == [1, 1]


async def test_job_that_is_cancelled_or_expires_while_it_waits_is_left_out(app: EchoMQ, queue: str) -> None:
    batches: list[list[int]] = []

    @app.batch_task(queue=queue, max_size=3, max_wait=NEVER)
    async def record(items: list[BatchItem[int]]) -> None:
        batches.append(values(items))

    worker = Worker(app, options=fast_options())
    async with running_worker(worker):
        cancelled, kept = await record.aenqueue(1), await record.aenqueue(2)
        await wait_for_counts(app.ajobs(queue), active=2)
        await cancelled.acancel()
        with pytest.raises(JobCancelledError):
            await cancelled.aresult(WAIT_TIMEOUT_S)
        expired = await record.options(expires_in=0.1).aenqueue(3)
        await poll_until(lambda: worker.stats.claimed == 3)
        await asyncio.sleep(0.15)
        await record.aenqueue_many([(4,), (5,)])
        assert (await error_of(expired)).error.startswith("expired")
        await kept.aresult(timeout=WAIT_TIMEOUT_S)
    assert batches[0][:2] == [2, 4]


async def test_running_batch_is_interrupted_only_when_all_of_its_jobs_are_cancelled(app: EchoMQ, queue: str) -> None:
    started: list[BatchItem[int]] = []

    @app.batch_task(queue=queue, max_size=2, max_wait=NEVER)
    async def hang(items: list[BatchItem[int]]) -> None:
        started.extend(items)
        await asyncio.sleep(NEVER)

    jobs = await hang.aenqueue_many([(1,), (2,)])
    worker = Worker(app, options=fast_options())
    async with running_worker(worker):
        await poll_until(lambda: bool(started))
        await jobs[0].acancel(reason="first")
        await poll_until(lambda: started[0].context.cancelled is not None)
        assert (started[1].context.cancelled, worker.running) == (None, 1)
        await jobs[1].acancel(reason="second")
        for job, reason in zip(jobs, ("first", "second"), strict=True):
            with pytest.raises(JobCancelledError, match=reason):
                await job.aresult(WAIT_TIMEOUT_S)


async def test_losing_one_lease_does_not_affect_the_other_jobs(app: EchoMQ, queue: str) -> None:
    @app.batch_task(queue=queue, max_size=2, max_wait=NEVER, result_ttl=60)
    async def steal(items: list[BatchItem[int]]) -> None:
        lost = items[0].context
        await app.ajobs(queue).consumer.complete(lost.job_id, Token(lost.attempt))
        await lost.aprogress(0.5)
        assert lost.cancelled
        assert not items[1].context.cancelled

    _, kept = await steal.aenqueue_many([(1,), (2,)])
    worker = Worker(app, options=fast_options(max_attempts=1))
    async with running_worker(worker):
        await kept.aresult(timeout=WAIT_TIMEOUT_S)
    assert (worker.stats.lost, worker.stats.completed) == (1, 1)


async def test_graceful_shutdown_runs_the_open_batch(app: EchoMQ, queue: str) -> None:
    @app.batch_task(queue=queue, max_wait=NEVER)
    def size(items: list[BatchItem[int, int]]) -> None:
        for item in items:
            item.complete(len(items))

    jobs = await size.aenqueue_many([(0,)] * 5)
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        report = await Worker(app, max_jobs=3, options=fast_options()).arun()
    assert await results_of(jobs[:3]) == [3, 3, 3]
    assert not report.abandoned


@pytest.mark.parametrize("is_async", [False, True])
async def test_forced_shutdown_releases_running_and_open_batches(app: EchoMQ, queue: str, is_async: bool) -> None:
    gate, calls = threading.Event(), []

    def hang(items: list[BatchItem[int]]) -> None:
        calls.append(len(items))
        gate.wait(WAIT_TIMEOUT_S)

    async def hang_async(items: list[BatchItem[int]]) -> None:
        calls.append(len(items))
        await asyncio.sleep(NEVER)

    function: Any = hang_async if is_async else hang
    options: dict[str, Any] = {} if is_async else {"executor": "thread"}  # A batch fills while another one runs.
    task = app.batch_task(queue=queue, max_size=3, max_wait=NEVER, retry_on=(), **options)(function)
    jobs = await task.aenqueue_many([(0,)] * 5)
    worker = Worker(app, options=fast_options(shutdown_timeout=0, cancel_timeout=0.05))
    try:
        async with running_worker(worker) as run:
            await poll_until(lambda: bool(calls) and worker.stats.claimed == 5)
    finally:
        gate.set()
    report = run.result()
    assert sorted(report.released + report.still_running) == sorted(job.job_id for job in jobs)
    assert len(report.still_running) == (0 if is_async else 3)
    await wait_for_counts(app.ajobs(queue), active=0)
    assert [(await job.astatus()).state for job in jobs] == [JobState.PENDING] * 5
    assert calls == [3]
