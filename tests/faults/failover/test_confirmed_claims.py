"""At "replicated", a worker starts only the jobs whose claims a failover cannot undo."""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from echomq import BatchItem, Context, Durability, EchoMQ, Limit, Middleware, Worker
from echomq.engine.worker import consumer
from echomq.engine.worker.job import ActiveJob
from echomq.errors import OutcomeUnknownError
from echomq.protocol.queries.records import StoredJob
from tests.support.connection import count_calls, execute
from tests.support.failover import FailoverPair
from tests.support.workers import fast_options, running_worker, until, wait_for_counts

pytestmark = pytest.mark.slow

QUEUE = "mail"
IMPATIENT = Durability("replicated", timeout=0.2)


async def resume(url: str) -> None:
    async with EchoMQ(url) as app:
        await app.ajobs(QUEUE).resume()


@asynccontextmanager
async def paused_worker(app: EchoMQ, pair: FailoverPair, **options: Any) -> AsyncIterator[Worker]:
    """Run a worker that has had its first fetch, from the paused queue, and so claims without checking for replicas."""
    async with EchoMQ(pair.url) as operator:
        await operator.ajobs(QUEUE).pause()
    worker = Worker(app, [QUEUE], options=fast_options(**options))
    async with running_worker(worker):
        await until(lambda: any(queue.last_successful_fetch_ms for queue in worker.health()))
        yield worker


async def test_ordered_jobs_write_in_order_although_the_first_claim_is_undone(pair: FailoverPair) -> None:
    written: list[int] = []
    started: list[int] = []
    is_promoted, is_finished = asyncio.Event(), asyncio.Event()
    async with EchoMQ(pair.url, durability=IMPATIENT) as app:

        @app.task(queue=QUEUE, limit=Limit(ordered=True, key="account"), max_attempts=1)
        async def write(account: str, number: int) -> None:
            started.append(number)
            if not is_promoted.is_set():  # This attempt would outlast its successors.
                await asyncio.shield(is_finished.wait())
            written.append(number)

        async with paused_worker(app, pair) as worker:
            for number in (1, 2, 3):
                await write.aenqueue("a", number)
            await asyncio.to_thread(pair.detach)
            errors = worker.stats.errors
            await resume(pair.url)
            await until(lambda: started or worker.stats.errors > errors)
            await asyncio.to_thread(pair.promote)
            is_promoted.set()
            await resume(pair.url)
            await until(lambda: 3 in written)
            is_finished.set()
    assert written == started == [1, 2, 3]


@pytest.mark.parametrize("kind", ["task", "batch task"])
async def test_worker_that_stays_with_the_old_primary_starts_no_jobs(pair: FailoverPair, kind: str) -> None:
    runs = Counter[int]()
    async with EchoMQ(pair.url, durability=IMPATIENT) as app:

        async def count(number: int) -> None:
            runs[number] += 1

        async def count_all(items: list[BatchItem[int, None]]) -> None:
            runs.update(item.value for item in items)

        task: Any = (
            app.task(queue=QUEUE, max_attempts=1)(count)
            if kind == "task"
            else app.batch_task(queue=QUEUE, max_attempts=1, max_size=50, max_wait=0.01)(count_all)
        )
        async with paused_worker(app, pair) as worker:
            handles = await task.aenqueue_many([(number,) for number in range(500)])
            await asyncio.to_thread(pair.detach)
            old = await asyncio.to_thread(pair.promote, keeps_connections=True)
            errors = worker.stats.errors
            await resume(old.url)
            await until(lambda: runs or worker.stats.errors >= errors + 3)
            assert not runs

            async with EchoMQ(old.url) as operator:  # The claimed jobs were released, with their one attempt left.
                await wait_for_counts(operator.ajobs(QUEUE), pending=500, active=0, dead=0)
                row = await operator.ajobs(QUEUE).get_job(handles[0].job_id)
                assert isinstance(row, StoredJob)
                assert row.attempts == row.unstarted_claims > 0

            pair.proxy.cut()
            await resume(pair.url)
            await until(lambda: len(runs) == 500)
    assert set(runs.values()) == {1}


async def test_job_with_one_attempt_runs_after_its_claim_was_not_confirmed(pair: FailoverPair) -> None:
    async with EchoMQ(pair.url, durability=IMPATIENT) as app:

        @app.task(queue=QUEUE, max_attempts=1)
        def attempt(ctx: Context) -> int:
            return ctx.attempt

        async with paused_worker(app, pair, max_crashes=1) as worker:
            handle = await attempt.aenqueue()
            pair.replica.freeze()
            errors = worker.stats.errors
            await resume(pair.url)
            await until(lambda: worker.stats.errors > errors)
            pair.replica.thaw()
            assert await handle.aresult(timeout=60) == 1


async def test_idle_worker_neither_waits_nor_writes_barriers(pair: FailoverPair) -> None:
    async with EchoMQ(pair.url, durability=Durability("replicated", timeout=30)) as app:

        @app.task(queue=QUEUE)
        def work() -> None: ...

        worker = Worker(app, [QUEUE], options=fast_options(poll_interval=0.01))
        async with running_worker(worker):
            await work.aenqueue()
            await until(lambda: worker.stats.completed)
            waits, polls = count_calls(pair.primary, "wait"), count_calls(pair.primary, "blpop")
            await until(lambda: count_calls(pair.primary, "blpop") >= polls + 10)
            assert count_calls(pair.primary, "wait") - waits <= 2  # The worker may still have been starting.


