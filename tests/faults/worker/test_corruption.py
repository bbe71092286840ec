"""What other programs do to a queue's keys harms the jobs it is done to, and no other."""

import asyncio
import logging

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.client._async.jobs import AsyncJobs
from echomq.protocol.ids import JobId
from echomq.protocol.records import NewJob
from tests.support.workers import PATIENCE_S, eventually, fast_options, running_worker, wait_for_counts

FOREIGN = JobId.from_server(b"JOB\xff\xfe")


async def command(jobs: AsyncJobs, *parts: str | bytes | int) -> None:
    client = await jobs._executor.client()  # type: ignore[attr-defined]  # the application's link
    await client.command(*parts)


async def test_a_foreign_id_whose_lease_lapsed_keeps_no_other_job_from_running(app: EchoMQ, queue: str) -> None:
    jobs = app.jobs(queue)
    ran: list[JobId] = []

    async def handler(run: Context) -> None:
        ran.append(run.job_id)

    own = {answer.job_id for answer in await jobs.enqueue_many([b""] * 20)}
    lapsed = {claimed.job_id for claimed in (await jobs.claim_many(lease_ms=1, size=10)).jobs}  # type: ignore[union-attr]
    await command(jobs, "HSET", jobs.keys.job(FOREIGN), "state", "active", "attempts", "1", "payload", "x")
    await command(jobs, "ZADD", jobs.keys.active, 1, FOREIGN)
    worker = Worker.raw(app, queue, handler, options=fast_options())
    async with running_worker(worker):
        await wait_for_counts(jobs, completed=21, pending=0, active=0, schedule=0, dead=0)
    assert len(lapsed) == 10
    assert set(ran) == own | {FOREIGN}
    assert len(ran) == 21


async def test_lanes_that_cannot_be_served_are_told_and_served_when_their_keys_are_mended(
    app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    jobs, total = app.jobs(queue), 300  # more than an ask looks at

    async def handler(run: Context) -> None: ...

    await jobs.enqueue_many([NewJob(await jobs.mint(), b"", lane=f"lane-{number}") for number in range(total)])
    await command(jobs, "SET", jobs.keys.group_active, "damaged")
    worker = Worker.raw(app, queue, handler, options=fast_options(concurrency=1))
    async with running_worker(worker):

        async def has_told() -> bool:
            return worker.stats.errors >= 3

        await eventually(has_told)
        await command(jobs, "DEL", jobs.keys.group_active)
        await wait_for_counts(jobs, completed=total, active=0)
    assert f"queue {queue}: jobs wait in lanes that cannot be served" in caplog.text


@pytest.mark.parametrize("ends", ["returns", "raises"])
async def test_a_job_whose_row_is_broken_while_it_runs_is_named_and_costs_no_other_job_its_run(
    app: EchoMQ, queue: str, ends: str, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = app.jobs(queue)
    runs: list[JobId] = []
    all_run, go_on = asyncio.Event(), asyncio.Event()

    async def handler(run: Context) -> None:
        runs.append(run.job_id)
        if len(runs) == 51:
            all_run.set()
        await go_on.wait()
        if run.payload == b"broken" and ends == "raises":
            raise ValueError("boom")

    broken = (await jobs.enqueue(b"broken")).job_id
    await jobs.enqueue_many([b""] * 50)
    worker = Worker.raw(app, queue, handler, options=fast_options(concurrency=51, lease=300))
    with caplog.at_level(logging.ERROR, "echomq.worker"):
        async with running_worker(worker), asyncio.timeout(PATIENCE_S):
            await all_run.wait()
            await command(jobs, "SET", jobs.keys.job(broken), "another program was here")
            go_on.set()
            await wait_for_counts(jobs, completed=50)
            await eventually(lambda: _is(worker.stats.corrupt == 1))
    assert len(runs) == 51
    assert (worker.stats.completed, worker.stats.corrupt, worker.stats.lost) == (50, 1, 0)
    (record,) = caplog.records
    assert f"the row of {broken} attempt 1" in record.getMessage()
    assert "`remove`" in record.getMessage()
    await jobs.remove(broken)
    await wait_for_counts(jobs, active=0)


async def test_a_damaged_key_that_stops_one_chore_stops_no_other_and_is_mended_at_any_time(
    app: EchoMQ, queue: str
) -> None:
    jobs = app.jobs(queue)
    ran: list[bytes | None] = []

    async def handler(run: Context) -> None:
        ran.append(run.payload)

    lapsed = (await jobs.enqueue(b"lapsed", max_attempts=1)).job_id
    await jobs.claim(lease_ms=1)  # by somebody who never comes back: no attempt is left, so reaping needs the dead set
    await command(jobs, "SET", jobs.keys.dead, "another program was here")
    worker = Worker.raw(app, queue, handler, options=fast_options())
    async with running_worker(worker):
        await eventually(lambda: _is(worker.stats.errors >= 2))
        await jobs.enqueue_in(b"due", delay_ms=1)
        await wait_for_counts(jobs, completed=1)
        assert ran == [b"due"]
        assert worker.stats.promoted == 1
        await command(jobs, "DEL", jobs.keys.dead)
        await wait_for_counts(jobs, dead=1, active=0)
    assert worker.stats.reaped_dead == 1
    assert [each.job_id for each in (await jobs.browse("dead")).jobs] == [lapsed]


async def _is(condition: bool) -> bool:
    return condition
