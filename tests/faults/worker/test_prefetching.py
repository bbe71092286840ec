"""Prefetched jobs are not hoarded, and lose no attempt if they never start."""

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any, cast

import pytest

from echomq import BatchItem, Context, EchoMQ, JobId, RateLimited, Worker
from echomq.engine.worker.attempt.outcome import AckAction
from echomq.engine.worker.fetch import prefetch, run_queue, start_order
from echomq.engine.worker.fetch.run_queue import RunQueue
from echomq.engine.worker.job import ActiveJob
from tests.integration.engine.worker.helpers import poll_until
from tests.interop.foreign_client import ForeignClient
from tests.support.connection import RawConnection
from tests.support.search import afind_jobs
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, until, wait_for_counts

SLOTS, PREFETCHED, SHORT, LONG = 2, 40, 20, 100
LARGE = "x" * 400_000  # A claim ends with the 11th job of this size.

# Runs the short jobs and blocks in the long ones, with the same settings as `prefetch_eagerly` and `never_stall`.
VICTIM = f"""
import asyncio, sys
from echomq import EchoMQ, Worker, WorkerOptions
from echomq.engine.worker.fetch import prefetch, run_queue

prefetch._BUFFER_S, prefetch._SAMPLE_S, run_queue._CHECK_INTERVAL_S = 3600, 1e-9, 3600
app = EchoMQ(sys.argv[1])

@app.task(name="work", queue=sys.argv[2], max_attempts=int(sys.argv[3]))
async def work(is_long: bool) -> None:
    if is_long:
        print("blocked", flush=True)
        await asyncio.Event().wait()

async def main():
    async with app:
        await Worker(app, options=WorkerOptions(concurrency={SLOTS}, max_prefetch={PREFETCHED}, lease=2)).arun()

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def prefetch_eagerly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat jobs as short however busy the machine is."""
    monkeypatch.setattr(prefetch, "_BUFFER_S", 3600)
    monkeypatch.setattr(prefetch, "_SAMPLE_S", 1e-9)


@pytest.fixture
def never_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_queue, "_CHECK_INTERVAL_S", 3600)


class Workload:
    """Short jobs, followed by long ones that run until `gate` is set."""

    def __init__(self, app: EchoMQ, queue: str, max_attempts: int = 1) -> None:
        self.app, self.jobs = app, app.ajobs(queue)
        self.gate = asyncio.Event()
        self.attempts: list[int] = []
        self.retries: set[int] = set()
        self.tokens: set[int] = set()

        @app.task(name="work", queue=queue, max_attempts=max_attempts)
        async def work(ctx: Context, is_long: bool) -> None:
            if is_long:
                self.attempts.append(ctx.attempt)
                self.retries.add(ctx.retries)
                self.tokens.add(ctx.token)
                await self.gate.wait()

        self.task = work

    async def enqueue(self) -> None:
        await self.task.aenqueue_many([(False,)] * SHORT + [(True,)] * LONG)

    @contextlib.asynccontextmanager
    async def worker(self, **options: Any) -> AsyncIterator[Worker]:
        options = {"concurrency": SLOTS, "max_prefetch": PREFETCHED, "shutdown_timeout": 0, **options}
        worker = Worker(self.app, self.jobs.queue, options=fast_options(**options))
        async with running_worker(worker):
            yield worker

    async def wait_until_prefetched(self) -> None:
        async def is_holding_jobs() -> bool:
            counts = await self.jobs.counts(("active", "completed"))
            return counts["completed"] == SHORT and counts["active"] > SLOTS

        await eventually(is_holding_jobs)


@pytest.mark.usefixtures("never_stall")
@pytest.mark.parametrize("max_prefetch", [PREFETCHED, 0])
async def test_other_implementations_count_a_returned_job_unless_prefetching_is_off(
    server: RealServer, app: EchoMQ, queue: str, max_prefetch: int
) -> None:
    workload = Workload(app, queue)
    await workload.enqueue()
    async with workload.worker(max_prefetch=max_prefetch, shutdown_timeout=WAIT_TIMEOUT_S) as worker:
        await until(lambda: len(workload.attempts) == SLOTS)
        if max_prefetch:
            await workload.wait_until_prefetched()
        worker.stop()
        await wait_for_counts(workload.jobs, active=SLOTS)
        workload.gate.set()
    outcomes = set()
    with contextlib.closing(RawConnection(server.unix_path)) as connection:
        foreign = ForeignClient(connection, queue)
        for _ in range(LONG - SLOTS):  # Each of these jobs now runs for the first time, and fails.
            job_id, _payload, token = cast("tuple[bytes, bytes, int]", foreign.claim(60_000))
            outcomes.add(foreign.retry(job_id.decode(), token, 3_600_000, 2, b"failed"))
    assert outcomes == ({b"scheduled", b"dead"} if max_prefetch else {b"scheduled"})


