"""Workers survive server restarts, server crashes, connection resets and script cache flushes."""

import asyncio
import contextlib
import logging
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from echomq import Backoff, Context, EchoMQ, Every, MisfirePolicy, Worker
from echomq.protocol.schedules.records import StoredSchedule
from tests.support.proxy import fault_proxy
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts

pytestmark = pytest.mark.slow

# Longer than any test waits, so only a wake-up or a due time can start a job.
NO_POLLING = {"poll_interval": 600, "maintenance_interval": 600}


@pytest.mark.parametrize("how", ["restart", "crash"])
async def test_server_restart_loses_no_jobs(how: str, caplog: pytest.LogCaptureFixture) -> None:
    total, held = 3_000, 5
    done: dict[str, int] = {}
    restarts_done = asyncio.Event()

    async def handler(ctx: Context) -> None:
        if ctx.payload == b"held":  # keeps some jobs running through every restart
            await restarts_done.wait()
        await asyncio.sleep(0.001)
        done[str(ctx.job_id)] = done.get(str(ctx.job_id), 0) + 1

    options = fast_options(lease=2, concurrency=20, max_attempts=1_000)
    with valkey_server("--appendfsync", "always", persistent=True) as server, caplog.at_level(logging.CRITICAL):
        async with EchoMQ(server.url) as app:
            jobs = app.ajobs("q")
            ids = {
                str(verdict.job_id) for verdict in await jobs.enqueue_many([b"held"] * held + [b""] * (total - held))
            }
            first, second = (
                Worker.raw(app, "q", handler, options=options),
                Worker.raw(app, "q", handler, options=options),
            )
            async with running_worker(first), running_worker(second):
                for quarter in (1, 2):
                    async with asyncio.timeout(WAIT_TIMEOUT_S):
                        while len(done) < quarter * total // 4:  # noqa: ASYNC110 - polls a counter
                            await asyncio.sleep(0.001)
                    if how == "crash":
                        server.kill()
                        await asyncio.to_thread(server.start)
                    else:
                        await asyncio.to_thread(server.restart)
                restarts_done.set()
                await wait_for_counts(jobs, completed=total, pending=0, active=0, schedule=0, dead=0)
    assert set(done) == ids


async def test_idle_worker_is_woken_after_repeated_connection_resets(server_arguments: tuple[str, ...]) -> None:
    async def handler(ctx: Context) -> None: ...

    async def is_parked() -> bool:
        return b"blocked_clients:1\r" in server.execute("INFO", "clients")

    with valkey_server(*server_arguments) as server, fault_proxy(server.unix_path) as proxy:
        async with EchoMQ(proxy.url) as remote, EchoMQ(server.url) as app:
            jobs = app.ajobs("q")
            async with running_worker(Worker.raw(remote, "q", handler, options=fast_options(**NO_POLLING))):
                for _ in range(5):
                    await eventually(is_parked)
                    assert proxy.cut()
                await jobs.enqueue(b"")
                await wait_for_counts(jobs, completed=1)


async def test_delayed_jobs_run_when_due_after_server_restart(server_arguments: tuple[str, ...]) -> None:
    late_ms: list[float] = []

    async def handler(ctx: Context) -> None:
        late_ms.append(time.time() * 1000 - float(ctx.payload or b"0"))

    options = fast_options(**NO_POLLING)
    with valkey_server(*server_arguments, "--appendfsync", "always", persistent=True) as server:
        async with EchoMQ(server.url) as app:
            jobs = app.ajobs("q")
            async with running_worker(Worker.raw(app, "q", handler, options=options)):
                for n in range(3):
                    due_ms = int(time.time() * 1000) + 2_000 + 100 * n
                    await jobs.enqueue_at(b"%d" % due_ms, at_ms=due_ms)
                await asyncio.to_thread(server.restart)
                await wait_for_counts(jobs, completed=3)
    assert len(late_ms) == 3
    assert min(late_ms) >= -1


@pytest.mark.parametrize("how", [pytest.param("restart", marks=pytest.mark.extended), "crash"])
async def test_server_restart_loses_no_schedule_ticks(how: str, caplog: pytest.LogCaptureFixture) -> None:
    period_ms = 20

    async def handler(ctx: Context) -> None: ...

    async def wait_until_fired(times: int) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while sum(worker.stats.fired for worker in workers) < times:  # noqa: ASYNC110 - polls a counter
                await asyncio.sleep(0.001)

    with valkey_server("--appendfsync", "always", persistent=True) as server, caplog.at_level(logging.CRITICAL):
        async with EchoMQ(server.url) as app:
            schedules = app.aschedules("q")
            workers = [Worker.raw(app, "q", handler, options=fast_options(lease=2)) for _ in range(2)]
            registered = await schedules.register(
                "s", Every.from_ms(period_ms, 0), b"", misfire=MisfirePolicy.all(max_catch_up=1000)
            )
            async with running_worker(workers[0]), running_worker(workers[1]):
                for times in (20, 40):
                    await wait_until_fired(times)
                    if how == "crash":
                        server.kill()
                        await asyncio.to_thread(server.start)
                    else:
                        await asyncio.to_thread(server.restart)
                await wait_until_fired(60)
                await schedules.pause("s")
                schedule = await schedules.get("s")
                assert isinstance(schedule, StoredSchedule)
                await wait_for_counts(app.ajobs("q"), completed=schedule.fires, pending=0, active=0, dead=0)
    assert schedule.last_tick_ms is not None
    assert registered.next_at_ms is not None
    assert schedule.fires == (schedule.last_tick_ms - registered.next_at_ms) // period_ms + 1
    assert schedule.skipped == 0


async def test_repeated_script_flushes_do_not_affect_jobs(server: RealServer, app: EchoMQ, queue: str) -> None:
    failed_once: set[str] = set()

    async def handler(ctx: Context) -> bytes:
        if ctx.payload == b"fails" and str(ctx.job_id) not in failed_once:
            failed_once.add(str(ctx.job_id))
            raise ValueError("first time")
        await ctx.aprogress(0.5)
        return b"x"

    jobs = app.ajobs(queue)
    await jobs.enqueue_many([b"fails" if n % 10 == 0 else b"" for n in range(3_000)])
    for _ in range(20):
        await jobs.enqueue_in(b"", delay_ms=200)
    options = fast_options(concurrency=50, backoff=Backoff.fixed(0.01))
    worker = Worker.raw(app, queue, handler, options=options)
    with _flushing_scripts(server):
        async with running_worker(worker):
            await wait_for_counts(jobs, completed=3_020, pending=0, active=0, schedule=0, dead=0)
    assert (worker.stats.retried, worker.stats.completed) == (300, 3_020)
    assert (worker.stats.stale, worker.stats.lost, worker.stats.recovered) == (0, 0, 0)


@contextlib.contextmanager
def _flushing_scripts(server: RealServer) -> Iterator[None]:
    done = threading.Event()

    def flush() -> None:
        with socket.socket(socket.AF_UNIX) as peer:
            peer.connect(server.unix_path)
            while not done.wait(0.005):
                peer.sendall(b"SCRIPT FLUSH SYNC\r\n")
                peer.recv(64)

    thread = threading.Thread(target=flush)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
