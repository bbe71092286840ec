"""Job priorities, from the task API to a real worker."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobState, Retry, Worker
from echomq.errors import InvalidOptionError
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


@pytest.mark.parametrize("lane", [None, "acme"])
async def test_worker_starts_jobs_by_priority_however_they_were_enqueued(
    app: EchoMQ, queue: str, lane: str | None
) -> None:
    started: list[str] = []

    @app.task(queue=queue, lane=lane, priority=5)
    def record(name: str) -> None:
        started.append(name)

    past = datetime(2025, 1, 1, tzinfo=UTC)
    last = await record.options(priority=-100).aenqueue("last")
    await record.options(priority=0).aenqueue("zero")
    await record.aenqueue("default")
    await record.options(priority=6).aenqueue_many([("uniform 1",), ("uniform 2",)])
    await record.aenqueue_many([record.options(priority=7).message("mixed"), ("default 2",)])
    await record.options(priority=8, at=past).aenqueue("at")
    await record.options(priority=9, at=past).aenqueue_many([("at in a batch",)])
    await asyncio.to_thread(record.options(priority=10).enqueue, "sync")
    await app.aschedule("hourly", record.options(priority=11).message("schedule"), every=3600)
    await app.aschedules(queue).run_now("hourly")
    await app.ajobs(queue).promote()

    # A pause of the machine would release prefetched jobs, and later ones could overtake them.
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1, max_prefetch=0))):
        await last.aresult(WAIT_TIMEOUT_S)
    urgent = ["schedule", "sync", "at in a batch", "at", "mixed", "uniform 1", "uniform 2"]
    assert started == [*urgent, "default", "default 2", "zero", "last"]


async def test_retried_job_overtakes_older_jobs_again(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue, priority=1)
    async def flaky(ctx: Context) -> None:
        await app.ajobs(queue).pause()
        raise Retry(3600)

    older = await flaky.options(priority=0).aenqueue()
    urgent = await flaky.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1))), asyncio.timeout(WAIT_TIMEOUT_S):
        async for _ in urgent.aevents():
            if (await urgent.astatus()).state is JobState.RETRYING:
                break
    await app.ajobs(queue).promote_now(urgent.job_id)

    first, second = await urgent.astatus(), await older.astatus()
    assert (first.attempts, first.priority, first.ahead) == (1, 1, 0)
    assert (second.attempts, second.ahead, second.higher_priority) == (0, 1, 1)
    assert "lower_priority" in [reason.code for reason in second.reasons]


@pytest.mark.parametrize("priority", [101, -101, 1.0, True, None, "high"])
async def test_invalid_priority_is_rejected_before_enqueueing(app: EchoMQ, queue: str, priority: Any) -> None:
    def noop() -> None: ...

    with pytest.raises(InvalidOptionError, match="priority"):
        app.task(priority=priority)(noop)
    with pytest.raises(InvalidOptionError, match="priority"):
        app.task(noop).options(priority=priority)
    if priority is not None:
        with pytest.raises(InvalidOptionError, match="priority"):
            await app.ajobs(queue).enqueue(b"", priority=priority)