@pytest.mark.slow
async def test_releases_prefetched_jobs_when_jobs_become_slow(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    workload = Workload(app, queue)
    await workload.enqueue()
    max_checks = run_queue._MAX_CHECKS
    # On a busy machine the short jobs would be released too, and long ones could take their slots.
    monkeypatch.setattr(run_queue, "_MAX_CHECKS", sys.maxsize)
    async with workload.worker() as worker:
        await workload.wait_until_prefetched()
        monkeypatch.setattr(run_queue, "_MAX_CHECKS", max_checks)
        await wait_for_counts(workload.jobs, completed=SHORT, active=SLOTS, pending=LONG - SLOTS)
        workload.gate.set()
        await wait_for_counts(workload.jobs, completed=SHORT + LONG, dead=0)
    assert 0 < worker.stats.released <= 2 * PREFETCHED
    assert max(workload.tokens) > 1
    assert (workload.attempts, workload.retries) == ([1] * LONG, {0})
    completed = await afind_jobs(app, f"queue:{queue} state:completed")
    assert [(job.attempt_count, job.attempts[0].number) for job in completed] == [(1, 1)] * (SHORT + LONG)


async def test_max_prefetch_zero_claims_only_for_free_slots(app: EchoMQ, queue: str) -> None:
    workload = Workload(app, queue)
    await workload.enqueue()
    async with workload.worker(max_prefetch=0) as worker:
        await wait_for_counts(workload.jobs, completed=SHORT, active=SLOTS, pending=LONG - SLOTS)
        assert worker.stats.claimed == SHORT + SLOTS


@pytest.mark.usefixtures("never_stall")
async def test_shutdown_releases_prefetched_jobs(app: EchoMQ, queue: str) -> None:
    workload = Workload(app, queue)
    await workload.enqueue()
    async with workload.worker():
        await workload.wait_until_prefetched()
    # Each job has one attempt, so those that had started are dead.
    await wait_for_counts(workload.jobs, completed=SHORT, active=0, pending=LONG - SLOTS, dead=SLOTS)


@pytest.mark.slow
@pytest.mark.parametrize(("max_attempts", "dead"), [(1, SLOTS), (2, 0)])
async def test_kill_costs_no_attempt_of_job_that_never_started(
    server: RealServer, app: EchoMQ, queue: str, max_attempts: int, dead: int
) -> None:
    workload = Workload(app, queue, max_attempts)
    await workload.enqueue()
    arguments = ("-c", VICTIM, server.url, queue, str(max_attempts))
    victim = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE)
    assert victim.stdout is not None
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            for _ in range(SLOTS):
                assert await victim.stdout.readline() == b"blocked\n"
        await workload.wait_until_prefetched()
    finally:
        victim.kill()
        await victim.wait()
    workload.gate.set()
    async with workload.worker():
        await wait_for_counts(workload.jobs, completed=SHORT + LONG - dead, dead=dead)
    assert len(workload.attempts) == LONG - dead
    assert sum(attempt > 1 for attempt in workload.attempts) > SLOTS - dead


@pytest.mark.slow
@pytest.mark.usefixtures("never_stall")
async def test_rate_limited_lane_starts_no_prefetched_jobs(app: EchoMQ, queue: str) -> None:
    calls: Counter[str | None] = Counter()

    @app.task(queue=queue)
    async def call_api(ctx: Context) -> None:
        calls[ctx.lane] += 1
        if ctx.lane == "limited" and calls[ctx.lane] >= SHORT:
            await asyncio.sleep(0.2)  # Let the fetch in flight arrive.
            raise RateLimited(3600)

    for lane in ("limited", "other"):
        await call_api.options(lane=lane).aenqueue_many([()] * LONG)
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1, max_prefetch=PREFETCHED))):
        await wait_for_counts(app.ajobs(queue), completed=LONG + SHORT - 1, active=0)
    assert calls == {"limited": SHORT, "other": LONG}


