"""A worker holds no job that it cannot start, and reports no job as ended while its code runs."""

import asyncio
import threading

import pytest

from echomq import Context, EchoMQ, JobFailedError, JobState, Rate, Worker
from echomq.protocol import Failed, StoredState
from echomq.protocol.records import Token
from echomq.tasks import BatchItem
from tests.faults.worker import task_samples as samples
from tests.integration.engine.worker.helpers import enqueue, poll_until
from tests.support.server_probe import open_probe
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
async def test_full_worker_leaves_the_jobs_of_its_other_queue_to_an_idle_one(
    server: RealServer, queue: str, shards: int
) -> None:
    other, gate = f"{queue}-other", asyncio.Event()
    async with EchoMQ(server.url, shards={other: shards}) as app:

        @app.task(queue=queue)
        async def occupy() -> None:
            await gate.wait()

        @app.task(queue=other, max_attempts=1)
        async def attempt(ctx: Context) -> int:
            await gate.wait()
            return ctx.attempt

        full = Worker(app, [queue, other], options=fast_options(concurrency=1))
        idle = Worker(app, other, options=fast_options())
        async with running_worker(full):
            try:
                await occupy.aenqueue()
                await poll_until(lambda: full.running == 1)
                jobs = await attempt.aenqueue_many([()] * 8)
                await poll_until(lambda: not full.health()[1].has_capacity)
                async with running_worker(idle):
                    await poll_until(lambda: idle.running == 8)
                    gate.set()
                    assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs] == [1] * 8
            finally:
                gate.set()


@pytest.mark.slow
async def test_worker_that_fills_up_while_it_waits_claims_nothing_more(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    other, gate = f"{queue}-other", asyncio.Event()

    @app.task(queue=queue)
    async def occupy() -> None:
        await gate.wait()

    @app.task(queue=other, max_attempts=1)
    async def attempt(ctx: Context) -> int:
        return ctx.attempt

    worker = Worker(app, [queue, other], options=fast_options(concurrency=4, poll_interval=1800))
    async with open_probe(server) as probe, running_worker(worker):
        try:
            await probe.wait_for_blocked(1)
            await occupy.aenqueue_many([()] * 4)
            await poll_until(lambda: worker.running == 4)
            jobs = await attempt.aenqueue_many([()] * 3)
            await poll_until(lambda: not any(consumer.has_capacity for consumer in worker.health()[1:]))
            assert worker.stats.claimed == 4
        finally:
            gate.set()
        assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs] == [1] * 3


@pytest.mark.slow
async def test_full_worker_does_not_use_up_the_rate_limit_of_its_other_queue(app: EchoMQ, queue: str) -> None:
    other, gate = f"{queue}-other", asyncio.Event()
    app.limits(other, rate=Rate(1, per=3600))

    @app.task(queue=queue)
    async def occupy() -> None:
        await gate.wait()

    @app.task(queue=other)
    async def token(ctx: Context) -> int:
        return ctx.token

    worker = Worker(app, options=fast_options(concurrency=1))
    async with running_worker(worker):
        try:
            await occupy.aenqueue()
            await poll_until(lambda: worker.running == 1 and not any(queue.has_capacity for queue in worker.health()))
            job = await token.aenqueue()
            assert (await job.astatus()).state is JobState.PENDING
        finally:
            gate.set()
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 1


@pytest.mark.slow
async def test_job_that_waits_for_a_task_process_is_released_and_does_not_block_its_queue(
    app: EchoMQ, queue: str
) -> None:
    samples.register_tasks(app)
    jobs = app.ajobs(queue)
    await enqueue(app, queue, samples.cpu_task, "wait")
    waiting = await enqueue(app, queue, samples.cpu_task, "quick")
    worker = Worker(app, queue, options=fast_options(process_pool_size=1, shutdown_timeout=0))
    async with running_worker(worker):
        await poll_until(lambda: worker.stats.released > 0)
        await enqueue(app, queue, samples.async_task, "quiet")
        await wait_for_counts(jobs, completed=1, active=1, pending=1)
    assert await jobs.get_state(waiting) is StoredState.PENDING


@pytest.mark.slow
async def test_claims_that_never_started_are_not_reported_as_attempts(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue, max_attempts=1)
    async def fail() -> None:
        raise ValueError

    job, jobs = await fail.aenqueue(), app.ajobs(queue)
    await jobs.consumer.claim(lease_ms=60_000)
    await jobs.consumer.release(job.job_id, Token(1), unstarted=True)
    async with running_worker(Worker(app, options=fast_options())):
        with pytest.raises(JobFailedError) as raised:
            await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert await jobs.get_result(job.job_id) == Failed(job.job_id, raised.value.error, 1)
    assert raised.value.attempts == 1


