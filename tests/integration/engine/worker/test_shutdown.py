"""Tests for graceful and immediate shutdown, signal handling and resource cleanup."""

import asyncio
import contextlib
import json
import logging
import signal
import threading
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.errors import ClosedError, UsageError
from echomq.protocol import Failed, StoredState
from echomq.protocol.queries.records import StoredJob
from echomq.worker import ShutdownReport, WorkerOptions
from tests.support.proxy import fault_proxy
from tests.support.servers import RealServer
from tests.support.workers import (
    WAIT_TIMEOUT_S,
    eventually,
    fast_options,
    join_threads,
    running_worker,
    until,
    wait_for_counts,
    worker_process,
)

# The lease and cancel timeout are long so that a slow machine cannot trigger them.
OPTIONS = {
    "lease": 300,
    "cancel_timeout": 120,
    "maintenance_interval": 0.05,
    "poll_interval": 0.1,
}


async def hang(ctx: Context) -> None:
    await asyncio.Event().wait()


@pytest.mark.slow
async def test_sigterm_releases_only_running_jobs_and_restart_completes_all(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    jobs = app.ajobs(queue)
    running = {(await jobs.enqueue(b"first-waits", max_attempts=1)).job_id for _ in range(2)}
    async with worker_process(server.url, queue, **OPTIONS, shutdown_timeout=0.2) as stopped:
        for job_id in running:
            await stopped.wait_for_line(f"start {job_id} 1")
        delayed = {(await jobs.enqueue_in(b"ok", delay_ms=3_600_000)).job_id for _ in range(20)}
        stopped.signal(signal.SIGTERM)
        report = await stopped.report()
        assert await stopped.exit_code() == 0
    assert set(report.pop("released")) == {str(job_id) for job_id in running}
    assert not any(report.values())
    await wait_for_counts(jobs, active=0, pending=2, schedule=20)
    for job_id in delayed:
        await jobs.reschedule(job_id, delay_ms=100)
    async with worker_process(server.url, queue, **OPTIONS) as restarted:
        await wait_for_counts(jobs, completed=22, pending=0, active=0, schedule=0, dead=0)
        for job_id in running | delayed:  # The released jobs allow one attempt, so the release must not have used it.
            await restarted.wait_for_line(f"end {job_id}")


@pytest.mark.slow
async def test_signal_storm_under_load_loses_no_jobs(server: RealServer, app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    total = 6_000
    await jobs.enqueue_many([b"quiet"] * 1_000 + [b"storm 200"] + [b"quiet"] * (total - 1_001))
    async with worker_process(server.url, queue, **OPTIONS, concurrency=100) as worker:
        await worker.wait_for_line("start")  # The "storm" job signals its own worker while a backlog remains.
        worker.signal(signal.SIGTERM, times=200)  # These arrive at arbitrary points of the shutdown.
        report = await worker.report()
        counts = json.loads((await worker.wait_for_line("counts "))[len("counts ") :])
        assert await worker.exit_code() == 0
    assert (report["abandoned"], report["lost"], report["failed"]) == ([], [], [])
    queue_counts = await jobs.counts()
    assert queue_counts["active"] == 0
    assert queue_counts["completed"] == counts["completed"]
    assert queue_counts["completed"] + queue_counts["pending"] == total
    assert queue_counts["pending"] > 0
    assert counts["claimed"] == counts["completed"] + counts["released"]


@pytest.mark.slow
async def test_keyboard_interrupt_fails_attempt_but_sigint_stops_worker(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    jobs = app.ajobs(queue)
    poison = (await jobs.enqueue(b"interrupt")).job_id
    healthy = (await jobs.enqueue(b"ok")).job_id
    async with worker_process(server.url, queue, **OPTIONS, max_attempts=1, shutdown_timeout=0.1) as worker:
        await worker.wait_for_line(f"end {healthy}")
        await wait_for_counts(jobs, dead=1, completed=1)
        running = (await jobs.enqueue(b"first-waits")).job_id
        await worker.wait_for_line(f"start {running}")
        worker.signal(signal.SIGINT)
        assert (await worker.report())["released"] == [str(running)]
        assert await worker.exit_code() == 0
    failure = await jobs.get_result(poison)
    assert isinstance(failure, Failed)
    assert failure.error.startswith("KeyboardInterrupt")


@pytest.mark.slow
async def test_ctrl_c_without_signal_handler_releases_job(server: RealServer, app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"first-waits")).job_id
    async with worker_process(server.url, queue, **OPTIONS, plain_run=1) as worker:
        await worker.wait_for_line(f"start {job_id}")
        worker.signal(signal.SIGINT)
        assert await worker.exit_code() == -signal.SIGINT
    stored = await jobs.get_job(job_id)
    assert isinstance(stored, StoredJob)
    assert stored.state is StoredState.PENDING
    assert stored.attempts == stored.uncounted > 0, "a long poll in flight may claim and release it once more"


@pytest.mark.slow
async def test_keyboard_interrupt_without_signal_handler_stops_worker_and_uses_attempt(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"interrupt")).job_id
    async with worker_process(server.url, queue, **OPTIONS, plain_run=1, max_attempts=1) as worker:
        assert await worker.exit_code() == -signal.SIGINT
    assert await jobs.get_state(job_id) is StoredState.DEAD


async def test_keyboard_interrupt_is_raised_by_run_after_all_queues_have_stopped(app: EchoMQ, queue: str) -> None:
    started = asyncio.Event()

    @app.task(queue=f"{queue}-other")
    async def block() -> None:
        started.set()
        await asyncio.Event().wait()

    @app.task(queue=queue)
    async def interrupt() -> None:
        await started.wait()
        raise KeyboardInterrupt

    blocked, interrupted = await block.aenqueue(), await interrupt.aenqueue()
    worker = Worker(app, options=fast_options(**OPTIONS))
    with pytest.raises(KeyboardInterrupt):
        await worker.arun()
    assert worker.current_report() == ShutdownReport(failed=(interrupted.job_id,), released=(blocked.job_id,))


async def test_shutdown_callbacks_run_before_lifespans_exit(app: EchoMQ, queue: str) -> None:
    events: list[object] = []

    @contextlib.asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        yield
        events.append("lifespan exit")

    worker = Worker(app, queue, lifespans=[lifespan])
    worker.add_shutdown_callback(events.append)
    async with worker:
        worker.stop()  # Leaving the block is the second request.
    assert events == [ShutdownPhase.GRACEFUL, ShutdownPhase.IMMEDIATE, ShutdownPhase.CLEANUP, "lifespan exit"]


async def test_graceful_stop_finishes_running_jobs_and_claims_no_more(app: EchoMQ, queue: str) -> None:
    started, proceed = asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> None:
        assert not ctx.stopping
        started.set()
        await proceed.wait()

    jobs = app.ajobs(queue)
    first = (await jobs.enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=fast_options(concurrency=1, **OPTIONS))
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        second = (await jobs.enqueue(b"")).job_id
        worker.stop()
        await asyncio.sleep(0)
        proceed.set()
        assert await task == ShutdownReport(completed=(first,))
    assert await jobs.get_state(second) is StoredState.PENDING


@pytest.mark.slow
async def test_job_that_finishes_during_an_outage_is_acknowledged_before_the_worker_exits(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.engine.worker.consumer.SERVICE_STOP_TIMEOUT_MS", 500)
    started, proceed = asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> None:
        started.set()
        await proceed.wait()

    with fault_proxy(server.unix_path) as proxy:
        async with EchoMQ(proxy.url) as app:
            job_id = (await app.ajobs(queue).enqueue(b"")).job_id
            options = fast_options(shutdown_timeout=None, lease=300, cancel_timeout=0.1)
            worker = Worker.raw(app, queue, handler, options=options)
            async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
                await started.wait()
                worker.stop()
                await asyncio.sleep(0.5)  # Let the last fetch end, or the shutdown would wait for that instead.
                proxy.unix_path = "/nonexistent"
                proxy.disconnect()
                proceed.set()
                await asyncio.wait({task}, timeout=2)  # Longer than the worker gives a service to stop.
                proxy.unix_path = server.unix_path
                assert await task == ShutdownReport(completed=(job_id,))


@pytest.mark.slow
@pytest.mark.parametrize("shutdown_timeout", [None, 3600])
async def test_shutdown_waits_for_a_cancelled_thread(
    app: EchoMQ, queue: str, shutdown_timeout: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")
    started, proceed = threading.Event(), threading.Event()

    @app.task(name="export", queue=queue)
    def export() -> None:
        started.set()
        proceed.wait(WAIT_TIMEOUT_S)

    job = await export.aenqueue()
    worker = Worker(app, queue, options=fast_options(shutdown_timeout=shutdown_timeout, cancel_timeout=0.05))
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        await until(started.is_set)
        await job.acancel()
        await until(lambda: "runs on until it stops itself" in caplog.text)
        worker.stop()
        await asyncio.wait({task}, timeout=1)  # A worker that does not wait for the thread has exited by now.
        proceed.set()
        assert (await task).still_running == ()
    assert (await job.astatus()).state == "completed"


async def test_job_failing_during_shutdown_is_reported_as_failed(app: EchoMQ, queue: str) -> None:
    started, proceed = asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> None:
        started.set()
        await proceed.wait()
        raise ValueError("boom")

    job_id = (await app.ajobs(queue).enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler)
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        worker.stop()
        await asyncio.sleep(0)
        proceed.set()
        assert await task == ShutdownReport(failed=(job_id,))


async def test_second_stop_releases_jobs_immediately(app: EchoMQ, queue: str) -> None:
    started = asyncio.Event()

    async def handler(ctx: Context) -> None:
        started.set()
        await asyncio.Event().wait()

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=WorkerOptions(shutdown_timeout=3600))
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        worker.stop()
        await asyncio.sleep(0.05)
        assert not task.done()
        worker.stop()
        assert await task == ShutdownReport(released=(job_id,))
    stored = await jobs.get_job(job_id)
    assert isinstance(stored, StoredJob)
    assert stored.state is StoredState.PENDING
    assert stored.attempts == stored.uncounted > 0, "a long poll in flight may claim and release it once more"


@pytest.mark.parametrize("shutdown_timeout", [3600, 0, None])
async def test_second_stop_does_not_wait_for_threads(app: EchoMQ, queue: str, shutdown_timeout: int | None) -> None:
    started, proceed = threading.Event(), threading.Event()

    def handler(ctx: Context) -> None:
        started.set()
        proceed.wait(WAIT_TIMEOUT_S)

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    options = WorkerOptions(shutdown_timeout=shutdown_timeout, cancel_timeout=3600)
    worker = Worker.raw(app, queue, handler, options=options)
    try:
        async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
            await asyncio.to_thread(started.wait, WAIT_TIMEOUT_S)
            worker.stop()
            await asyncio.sleep(0.05)
            assert not task.done()
            worker.stop()
            assert await task == ShutdownReport(still_running=(job_id,))
        assert await jobs.get_state(job_id) is StoredState.ACTIVE
    finally:
        proceed.set()
    await wait_for_counts(jobs, active=0)
    stored = await jobs.get_job(job_id)
    assert isinstance(stored, StoredJob)
    assert stored.state is StoredState.PENDING
    assert stored.attempts == stored.uncounted > 0, "a long poll in flight may claim and release it once more"
    await join_threads("echomq-job")


async def test_second_stop_lets_cancelled_coroutines_clean_up(app: EchoMQ, queue: str) -> None:
    started, proceed = asyncio.Event(), asyncio.Event()
    steps: list[str] = []

    async def handler(ctx: Context) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            await proceed.wait()
            steps.append("cleaned up")

    job_id = (await app.ajobs(queue).enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=WorkerOptions(cancel_timeout=3600))
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        worker.stop()
        worker.stop()
        await asyncio.sleep(0.3)
        assert not task.done()
        proceed.set()
        assert await task == ShutdownReport(released=(job_id,))
    assert steps == ["cleaned up"]


async def test_stop_from_another_thread(app: EchoMQ, queue: str) -> None:
    worker = Worker.raw(app, queue, hang)
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        thread = threading.Thread(target=worker.stop)
        thread.start()
        assert await task == ShutdownReport()
        thread.join()


async def test_stop_before_run_applies_to_next_run(app: EchoMQ, queue: str) -> None:
    job_id = (await app.ajobs(queue).enqueue(b"")).job_id
    worker = Worker.raw(app, queue, hang)
    worker.stop()
    worker.stop()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await worker.arun()
    assert await app.ajobs(queue).get_state(job_id) is StoredState.PENDING


async def test_thread_that_outlives_the_worker_keeps_its_lease_until_it_returns(app: EchoMQ, queue: str) -> None:
    started, proceed = threading.Event(), threading.Event()
    reasons: list[str | None] = []

    def handler(ctx: Context) -> bytes:
        started.set()
        proceed.wait(WAIT_TIMEOUT_S)
        reasons.append(ctx.cancelled)
        return b"late"

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=WorkerOptions(shutdown_timeout=0, cancel_timeout=0.05))
    try:
        async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
            await asyncio.to_thread(started.wait, WAIT_TIMEOUT_S)
            worker.stop()
            report = await task
        assert report == ShutdownReport(still_running=(job_id,))
        assert await jobs.get_state(job_id) is StoredState.ACTIVE
    finally:
        proceed.set()
    await join_threads("echomq-lease-keeper")
    await join_threads("echomq-job")
    assert reasons[0] is not None
    assert worker.stats.completed == 0
    assert await jobs.get_state(job_id) is StoredState.PENDING


async def test_coroutine_that_ignores_cancellation_is_released_when_it_returns(app: EchoMQ, queue: str) -> None:
    started, proceed = asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> bytes:
        started.set()
        while not proceed.is_set():
            try:
                await proceed.wait()
            except asyncio.CancelledError:
                continue
        return b"late"

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=WorkerOptions(shutdown_timeout=0, cancel_timeout=0.05))
    async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        worker.stop()
        assert await task == ShutdownReport(still_running=(job_id,))
    assert await jobs.get_state(job_id) is StoredState.ACTIVE
    proceed.set()
    await join_threads("echomq-lease-keeper")
    assert await jobs.get_state(job_id) is StoredState.PENDING


