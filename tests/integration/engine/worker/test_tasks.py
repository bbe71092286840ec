"""Tests for running, failing and cancelling tasks against a real server."""

import asyncio
import gc
import logging
import os
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobFailedError, Snooze
from echomq.app import state_of
from echomq.engine.worker import cancellation
from echomq.engine.worker.attempt.outcome import MAX_UNKNOWN_TASK_ATTEMPTS
from echomq.errors import ServerError
from echomq.protocol import Claimed, Failed, Finished, StoredState
from echomq.protocol.queries.records import StoredJob
from echomq.tasks import Fail, Task
from echomq.worker import Worker
from tests.faults.worker import task_samples as samples
from tests.integration.engine.worker.helpers import enqueue, poll_until, wait_for_result
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


@pytest.fixture
def worker(app: EchoMQ, queue: str) -> Worker:
    samples.register_tasks(app)
    return Worker(app, queue, options=fast_options(lease=300, process_pool_size=1, cancel_timeout=120))


@pytest.mark.slow
async def test_cpu_task_runs_in_subprocess_and_reports_through_worker(app: EchoMQ, queue: str, worker: Worker) -> None:
    async with running_worker(worker):
        job_id = await enqueue(app, queue, samples.cpu_task, "report")
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Finished)
    assert outcome.result is not None
    assert outcome.result.startswith(b'"done by ')
    assert outcome.result != b'"done by %d"' % os.getpid()


@pytest.mark.slow
async def test_subprocess_crash_fails_only_its_own_job(app: EchoMQ, queue: str, worker: Worker) -> None:
    async with running_worker(worker):
        bad = await enqueue(app, queue, samples.cpu_task, "exit")
        good = await enqueue(app, queue, samples.cpu_task, "quick")
        outcome = await wait_for_result(app, queue, bad)
        assert isinstance(await wait_for_result(app, queue, good), Finished)
    assert isinstance(outcome, Failed)
    assert outcome.attempts == 3
    assert "exited with code 137" in outcome.error
    assert worker.stats.retried == 2


@pytest.mark.slow
async def test_subprocess_crashes_are_counted_separately_from_failures(app: EchoMQ, queue: str, worker: Worker) -> None:
    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(samples.cpu_task.message("exit").payload(), max_attempts=25)).job_id
    for crashed in (False, True, False, False, True):
        claimed = await jobs.consumer.claim(lease_ms=60_000)
        assert isinstance(claimed, Claimed)
        await jobs.consumer.retry(job_id, claimed.token, delay_ms=0, max_attempts=25, error="boom", crashed=crashed)
        await jobs.promote_now(job_id)
    async with running_worker(worker):
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Failed)
    assert outcome.attempts == 6


async def test_unknown_task_count_is_shared_between_workers(app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b'{"task": "missing"}')).job_id
    claimed = await jobs.consumer.claim(lease_ms=60_000)
    assert isinstance(claimed, Claimed)
    await jobs.consumer.delay(
        job_id, claimed.token, delay_ms=0, uncounted=True, unknown_deferrals=MAX_UNKNOWN_TASK_ATTEMPTS - 4
    )
    await jobs.promote_now(job_id)
    for _ in range(3):
        await Worker(app, queue, options=fast_options(), max_jobs=1).arun()
        await jobs.promote_now(job_id)
    async with running_worker(Worker(app, queue, options=fast_options())):
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Failed)
    assert f"deferred {MAX_UNKNOWN_TASK_ATTEMPTS - 1} times" in outcome.error


@pytest.mark.slow
async def test_checkpoint_is_available_to_next_attempt(app: EchoMQ, queue: str, worker: Worker) -> None:
    async with running_worker(worker):
        outcome = await wait_for_result(app, queue, await enqueue(app, queue, samples.cpu_task, "checkpoint"))
    assert isinstance(outcome, Finished)
    assert outcome.result == b'"[1, 2]"'


