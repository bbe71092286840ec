"""A failover undoes a claim or a step while the attempt is running, and one worker then claims the job again."""

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator

import pytest

from echomq import Context, Durability, EchoMQ, Worker
from echomq.protocol import Claimed, Completed, Stale, Taken
from tests.support.failover import FailoverPair
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, until, wait_for_counts

pytestmark = pytest.mark.slow

NO_RENEWALS = 3600  # Only a reconnection makes the worker check its leases.


@pytest.fixture
async def app(pair: FailoverPair) -> AsyncIterator[EchoMQ]:
    async with EchoMQ(pair.url) as opened:
        yield opened


class Blocker:
    """Holds up the calls of a sync function until the test lets them pass."""

    def __init__(self) -> None:
        self.calls = 0
        self.max_concurrent = 0
        self._inside = 0
        self._is_open = threading.Event()

    def __call__(self) -> None:
        self._inside += 1
        self.calls, self.max_concurrent = self.calls + 1, max(self.max_concurrent, self._inside)
        assert self._is_open.wait(WAIT_TIMEOUT_S)
        self._inside -= 1

    async def reached(self) -> None:
        await until(lambda: self.calls > 0)

    def open(self) -> None:
        self._is_open.set()


async def promote_until_claimed_again(app: EchoMQ, pair: FailoverPair) -> None:
    await asyncio.to_thread(pair.promote)
    await wait_for_counts(app.ajobs("default"), pending=0, active=1)


async def test_only_the_interrupted_step_repeats(app: EchoMQ, pair: FailoverPair) -> None:
    slow, mails = Blocker(), list[int]()

    @app.task(name="newsletter", executor="thread")  # By default, this worker would claim nothing while the job runs.
    def newsletter(ctx: Context) -> None:
        ctx.step("slow", slow)
        for number in range(20):
            ctx.step(f"mail-{number}", lambda number=number: mails.append(number))  # type: ignore[misc]

    job = await newsletter.aenqueue()
    await asyncio.to_thread(pair.detach)
    async with running_worker(Worker(app, options=fast_options(lease=NO_RENEWALS))):
        await slow.reached()
        await promote_until_claimed_again(app, pair)
        slow.open()
        await job.aresult(WAIT_TIMEOUT_S)
    assert mails == list(range(20))
    assert (slow.calls, slow.max_concurrent) == (2, 1)


async def test_stopping_worker_releases_a_job_that_waits_for_a_stuck_run(app: EchoMQ, pair: FailoverPair) -> None:
    """A supervisor drains a process with a stuck job. Draining has no deadline, so this job would stay active."""
    stuck = Blocker()

    @app.task(name="export", max_attempts=1, executor="thread")
    def export() -> None:
        stuck()

    await export.aenqueue()
    await asyncio.to_thread(pair.detach)
    worker = Worker(app, options=fast_options(lease=NO_RENEWALS, shutdown_timeout=3600))
    async with running_worker(worker):
        await stuck.reached()
        await promote_until_claimed_again(app, pair)
        await until(lambda: worker.stats.lost)
        worker.stop()
        try:
            await wait_for_counts(app.ajobs("default"), pending=1, active=0)
        finally:
            stuck.open()
    assert stuck.calls == 1


async def test_replicated_job_does_not_start_on_a_claim_that_can_be_undone(pair: FailoverPair) -> None:
    calls = list[str]()
    async with EchoMQ(pair.url, durability=Durability("replicated", timeout=0.2)) as app:

        @app.task(name="newsletter", max_attempts=1)
        def newsletter(ctx: Context) -> None:
            ctx.step("draft", lambda: calls.append("draft"))
            ctx.step("publish", lambda: calls.append("publish"))

        job = await newsletter.options(delay=3600).aenqueue()
        worker = Worker(app, options=fast_options())
        async with running_worker(worker), EchoMQ(pair.url) as unconfirmed:
            await asyncio.to_thread(pair.detach)
            await unconfirmed.ajobs("default").promote_now(job.job_id)
            await until(lambda: worker.stats.errors > 0)
            assert calls == []
            await asyncio.to_thread(pair.promote)
            await unconfirmed.ajobs("default").promote_now(job.job_id)
            await job.aresult(WAIT_TIMEOUT_S)
    assert calls == ["draft", "publish"]


@pytest.mark.parametrize("undone", ["claim", "draft"])
async def test_reviewed_draft_is_the_one_that_is_published(app: EchoMQ, pair: FailoverPair, undone: str) -> None:
    drafts, drafting, reviews = itertools.count(1), Blocker(), {1: Blocker(), 2: Blocker()}

    def draft() -> int:
        drafting()
        return next(drafts)

    def review(text: int) -> int:
        reviews[text]()
        return text

    @app.task(name="article", max_attempts=1)
    def article(ctx: Context) -> dict[str, int]:
        text = ctx.step("draft", draft)
        reviewed = ctx.step("review", lambda: review(text))
        ctx.wait_for_signal("approval", "approved", timeout=NO_RENEWALS)
        return {"reviewed": reviewed, "published": ctx.step("publish", lambda: text)}

    job = await article.aenqueue()
    options = fast_options(lease=NO_RENEWALS, concurrency=1, max_prefetch=0)
    first = Worker(app, options=options)
    if undone == "claim":
        await asyncio.to_thread(pair.detach)
    async with running_worker(first) as first_run:
        await drafting.reached()
        if undone == "draft":
            await asyncio.to_thread(pair.detach)
        drafting.open()
        await reviews[1].reached()
        await asyncio.to_thread(pair.promote)
        async with running_worker(Worker(app, options=options)):
            if undone == "claim":
                await reviews[2].reached()
            reviews[1].open()  # The review of the lost draft ends first.
            first.stop()
            await first_run
            reviews[2].open()
            await wait_for_counts(app.ajobs("default"), schedule=1)
    await job.asignal("approved")
    async with running_worker(Worker(app, options=options)):
        assert await job.aresult(WAIT_TIMEOUT_S) == {"reviewed": 2, "published": 2}


async def test_running_job_learns_of_the_loss_when_the_worker_reconnects(app: EchoMQ, pair: FailoverPair) -> None:
    started, stopped = asyncio.Event(), asyncio.Event()

    @app.task(name="endless")
    async def endless() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    await endless.aenqueue()
    await asyncio.to_thread(pair.detach)
    # With its only slot in use, the worker cannot find out by claiming the job again.
    options = fast_options(lease=NO_RENEWALS, concurrency=1, max_prefetch=0, shutdown_timeout=0)
    async with running_worker(Worker(app, options=options)), asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        await asyncio.to_thread(pair.promote)
        await stopped.wait()


async def test_low_level_consumer_is_fenced(app: EchoMQ, pair: FailoverPair) -> None:
    jobs = app.ajobs("raw")

    async def take() -> Claimed:
        taken = await jobs.consumer.take(lease_ms=60_000, size=1)
        assert isinstance(taken, Taken)
        return taken.jobs[0]

    await jobs.enqueue(b"x")
    await asyncio.to_thread(pair.detach)
    undone = await take()
    await asyncio.to_thread(pair.promote)
    await wait_for_counts(jobs, pending=1)
    current = await take()
    assert undone.token == current.token == 1
    assert await jobs.consumer.complete(undone.job_id, undone.token) == Stale(undone.job_id)
    assert await jobs.consumer.complete(current.job_id, current.token) == Completed(current.job_id)