class HeldJob(Middleware):
    """A job that runs until the test sets `finish`."""

    def __init__(self, app: EchoMQ) -> None:
        self.runs = self.successes = 0
        self.finish = asyncio.Event()
        app.add_middleware(self)

        @app.task(queue=QUEUE)
        async def hold(ctx: Context) -> None:
            self._ctx = ctx
            self.runs += 1
            await self.finish.wait()

        self.task = hold

    def is_start_confirmed(self) -> bool:
        return self.runs > 0 and not cast("ActiveJob", self._ctx._job).lease.is_provisional

    def on_success(self, ctx: Context, result: Any) -> None:
        self.successes += 1


@pytest.mark.parametrize("ending", ["promoted", "caught up"])
async def test_unconfirmed_completion_is_resent_and_reported_once(
    pair: FailoverPair, ending: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with EchoMQ(pair.url, durability=IMPATIENT) as app:
        job, jobs = HeldJob(app), app.ajobs(QUEUE)
        worker = Worker(app, [QUEUE], options=fast_options(lease=600))
        async with running_worker(worker):
            await job.task.aenqueue()
            await until(lambda: job.runs)
            await asyncio.to_thread(pair.detach if ending == "promoted" else pair.replica.freeze)
            job.finish.set()
            await wait_for_counts(jobs, active=0)
            await until(lambda: "cannot confirm" in caplog.text)
            assert (job.successes, worker.stats.completed) == (0, 0)
            await asyncio.to_thread(pair.promote if ending == "promoted" else pair.replica.thaw)
            await until(lambda: job.successes)
        await wait_for_counts(jobs, pending=0, active=0, completed=1)
    stats = worker.stats
    assert (job.runs, job.successes, stats.completed, stats.stale, stats.lost, stats.unconfirmed) == (1, 1, 1, 0, 0, 0)


async def test_running_job_keeps_its_lease_while_the_replica_is_missing(
    pair: FailoverPair, caplog: pytest.LogCaptureFixture
) -> None:
    async with EchoMQ(pair.url, durability=IMPATIENT) as app:
        job, active = HeldJob(app), app.ajobs(QUEUE).keys.active.decode()
        worker = Worker(app, [QUEUE], options=fast_options(lease=1.5))
        async with running_worker(worker):
            handle = await job.task.aenqueue()
            await until(lambda: job.runs)
            await asyncio.to_thread(pair.detach)
            deadline = float(execute(pair.primary, "ZSCORE", active, str(handle.job_id)))
            await until(lambda: float(execute(pair.primary, "ZSCORE", active, str(handle.job_id))) > deadline + 1500)
            job.finish.set()
    assert (job.runs, job.successes, worker.stats.lost, worker.stats.unconfirmed) == (1, 1, 0, 1)
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def test_shutdown_does_not_wait_for_a_missing_replica(
    pair: FailoverPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A wait of an hour blocks the connection. The job is still completed, and the application closes."""
    monkeypatch.setattr(consumer, "SERVICE_STOP_TIMEOUT_MS", 200)
    monkeypatch.setattr("echomq.engine.worker.ack.acker._LAST_FLUSH_TIMEOUT_S", 30)
    async with asyncio.timeout(60), EchoMQ(pair.url, durability=Durability("replicated", timeout=3600)) as app:
        job = HeldJob(app)
        worker = Worker(app, [QUEUE], options=fast_options(cancel_timeout=0.2))
        async with running_worker(worker) as run, EchoMQ(pair.url) as producer:
            handle = await job.task.aenqueue()
            await until(job.is_start_confirmed)  # Otherwise that write could block the connection before the claim.
            await asyncio.to_thread(pair.detach)
            await producer.task_by_name(job.task.name, queue=QUEUE).aenqueue()
            await wait_for_counts(producer.ajobs(QUEUE), active=2)
            worker.stop()
            job.finish.set()
            assert (await run).completed == (handle.job_id,)
            await wait_for_counts(producer.ajobs(QUEUE), completed=1)
    assert job.runs == 1


@pytest.mark.parametrize("kind", ["step", "item"])
async def test_shutdown_keeps_work_that_finished_while_the_replica_was_missing(pair: FailoverPair, kind: str) -> None:
    charges, may_finish = list[str](), asyncio.Event()
    async with EchoMQ(pair.url, durability=IMPATIENT) as app, EchoMQ(pair.url) as operator:

        async def charge() -> None:
            charges.append("card")
            await may_finish.wait()

        @app.task(queue=QUEUE, retry_on=())
        async def order(ctx: Context) -> None:
            if kind == "step":
                await ctx.astep("charge", charge)
            else:
                async for _ in ctx.aiterate("cards", [1]):
                    await charge()

        handle = await order.aenqueue()
        row = app.ajobs(QUEUE).keys.job(handle.job_id).decode()
        async with running_worker(Worker(app, [QUEUE], options=fast_options(shutdown_timeout=0))):
            await until(lambda: charges)
            await asyncio.to_thread(pair.replica.freeze)
            with pytest.raises(OutcomeUnknownError):  # From now on, the connection refuses writes.
                await app.ajobs("other").pause()
            before = execute(pair.primary, "HGET", row, "steps")
            may_finish.set()
            await until(lambda: execute(pair.primary, "HGET", row, "steps") != before)
        await wait_for_counts(operator.ajobs(QUEUE), pending=1)
        pair.replica.thaw()
        async with running_worker(Worker(app, [QUEUE], options=fast_options())):
            await handle.aresult(timeout=60)
    assert charges == ["card"]