async def test_fetch_that_arrives_while_its_lane_pauses_starts_nothing(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    late: list[ActiveJob] = []
    add, acknowledge = RunQueue.add, RunQueue.acknowledge

    def add_first(run_queue: RunQueue, jobs: Sequence[ActiveJob], *, may_start: bool) -> None:
        late.extend(jobs[1:])
        add(run_queue, jobs[:1], may_start=may_start)

    def add_rest(run_queue: RunQueue, job: ActiveJob, action: AckAction) -> None:
        acknowledge(run_queue, job, action)
        while late:
            add(run_queue, [late.pop()])

    @app.task(queue=queue, lane="limited")
    async def call_api() -> None:
        raise RateLimited(3600)

    monkeypatch.setattr(RunQueue, "add", add_first)
    monkeypatch.setattr(RunQueue, "acknowledge", add_rest)
    await call_api.aenqueue_many([()] * 2)
    async with running_worker(worker := Worker(app, queue, options=fast_options(concurrency=10))):
        await poll_until(lambda: worker.stats.deferred + worker.stats.released == 2)
    assert worker.stats.released == 1


@pytest.mark.slow
@pytest.mark.usefixtures("never_stall")
async def test_jobs_of_all_shards_start_in_the_order_of_their_claims(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    claimed: list[JobId] = []
    started: list[JobId] = []
    on_claimed = RunQueue.add

    def record_claims(consumer: RunQueue, jobs: Sequence[ActiveJob], *, may_start: bool) -> None:
        claimed.extend(job.job_id for job in jobs)
        on_claimed(consumer, jobs, may_start=may_start)

    monkeypatch.setattr(RunQueue, "add", record_claims)
    async with EchoMQ(server.url, shards={queue: 4}) as app:

        @app.task(queue=queue)
        async def work(ctx: Context) -> None:
            started.append(ctx.job_id)
            await asyncio.sleep(0.001)

        for _ in range(LONG):
            await work.aenqueue_many([()] * 3)
        async with running_worker(Worker(app, queue, options=fast_options(concurrency=1, max_prefetch=PREFETCHED))):
            await wait_for_counts(app.ajobs(queue), completed=3 * LONG)
    assert started == claimed


@pytest.mark.usefixtures("never_stall")
async def test_lane_that_becomes_slow_gains_no_slots_from_its_prefetched_jobs(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # However busy the machine is, every job is expected to be short, and one that is still running is slow.
    monkeypatch.setattr(start_order, "MAX_SHORT_JOB_MS", sys.maxsize)
    monkeypatch.setattr(start_order, "SLOW_TOLERANCE_MS", -sys.maxsize)
    monkeypatch.setattr(prefetch.PrefetchLimit, "available", lambda _, waiting: 0 if waiting else PREFETCHED)
    jobs, gates = app.ajobs(queue), {"slow": asyncio.Event(), "fast": asyncio.Event()}
    started: Counter[str] = Counter()

    @app.task(queue=queue)
    async def work(lane: str) -> None:
        started[lane] += 1
        await gates[lane].wait()

    for lane in gates:
        await work.options(lane=lane).aenqueue_many([(lane,)] * LONG)
    async with running_worker(worker := Worker(app, queue, options=fast_options(concurrency=10, shutdown_timeout=0))):
        await poll_until(lambda: worker.stats.claimed == 10 + PREFETCHED and started.total() == 10)
        await jobs.pause()  # Only the prefetched jobs compete for the slots.
        gates["fast"].set()
        await poll_until(lambda: worker.stats.released > 0 or started["slow"] == 10)
        assert started["slow"] == 5
        await wait_for_counts(jobs, active=5)
        gates["slow"].set()
        await jobs.resume()
        await wait_for_counts(jobs, completed=2 * LONG)
    assert started == {"slow": LONG, "fast": LONG}


@pytest.fixture
def claim_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    sizes, add = [], RunQueue.add

    def record_claim(consumer: RunQueue, jobs: Sequence[ActiveJob], *, may_start: bool) -> None:
        sizes.append(len(jobs))
        add(consumer, jobs, may_start=may_start)

    monkeypatch.setattr(RunQueue, "add", record_claim)
    return sizes


async def test_large_jobs_fill_the_slots_in_several_claims(app: EchoMQ, queue: str, claim_sizes: list[int]) -> None:
    barrier = asyncio.Barrier(25)

    @app.task(queue=queue)
    async def work(text: str) -> None:
        await barrier.wait()

    await work.aenqueue_many([(LARGE,)] * 25)
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=200))):
        await wait_for_counts(app.ajobs(queue), completed=25)
    assert claim_sizes == [11, 11, 3]


async def test_batch_of_large_jobs_fills_over_several_claims(app: EchoMQ, queue: str, claim_sizes: list[int]) -> None:
    batches = []

    @app.batch_task(queue=queue, max_size=25, max_wait=60)
    async def work(items: list[BatchItem[str, None]]) -> None:
        batches.append(len(items))

    for _ in range(25):
        await work.aenqueue(LARGE)
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1))):
        await wait_for_counts(app.ajobs(queue), completed=25)
    assert (batches, max(claim_sizes)) == ([25], 11)


@pytest.mark.usefixtures("never_stall")
async def test_prefetching_is_bounded_in_bytes(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # The limit in jobs would allow the whole backlog, whatever the throughput.
    monkeypatch.setattr(prefetch.PrefetchLimit, "update", lambda limit: setattr(limit, "_limit", LONG))
    ahead: list[int] = []

    @app.task(queue=queue)
    async def work(text: str) -> None:
        await app.ajobs(queue).counts(("active",))  # Each job leaves the time for a fetch.
        ahead.append(worker.stats.claimed - len(ahead) - 1)

    await work.aenqueue_many([(LARGE,)] * 40)
    async with running_worker(worker := Worker(app, queue, options=fast_options(concurrency=1))):
        await wait_for_counts(app.ajobs(queue), completed=40)
    assert 0 < max(ahead) < 2 * 11