@pytest.mark.slow
async def test_batch_without_a_slot_is_released_and_runs_before_newer_jobs(app: EchoMQ, queue: str) -> None:
    gate, runs = asyncio.Event(), list[str]()

    @app.batch_task(queue=queue, max_wait=0.2, max_attempts=1)
    async def batched(items: list[BatchItem[int]]) -> None:
        runs.append(f"batch attempt {items[0].context.attempt}")

    @app.task(queue=queue)
    async def single() -> None:
        runs.append("single")
        await gate.wait()

    await batched.aenqueue(1)
    await single.aenqueue_many([()] * 3)
    worker = Worker(app, options=fast_options(concurrency=1, max_prefetch=0))
    async with running_worker(worker):
        await poll_until(lambda: bool(runs))
        if runs[0] == "single":  # On a stalled machine, the batch can close before the next job is claimed.
            await wait_for_counts(app.ajobs(queue), active=1, pending=3)
        gate.set()
        await poll_until(lambda: len(runs) == 4)
    assert "batch attempt 1" in runs[:2]


@pytest.mark.slow
async def test_only_the_bad_item_of_a_batch_is_dead_lettered(app: EchoMQ, queue: str) -> None:
    attempts: list[int] = []

    @app.batch_task(queue=queue, max_size=50, max_wait=0.02, max_attempts=3, backoff=0)
    async def save(items: list[BatchItem[int]]) -> None:
        attempts.extend(item.context.attempt for item in items if item.value == 17)
        if any(item.value == 17 for item in items):
            raise ValueError("bad item")

    jobs = await save.aenqueue_many([(number,) for number in range(50)])
    async with running_worker(Worker(app, options=fast_options())):
        await wait_for_counts(app.ajobs(queue), completed=49, dead=1)
    assert ((await jobs[17].astatus()).state, attempts) == (JobState.DEAD, [1, 2, 3])


@pytest.mark.parametrize("is_batch", [False, True])
async def test_cancelled_thread_is_active_until_it_returns_and_then_completed(
    app: EchoMQ, queue: str, is_batch: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "echomq.worker")
    proceed, events = threading.Event(), list[str]()

    def write(_value: int) -> None:
        events.append("start")
        proceed.wait(WAIT_TIMEOUT_S)
        events.append("end")

    def write_all(_items: list[BatchItem[int]]) -> None:
        write(0)

    task = app.batch_task(queue=queue, max_size=1)(write_all) if is_batch else app.task(queue=queue)(write)
    job = await task.aenqueue(1)
    worker = Worker(app, options=fast_options(cancel_timeout=0.01))
    async with running_worker(worker):
        try:
            await poll_until(lambda: bool(events))
            await job.acancel()
            await poll_until(lambda: any(getattr(record, "event", "") == "cancelling" for record in caplog.records))
            await app.ajobs(queue).reprocess(job.job_id)
            assert (await job.astatus()).state is JobState.ACTIVE
        finally:
            proceed.set()
        await job.aresult(timeout=WAIT_TIMEOUT_S)
        await app.ajobs(queue).reprocess(job.job_id)
        assert (await job.astatus()).state is JobState.COMPLETED
    assert events == ["start", "end"]


async def test_job_cancelled_during_a_shutdown_ends_when_it_exits(app: EchoMQ, queue: str) -> None:
    proceed, reasons = threading.Event(), list[str | None]()

    @app.task(queue=queue)
    def poll(ctx: Context) -> None:
        while not proceed.wait(0.005):
            reasons.append(ctx.cancelled)

    job = await poll.aenqueue()
    worker = Worker(app, options=fast_options(shutdown_timeout=0, cancel_timeout=3600))
    async with running_worker(worker) as run:
        try:
            await poll_until(lambda: bool(reasons))
            worker.stop()
            await poll_until(lambda: reasons[-1] == "the worker is shutting down")
            await job.acancel("not needed")
            await poll_until(lambda: reasons[-1] == "cancelled: not needed")
            assert (await job.astatus()).state is JobState.ACTIVE
        finally:
            proceed.set()
        assert (await run).cancelled == (job.job_id,)
    assert (await job.astatus()).state is JobState.CANCELLED


@pytest.mark.slow
async def test_thread_that_outlives_its_worker_keeps_its_lease_and_uses_no_attempt(app: EchoMQ, queue: str) -> None:
    proceed, events = threading.Event(), list[str]()

    @app.task(queue=queue)
    def write(ctx: Context) -> int:
        events.append("start")
        proceed.wait(WAIT_TIMEOUT_S)
        events.append("end")
        return ctx.retries

    job = await write.aenqueue()
    try:
        async with running_worker(Worker(app, options=fast_options(lease=6, shutdown_timeout=0, cancel_timeout=0))):
            await poll_until(lambda: bool(events))
        async with running_worker(Worker(app, options=fast_options())):
            deadline_ms = (await job.astatus()).lease_expires_at_ms

            async def is_renewed() -> bool:
                return (await job.astatus()).lease_expires_at_ms != deadline_ms

            await eventually(is_renewed)
            proceed.set()
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 0
    finally:
        proceed.set()
    assert events == ["start", "end", "start", "end"]
