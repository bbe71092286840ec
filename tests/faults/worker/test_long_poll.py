"""Long polling with and without the native module: shutdown, crashes, fallback to Lua and due jobs.

Where `poll_interval` is an hour, a job that the server fails to deliver times the test out.
"""

import asyncio
import logging
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.connector.dispatch import MODULE_VERSION
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.protocol.queries.records import StoredJob
from echomq.worker import WorkerOptions
from tests.support.connection import RawConnection
from tests.support.server_probe import ServerProbe, open_probe
from tests.support.servers import RealServer, built_module, valkey_server
from tests.support.unloading import assert_server_survives, unload
from tests.support.workers import WAIT_TIMEOUT_S, eventually, running_worker, wait_for_counts, worker_process

pytestmark = pytest.mark.usefixtures("with_module")
module_only = pytest.mark.parametrize("with_module", ["module"], indirect=True, scope="session")


class RecordingHandler:
    """A handler that records its calls."""

    def __init__(self) -> None:
        self.runs: list[Context] = []
        self._called = asyncio.Event()

    async def __call__(self, ctx: Context) -> None:
        self.runs.append(ctx)
        self._called.set()

    async def wait_for_call(self) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await self._called.wait()
        self._called.clear()


async def load_jobs(jobs: AsyncJobs, name: str) -> list[StoredJob]:
    """Return all jobs in the named set."""
    rows = [await jobs.get_job(found.job_id) for found in (await jobs.browse(name, limit=1000)).jobs]
    return [row for row in rows if isinstance(row, StoredJob)]


# Shutdown