async def test_cancelling_run_releases_jobs(app: EchoMQ, queue: str) -> None:
    started = asyncio.Event()

    async def handler(ctx: Context) -> None:
        started.set()
        await asyncio.Event().wait()

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    task = asyncio.ensure_future(Worker.raw(app, queue, handler).arun())
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert await jobs.get_state(job_id) is StoredState.PENDING


async def test_closing_app_stops_worker_with_closed_error(server: RealServer, queue: str) -> None:
    app = EchoMQ(server.url)
    worker = Worker.raw(app, queue, hang, options=fast_options(**OPTIONS))
    await app.aopen()
    task = asyncio.ensure_future(worker.arun())
    await wait_for_counts(app.ajobs(queue), pending=0)
    await app.aclose()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        with pytest.raises(ClosedError):
            await task


async def test_worker_can_run_again_but_not_concurrently(app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)

    async def handler(ctx: Context) -> None: ...

    worker = Worker.raw(app, queue, handler, options=fast_options(**OPTIONS))
    for cycle in (1, 2):
        async with running_worker(worker):
            with pytest.raises(UsageError, match="already running"):
                await worker.arun()
            await jobs.enqueue(b"")
            await wait_for_counts(jobs, completed=cycle)
    assert worker.stats.completed == 2


@pytest.mark.slow
@pytest.mark.parametrize("cycles", [24, pytest.param(200, marks=pytest.mark.extended)])
async def test_restarts_leak_no_tasks_threads_or_sockets(app: EchoMQ, queue: str, cycles: int) -> None:
    async def handler(ctx: Context) -> None:
        await asyncio.sleep(0)

    jobs = app.ajobs(queue)
    worker = Worker.raw(
        app,
        queue,
        handler,
        options=WorkerOptions(poll_interval=0.01, maintenance_interval=0.005, lease=300),
    )
    await asyncio.gather(worker.arun(), _stop_soon(worker, 0))
    tasks, threads, files = asyncio.all_tasks(), set(threading.enumerate()), _open_files()
    for cycle in range(cycles):
        await jobs.enqueue_many([b""] * 5)
        await asyncio.gather(worker.arun(), _stop_soon(worker, cycle % 12))
    assert asyncio.all_tasks() == tasks

    # Only additions count, since garbage from earlier tests may be collected meanwhile. Sockets close asynchronously.
    async def nothing_leaked() -> bool:
        return not set(threading.enumerate()) - threads and not _open_files() - files

    await eventually(nothing_leaked)
    assert worker.stats.claimed == worker.stats.completed + worker.stats.released
    await wait_for_counts(jobs, active=0, completed=worker.stats.completed)