async def test_sync_task_resumes_from_checkpoint(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    def resume(ctx: Context) -> list[object]:
        previous = ctx.checkpoint_value
        ctx.checkpoint(ctx.attempt)
        if previous is None:
            raise Snooze(0)
        return [previous, ctx.checkpoint_value]

    async with Worker(app, queue, options=fast_options()):
        assert await (await resume.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == [1, 2]


async def test_error_of_msgpack_task_is_stored_as_text(app: EchoMQ, queue: str) -> None:
    class OddError(Exception):
        """An exception whose arguments cannot be serialized."""

        def __init__(self) -> None:
            super().__init__("odd", object(), b"\xff")

    @app.task(queue=queue, encoding="msgpack", max_attempts=1)
    async def odd(data: bytes) -> bytes:
        raise OddError

    async with running_worker(Worker(app, queue, options=fast_options())):
        handle = await odd.aenqueue(b"\xff")
        with pytest.raises(JobFailedError) as failed:
            await handle.aresult(timeout=WAIT_TIMEOUT_S)
    row = await app.ajobs(queue).get_job(handle.job_id)
    assert isinstance(row, StoredJob)
    assert row.last_error == failed.value.error
    assert "OddError: ('odd', <object object at" in failed.value.error.splitlines()[0]


@pytest.mark.slow
@pytest.mark.parametrize("task", [samples.async_task, samples.cpu_task], ids=["coroutine", "process"])
async def test_cancelling_running_job_interrupts_and_buries_it(
    app: EchoMQ, queue: str, worker: Worker, task: Task[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")
    async with running_worker(worker):
        job_id = await enqueue(app, queue, task, "wait")
        await poll_until(lambda: worker.running == 1)
        await app.ajobs(queue).cancel(job_id, reason="not wanted")
        outcome = await wait_for_result(app, queue, job_id)
    (record,) = [vars(record) for record in caplog.records if hasattr(record, "event")]
    assert (record["event"], record["job_id"], record["queue"]) == ("cancelled", str(job_id), queue)
    assert isinstance(outcome, Failed)
    assert outcome.error == "cancelled: not wanted"
    assert worker.stats.retried == 0


async def test_sync_task_sees_cancellation_in_context(app: EchoMQ, queue: str, worker: Worker, tmp_path: Path) -> None:
    async with running_worker(worker):
        job_id = await enqueue(app, queue, samples.poll_cancelled, str(tmp_path / "started"))
        await poll_until((tmp_path / "started").exists)
        await app.ajobs(queue).cancel(job_id, reason="enough")
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Failed)
    assert outcome.error == "cancelled: enough"


async def test_cancellation_falls_back_to_polling_without_pubsub(
    app: EchoMQ, queue: str, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def deny(_key: bytes) -> Any:
        raise ServerError("NOPERM No permissions to access a channel", operation="subscribe")

    monkeypatch.setattr(state_of(app).session, "create_pubsub", deny)
    monkeypatch.setattr(cancellation, "_POLL_INTERVAL_MS", 10)
    async with running_worker(worker):
        job_id = await enqueue(app, queue, samples.async_task, "wait")
        await poll_until(lambda: worker.running == 1)
        await app.ajobs(queue).cancel(job_id)
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Failed)
    assert outcome.error == "cancelled"


async def test_generator_task_completes_without_result(app: EchoMQ, queue: str, worker: Worker) -> None:
    async with running_worker(worker):
        job_id = await enqueue(app, queue, samples.count, 3)
        finished = await wait_for_result(app, queue, job_id)
    assert isinstance(finished, Finished)
    assert (finished.result, finished.progress, worker.stats.completed) == (b"", b'{"value":2}', 1)


async def test_job_cancelled_during_earlier_attempt_is_buried_without_running(
    app: EchoMQ, queue: str, worker: Worker, capfd: pytest.CaptureFixture[str]
) -> None:
    jobs = app.ajobs(queue)
    job_id = await enqueue(app, queue, samples.async_task, "run")
    claimed = await jobs.consumer.claim(lease_ms=60_000)
    assert isinstance(claimed, Claimed)
    await jobs.cancel(job_id, reason="too late")
    await jobs.consumer.release(job_id, claimed.token)
    async with running_worker(worker):
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Failed)
    assert outcome.error == "cancelled: too late"
    assert f"start {job_id}" not in capfd.readouterr().out


async def test_retry_strategy_does_not_count_released_attempts(app: EchoMQ, queue: str) -> None:
    attempts: list[int] = []

    def strategy(_: BaseException, attempt: int) -> Fail:
        attempts.append(attempt)
        return Fail("enough")

    @app.task(retry_strategy=strategy)
    async def fail() -> None:
        raise ValueError("boom")

    jobs = app.ajobs(queue)
    job_id = await enqueue(app, queue, fail)
    for _ in range(3):
        claimed = await jobs.consumer.claim(lease_ms=60_000)
        assert isinstance(claimed, Claimed)
        await jobs.consumer.release(job_id, claimed.token)
    async with running_worker(Worker(app, queue, options=fast_options())):
        assert isinstance(await wait_for_result(app, queue, job_id), Failed)
    assert attempts == [1]


@pytest.mark.slow
@pytest.mark.parametrize("task", [samples.async_task, samples.cpu_task], ids=["coroutine", "process"])
async def test_shutdown_releases_running_job_without_using_attempt(
    app: EchoMQ, queue: str, task: Task[..., Any]
) -> None:
    samples.register_tasks(app)
    worker = Worker(app, queue, options=fast_options(shutdown_timeout=0))
    job_id = await enqueue(app, queue, task, "wait")
    async with running_worker(worker) as running:
        await poll_until(lambda: worker.running == 1)
        worker.stop()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            report = await running
    assert report.released == (job_id,)
    stored = await app.ajobs(queue).get_job(job_id)
    assert isinstance(stored, StoredJob)
    assert stored.state is StoredState.PENDING
    assert stored.attempts == stored.uncounted > 0, "a long poll in flight may claim and release it once more"


@pytest.mark.slow
async def test_task_is_cancelled_when_server_rejects_its_update(app: EchoMQ, queue: str) -> None:
    cancelled = asyncio.Event()

    @app.task(queue=queue)
    async def report(ctx: Context) -> None:
        await app.ajobs(queue).remove(ctx.job_id)
        try:
            await ctx.aprogress(0.5)
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    worker = Worker(app, queue, options=fast_options(lease=3600, shutdown_timeout=0))
    async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
        await report.aenqueue()
        await cancelled.wait()
    assert worker.stats.lost == 1


@pytest.mark.slow
@pytest.mark.parametrize("task", [samples.describe_in_thread, samples.describe_in_process], ids=["thread", "process"])
async def test_claim_released_before_its_start_is_not_an_attempt(
    app: EchoMQ, queue: str, worker: Worker, task: Task[[], str]
) -> None:
    jobs, job_id = app.ajobs(queue), await enqueue(app, queue, task)
    claimed = await jobs.consumer.claim(lease_ms=60_000)
    assert isinstance(claimed, Claimed)
    await jobs.consumer.release(job_id, claimed.token, unstarted=True)
    details = await app.ainspector().job(job_id)
    assert details is not None
    assert details.record.attempt_count == 0

    async with running_worker(worker):
        await wait_for_result(app, queue, job_id)
    record = await app.ahistory().get(job_id, queues=[queue])
    assert record is not None
    assert record.result == b'"attempt 2, token 3, retries 1"'
    assert [attempt.number for attempt in record.attempts] == [1, 2]


@dataclass
class Order:
    number: int


async def test_arguments_that_refer_back_to_their_job_are_collected(app: EchoMQ, queue: str) -> None:
    orders: list[weakref.ref[Order]] = []

    @app.task(queue=queue)
    async def ship(ctx: Context, order: Order) -> None:
        orders.append(weakref.ref(order))
        vars(order)["context"] = ctx

    async with running_worker(Worker(app, queue, options=fast_options())):
        await (await ship.aenqueue(Order(1))).aresult(WAIT_TIMEOUT_S)
    gc.collect()
    assert [order() for order in orders] == [None]