@pytest.mark.slow
async def test_stopping_while_jobs_arrive_loses_no_job_or_attempt(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    """Each round stops the worker at a different point in a stream of jobs from another thread."""
    jobs, rounds, burst = app.ajobs(queue), 40, 20
    ran = 0

    async def handler(ctx: Context) -> None:
        nonlocal ran
        ran += 1

    def produce(pause_s: float) -> None:
        with EchoMQ(server.url) as producer:
            for _ in range(burst):
                producer.jobs(queue).enqueue(b"")
                time.sleep(pause_s)  # give the worker time to start another long poll

    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as pool:
        for number in range(rounds):
            worker = Worker.raw(app, queue, handler, options=WorkerOptions(poll_interval=3600))
            async with running_worker(worker):
                await probe.wait_for_blocked(1)
                producing = loop.run_in_executor(pool, produce, 0.0005)
                await asyncio.sleep(0.0005 * (number % 20))
            counts = await jobs.counts(("active",))
            assert counts["active"] == 0, "a job is still leased to the stopped worker"
            await producing
    pending = await load_jobs(jobs, "pending")
    assert ran + len(pending) == rounds * burst
    assert [row for row in pending if row.attempts != row.uncounted] == []


# Killed and suspended workers


@pytest.mark.slow
async def test_killed_worker_receives_no_jobs(server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    jobs = app.ajobs(queue)
    async with worker_process(server.url, queue, poll_interval=3600) as victim:
        await probe.wait_for_blocked(1)
        victim.kill()
        await victim.exit_code()
        await probe.wait_for_blocked(0)
        await jobs.enqueue(b"")
    (row,) = await load_jobs(jobs, "pending")
    assert row.attempts == 0


@pytest.mark.slow
async def test_job_claimed_by_a_vanished_host_keeps_its_only_attempt(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs = app.ajobs(queue)
    async with worker_process(server.url, queue, poll_interval=3600, lease=0.3) as vanished:
        await probe.wait_for_blocked(1)
        vanished.signal(signal.SIGSTOP)  # Its connection stays open, so the long poll still claims.
        await jobs.enqueue(b"", max_attempts=1)
        await wait_for_counts(jobs, active=1)

        async def has_reaped() -> bool:
            return bool((await jobs.reap(max_crashes=1)).recovered)

        await eventually(has_reaped)
        vanished.kill()
    (row,) = await load_jobs(jobs, "pending")
    assert (row.attempts, row.uncounted) == (1, 1)


@pytest.mark.slow
async def test_worker_suspended_past_lease_does_not_run_delivered_job(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs, recorder = app.ajobs(queue), RecordingHandler()
    async with worker_process(server.url, queue, poll_interval=3600, lease=0.3) as suspended:
        await probe.wait_for_blocked(1)
        suspended.signal(signal.SIGSTOP)
        await jobs.enqueue(b"")
        await wait_for_counts(jobs, active=1)  # delivered to the suspended worker
        async with running_worker(Worker.raw(app, queue, recorder, options=WorkerOptions(poll_interval=0.1))):
            await recorder.wait_for_call()
            await wait_for_counts(jobs, completed=1)
        assert [ctx.attempt for ctx in recorder.runs] == [2]
        suspended.signal(signal.SIGCONT)
        await probe.wait_for_blocked(1)
        assert suspended.count("start") == 0
        await jobs.enqueue(b"")
        await suspended.wait_for_line("end")
        suspended.signal(signal.SIGTERM)
        await suspended.report()
    await wait_for_counts(jobs, completed=2)


# Fallback to Lua


@pytest.mark.slow
@module_only
async def test_worker_adapts_when_module_is_unloaded_and_reloaded(queue: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "echomq.connector")
    module, recorder = built_module(), RecordingHandler()
    assert module is not None
    with valkey_server("--loadmodule", module, "--enable-module-command", "yes") as server:
        async with EchoMQ(server.url) as app, open_probe(server) as probe:
            jobs = app.ajobs(queue)
            async with running_worker(Worker.raw(app, queue, recorder, options=WorkerOptions(poll_interval=0.2))):
                await jobs.enqueue(b"")
                await recorder.wait_for_call()
                await wait_until_blocked_in(probe, "blpop")
                await jobs.enqueue(b"")
                await recorder.wait_for_call()
                with RawConnection(server.unix_path) as connection:
                    assert unload(connection) == b"OK"
                    assert_server_survives(connection)
                for _ in range(3):
                    await jobs.enqueue(b"")
                    await recorder.wait_for_call()
                await wait_until_blocked_in(probe, "blpop")
                await probe.client.command("MODULE", "LOAD", module)
                await probe.client.command("CLIENT", "KILL", "TYPE", "normal")  # all connections except the probe's
                await wait_until_blocked_in(probe, "blpop")
                await jobs.enqueue(b"")
                await recorder.wait_for_call()
                assert "cmdstat_EMQ.TAKE" in repr(await probe.client.command("INFO", "commandstats"))
            await wait_for_counts(jobs, completed=6)
    modes = [message.partition(" using ")[2] for message in caplog.messages if message.startswith("Connected to")]
    assert list(dict.fromkeys(modes)) == ["Lua scripts", f"the native module (version {MODULE_VERSION})"]


async def wait_until_blocked_in(probe: ServerProbe, command: str) -> None:
    """Wait until exactly one client is blocked, in the given command."""

    async def is_blocked() -> bool:
        return [client["cmd"] for client in await probe.list_clients() if "b" in client["flags"]] == [command]

    await eventually(is_blocked)


@module_only
async def test_uses_script_without_permission_for_native_take(
    server: RealServer, queue: str, probe: ServerProbe
) -> None:
    await probe.client.command("ACL", "SETUSER", "scripts", "on", ">secret", "~*", "&*", "+@all", "-emq.take")
    recorder = RecordingHandler()
    async with EchoMQ(server.url.replace("unix://", "unix://scripts:secret@")) as app:
        worker = Worker.raw(app, queue, recorder, options=WorkerOptions(poll_interval=3600))
        async with running_worker(worker):
            for _ in range(3):
                await wait_until_blocked_in(probe, "blpop")
                await app.ajobs(queue).enqueue(b"")
                await recorder.wait_for_call()
        assert worker.stats.errors == 0


# Due jobs


async def test_delayed_job_starts_without_waiting_for_a_poll(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    """Only the due time can end the wait. The unit tests of the fetcher cover the timer that makes it precise."""
    recorder = RecordingHandler()
    options = WorkerOptions(poll_interval=3600, maintenance_interval=3600)
    async with running_worker(Worker.raw(app, queue, recorder, options=options)):
        await probe.wait_for_blocked(1)
        await app.ajobs(queue).enqueue_in(b"", delay_ms=100)
        await recorder.wait_for_call()


@module_only
async def test_maintenance_runs_on_paused_queue(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    jobs, recorder = app.ajobs(queue), RecordingHandler()
    await jobs.pause()
    options = WorkerOptions(poll_interval=0.1, maintenance_interval=0.05)
    async with running_worker(Worker.raw(app, queue, recorder, options=options)):
        await probe.wait_for_blocked(1)
        await jobs.enqueue_in(b"", delay_ms=100)
        await wait_for_counts(jobs, schedule=0, pending=1)
        await jobs.resume()
        await recorder.wait_for_call()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("poll_interval", "maintenance_interval"), [(0.1, 3600), (3600, 0.05)], ids=["poll", "promote"]
)
@module_only
async def test_job_due_after_resume_is_run(
    app: EchoMQ, queue: str, probe: ServerProbe, poll_interval: float, maintenance_interval: float
) -> None:
    """Resuming wakes no worker while the job is not due, so polling or periodic promotion has to find it."""
    jobs, recorder = app.ajobs(queue), RecordingHandler()
    await jobs.pause()
    options = WorkerOptions(poll_interval=poll_interval, maintenance_interval=maintenance_interval)
    async with running_worker(Worker.raw(app, queue, recorder, options=options)):
        await probe.wait_for_blocked(1)
        await jobs.enqueue_in(b"", delay_ms=500)
        await jobs.resume()
        assert (await jobs.counts(("schedule",)))["schedule"] == 1
        await recorder.wait_for_call()


async def test_maintenance_resumes_if_queue_is_paused_during_long_poll(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs, recorder = app.ajobs(queue), RecordingHandler()
    options = WorkerOptions(poll_interval=0.1, maintenance_interval=0.05)
    async with running_worker(Worker.raw(app, queue, recorder, options=options)):
        await probe.wait_for_blocked(1)
        await jobs.pause()
        await jobs.enqueue_in(b"", delay_ms=100)
        await wait_for_counts(jobs, schedule=0, pending=1)
        assert recorder.runs == []
        await jobs.resume()
        await recorder.wait_for_call()
