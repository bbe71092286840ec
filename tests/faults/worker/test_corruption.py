"""Corrupt keys affect only the jobs that depend on them."""

import asyncio
import logging

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.protocol import NewJob
from echomq.protocol.ids import JobId
from tests.support.server_probe import ServerProbe
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts

NON_UTF8_ID = JobId.from_server(b"JOB\xff\xfe")


async def test_expired_lease_with_non_utf8_id_does_not_block_recovery(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs = app.ajobs(queue)
    ran: list[JobId] = []

    async def handler(ctx: Context) -> None:
        ran.append(ctx.job_id)

    enqueued = {verdict.job_id for verdict in await jobs.enqueue_many([b""] * 20)}
    expired = {claimed.job_id for claimed in (await jobs.consumer.take(lease_ms=1, size=10)).jobs}  # type: ignore[union-attr]
    await probe.client.command("HSET", jobs.keys.job(NON_UTF8_ID), "state", "active", "attempts", "1", "payload", "x")
    await probe.client.command("ZADD", jobs.keys.active, 1, NON_UTF8_ID)
    worker = Worker.raw(app, queue, handler, options=fast_options())
    async with running_worker(worker):
        await wait_for_counts(jobs, completed=21, pending=0, active=0, schedule=0, dead=0)
    assert len(expired) == 10
    assert set(ran) == enqueued | {NON_UTF8_ID}
    assert len(ran) == 21


@pytest.mark.slow
async def test_corrupt_lanes_are_logged_and_resume_after_repair(
    app: EchoMQ, queue: str, probe: ServerProbe, caplog: pytest.LogCaptureFixture
) -> None:
    jobs, total = app.ajobs(queue), 300  # more lanes than one fetch examines

    async def handler(ctx: Context) -> None: ...

    await jobs.enqueue_many([NewJob(await jobs.mint(), b"", lane=f"lane-{number}") for number in range(total)])
    await probe.client.command("SET", jobs.keys.group_active, "corrupt")
    worker = Worker.raw(app, queue, handler, options=fast_options(concurrency=1))
    async with running_worker(worker):

        async def has_failed() -> bool:
            return worker.stats.errors >= 3

        await eventually(has_failed)
        await probe.client.command("DEL", jobs.keys.group_active)
        await wait_for_counts(jobs, completed=total, active=0)
    assert jobs.keys.group_active.decode() in caplog.text


@pytest.mark.parametrize("outcome", ["returns", "raises"])
async def test_job_corrupted_while_running_is_logged_and_does_not_affect_others(
    app: EchoMQ, queue: str, probe: ServerProbe, outcome: str, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = app.ajobs(queue)
    runs: list[JobId] = []
    all_running, proceed = asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> None:
        runs.append(ctx.job_id)
        if len(runs) == 51:
            all_running.set()
        await proceed.wait()
        if ctx.payload == b"corrupt" and outcome == "raises":
            raise ValueError("boom")

    corrupt_id = (await jobs.enqueue(b"corrupt")).job_id
    await jobs.enqueue_many([b""] * 50)
    worker = Worker.raw(app, queue, handler, options=fast_options(concurrency=51, lease=300))
    with caplog.at_level(logging.ERROR, "echomq.worker"):
        async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
            await all_running.wait()
            await probe.client.command("SET", jobs.keys.job(corrupt_id), "wrong type")
            proceed.set()
            await wait_for_counts(jobs, completed=50)
            await eventually(lambda: _as_awaitable(worker.stats.corrupt == 1))
    assert len(runs) == 51
    assert (worker.stats.completed, worker.stats.corrupt, worker.stats.lost) == (50, 1, 0)
    (record,) = caplog.records
    assert (vars(record)["event"], vars(record)["job_id"]) == ("corrupt", str(corrupt_id))
    assert "echomq job remove" in record.getMessage()
    await jobs.remove(corrupt_id)
    await wait_for_counts(jobs, active=0)


async def test_corrupt_key_blocks_only_one_maintenance_service_until_repaired(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs = app.ajobs(queue)
    ran: list[bytes | None] = []

    async def handler(ctx: Context) -> None:
        ran.append(ctx.payload)

    expired = (await jobs.enqueue(b"expired", max_attempts=1)).job_id
    await jobs.consumer.claim(lease_ms=1)  # the last attempt expires, so reaping has to write to the dead set
    await probe.client.command("SET", jobs.keys.dead, "wrong type")
    worker = Worker.raw(app, queue, handler, options=fast_options())
    async with running_worker(worker):
        await eventually(lambda: _as_awaitable(worker.stats.errors >= 2))
        await jobs.enqueue_in(b"due", delay_ms=1)
        await wait_for_counts(jobs, completed=1)
        assert ran == [b"due"]
        assert worker.stats.promoted == 1
        await probe.client.command("DEL", jobs.keys.dead)
        await wait_for_counts(jobs, dead=1, active=0)
    assert worker.stats.reaped_dead == 1
    assert [entry.job_id for entry in (await jobs.browse("dead")).jobs] == [expired]


async def _as_awaitable(condition: bool) -> bool:
    return condition