def _open_files() -> Counter[str]:
    """Return the targets of this process's file descriptors. Each socket has a unique name."""
    if not Path("/proc/self/fd").exists():
        pytest.skip("requires /proc")
    names: Counter[str] = Counter()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The descriptor was closed after the listing.
            names[str(link.readlink())] += 1
    return names


async def _stop_soon(worker: Worker, iterations: int) -> None:
    """Stop after some event loop iterations, so that repeated runs interrupt every stage of startup."""
    for _ in range(iterations):
        await asyncio.sleep(0)
    if iterations % 3 == 2:
        await asyncio.sleep(0.002)
    worker.stop()
    if iterations % 2:
        worker.stop()


async def test_shutdown_waits_for_a_log_handler_until_the_second_stop(app: EchoMQ, queue: str) -> None:
    gate, phases = threading.Event(), list[ShutdownPhase]()

    class SlowHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            gate.wait(WAIT_TIMEOUT_S)

    def fail(_: Context) -> None:
        raise ValueError("declined")

    worker = Worker.raw(app, queue, fail, options=WorkerOptions(shutdown_timeout=300))
    worker.add_shutdown_callback(phases.append)
    await app.ajobs(queue).enqueue(b"", max_attempts=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.getLogger("echomq.worker.dead"), "handlers", [SlowHandler()])
        async with worker:
            await until(lambda: worker.stats.dead)
            worker.stop()
            await until(lambda: not worker.health())
            assert ShutdownPhase.CLEANUP not in phases
            worker.stop()
            await until(lambda: ShutdownPhase.CLEANUP in phases)
            gate.set()
    await join_threads("echomq-log")
