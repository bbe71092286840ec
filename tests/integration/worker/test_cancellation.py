"""Cancels that cross something else: the claim of their job, the end of its time, its ending, or its retry."""

import asyncio
import threading

import pytest

from echomq import Context, EchoMQ, JobFailedError
from echomq.protocol.ids import JobId
from echomq.protocol.records import CancelRequested, Claimed, Token
from echomq.worker import Worker
from echomq.worker.cancellation import CancellationTracker
from echomq.worker.job import ActiveJob
from tests.support.jobs import J1, J2
from tests.support.workers import PATIENCE_S, fast_options, running_worker
from tests.unit.worker.helpers import wait_until


class Runner:
    def __init__(self) -> None:
        self.running: dict[ActiveJob, None] = {}
        self.waiting: dict[ActiveJob, None] = {}
        self.told: list[tuple[JobId, str]] = []

    def handle_cancellation(self, hold: ActiveJob, reason: str) -> None:
        self.told.append((hold.job_id, reason))


async def test_a_cancel_ahead_of_the_answer_with_its_job_is_kept_for_it_and_for_no_retry(
    app: EchoMQ, queue: str
) -> None:
    runner = Runner()
    wishes = CancellationTracker(app.jobs(queue), runner)
    for job in (J1, J2):
        wishes.handle_message(b'{"event":"cancel","job":"%s","reason":"why"}' % str(job).encode())
    wishes.handle_message(b"no json")
    wishes.handle_message(b'{"event":"cancel","job":"no id"}')
    await asyncio.sleep(0)
    for job, token in ((J1, 1), (J2, 2)):
        runner.running[ActiveJob.from_claim(Claimed(job, b"", Token(token)), deadline_ms=0)] = None
    await wait_until(lambda: bool(runner.told))
    assert runner.told == [(J1, "why")]


async def test_a_job_that_is_cancelled_when_its_time_is_over_is_dead(app: EchoMQ, queue: str) -> None:
    let_go = threading.Event()

    @app.task(queue=queue, timeout=0.05, backoff=0, max_attempts=1_000)  # again, if its thread began too late
    def long(ctx: Context) -> None:
        while ctx.cancelled != "cancelled: enough" and not let_go.wait(0.005):
            pass

    worker = Worker(app, queue, options=fast_options(lease=3600, cancel_timeout=3600))
    async with running_worker(worker):
        try:
            handle = await long.enqueue()
            await wait_until(lambda: worker.stats.stuck == 1)
            await handle.cancel("enough")
            with pytest.raises(JobFailedError, match="enough"):
                await handle.result(timeout=PATIENCE_S)
        finally:
            let_go.set()


async def test_a_job_that_is_put_off_before_its_cancel_is_heard_does_not_wait_to_be_dead(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    listens = asyncio.Event()

    async def look(_: CancellationTracker) -> None:
        listens.set()

    @app.task(queue=queue)
    async def cross(ctx: Context) -> None:
        assert isinstance(app.jobs_sync(queue).cancel(ctx.job_id, reason="enough"), CancelRequested)  # the loop stands
        ctx.snooze(3600)

    monkeypatch.setattr(CancellationTracker, "poll", look)
    worker = Worker(app, queue, options=fast_options(lease=3600))
    async with running_worker(worker), asyncio.timeout(PATIENCE_S):
        await listens.wait()
        with pytest.raises(JobFailedError, match="enough"):
            await (await cross.enqueue()).result()
    assert worker.stats.deferred == 1
