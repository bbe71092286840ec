"""Workers whose asks the server keeps: nothing is lost or spent when they stop, die or stand still, and all may end.

Where a beat is an hour, only what the server gives can start a job: what is lost shows as a test that runs out of time.
"""

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.client._async.jobs import AsyncJobs
from echomq.connector.aio.connector import AsyncConnector
from echomq.protocol.records import StoredJob
from echomq.worker import WorkerOptions
from tests.support.connection import RawConnection
from tests.support.server_probe import ServerProbe, open_probe, record_commands
from tests.support.servers import RealServer, built_module, valkey_server
from tests.support.unloading import assert_server_survives, unload
from tests.support.workers import PATIENCE_S, eventually, running_worker, wait_for_counts, worker_process

HOUR_MS: Final = 3_600_000


pytestmark = [
    pytest.mark.usefixtures("with_module"),
    pytest.mark.parametrize("with_module", ["module"], indirect=True, scope="session"),
]


class Started:
    """A handler that says when it begins."""

    def __init__(self) -> None:
        self.runs: list[Context] = []
        self._began = asyncio.Event()

    async def __call__(self, run: Context) -> None:
        self.runs.append(run)
        self._began.set()

    async def one(self) -> None:
        async with asyncio.timeout(PATIENCE_S):
            await self._began.wait()
        self._began.clear()


async def stored(jobs: AsyncJobs, name: str) -> list[StoredJob]:
    """Return the jobs of a set."""
    rows = [await jobs.get_job(found.job_id) for found in (await jobs.browse(name, limit=1000)).jobs]
    return [row for row in rows if isinstance(row, StoredJob)]


# --- the stop -------------------------------------------------------------------------------------------------------


async def test_a_worker_that_stops_while_jobs_arrive_loses_none_and_spends_no_attempt(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    """Each round stops it at another moment of a stream that another thread sends."""
    jobs, rounds, burst = app.jobs(queue), 40, 20
    ran = 0

    async def handler(run: Context) -> None:
        nonlocal ran
        ran += 1

    def produce(pause_s: float) -> None:
        with EchoMQ(server.url) as producer:
            for _ in range(burst):
                producer.jobs_sync(queue).enqueue(b"")
                time.sleep(pause_s)  # a stream that keeps a worker busy would never find it waiting

    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as pool:
        for number in range(rounds):
            worker = Worker.raw(app, queue, handler, options=WorkerOptions(poll_interval=3600))
            async with running_worker(worker):
                await probe.wait_for_blocked(1)
                producing = loop.run_in_executor(pool, produce, 0.0005)
                await asyncio.sleep(0.0005 * (number % 20))  # any moment
            counts = await jobs.counts(("active",))
            assert counts["active"] == 0, "a job is leased to a worker that has gone"
            await producing
    left = await stored(jobs, "pending")
    assert ran + len(left) == rounds * burst
    assert [row for row in left if row.attempts != row.uncounted] == []


async def test_a_worker_that_may_not_unblock_itself_stops_all_the_same(
    server: RealServer, queue: str, probe: ServerProbe
) -> None:
    await probe.client.command("ACL", "SETUSER", "plain", "on", ">secret", "~*", "&*", "+@all", "-client|unblock")
    async with EchoMQ(server.url.replace("unix://", "unix://plain:secret@")) as app:
        worker = Worker.raw(app, queue, Started(), options=WorkerOptions(poll_interval=3600))
        async with running_worker(worker):
            await probe.wait_for_blocked(1)
        await probe.wait_for_blocked(0)
        await app.jobs(queue).enqueue(b"")
        assert (await app.jobs(queue).counts(("pending",)))["pending"] == 1
        assert await probe.client.command("EXISTS", app.jobs(queue).keys.watch) == 0


# --- workers that die or stand still --------------------------------------------------------------------------------


async def test_a_killed_worker_whose_ask_was_kept_is_given_nothing(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs = app.jobs(queue)
    async with worker_process(server.url, queue, poll_interval=3600) as killed:
        await probe.wait_for_blocked(1)
        killed.kill()
        await killed.exit_code()
        await probe.wait_for_blocked(0)
        await jobs.enqueue(b"")
    (row,) = await stored(jobs, "pending")
    assert row.attempts == 0


async def test_a_worker_that_stands_still_for_longer_than_its_lease_runs_nothing_of_what_it_was_given(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs, started = app.jobs(queue), Started()
    async with worker_process(server.url, queue, poll_interval=3600, lease=0.3) as still:
        await probe.wait_for_blocked(1)
        still.signal(signal.SIGSTOP)
        await jobs.enqueue(b"")
        await wait_for_counts(jobs, active=1)  # it was given the job
        async with running_worker(Worker.raw(app, queue, started, options=WorkerOptions(poll_interval=0.1))):
            await started.one()
            await wait_for_counts(jobs, completed=1)
        assert [run.attempt for run in started.runs] == [2]
        still.signal(signal.SIGCONT)
        await probe.wait_for_blocked(1)
        assert still.count("start") == 0
        await jobs.enqueue(b"")
        await still.wait_for_line("end")
        still.signal(signal.SIGTERM)
        await still.report()
    await wait_for_counts(jobs, completed=2)


# --- servers that change --------------------------------------------------------------------------------------------


async def test_where_nobody_may_wait_any_more_workers_park_and_the_module_can_be_unloaded(
    queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "echomq.connector")
    module, started = built_module(), Started()
    assert module is not None
    with valkey_server("--loadmodule", module, "--enable-module-command", "yes") as server:
        async with EchoMQ(server.url) as app, open_probe(server) as probe:
            jobs = app.jobs(queue)
            async with running_worker(Worker.raw(app, queue, started, options=WorkerOptions(poll_interval=0.2))):
                await jobs.enqueue(b"")
                await started.one()
                await probe.client.command("CONFIG", "SET", "echomq.blocking", "no")
                await waits_with(probe, "blpop")
                await jobs.enqueue(b"")
                await started.one()
                with RawConnection(server.unix_path) as wire:
                    assert unload(wire) == b"OK"
                    assert_server_survives(wire)
                for _ in range(3):
                    await jobs.enqueue(b"")
                    await started.one()
                await waits_with(probe, "blpop")
                await probe.client.command("MODULE", "LOAD", module)
                await probe.client.command("CLIENT", "KILL", "TYPE", "normal")  # but the one that asks
                await waits_with(probe, "EMQ.TAKE")  # each new link finds it anew
                await jobs.enqueue(b"")
                await started.one()
            await wait_for_counts(jobs, completed=6)
    assert "EMQ.TAKE is unavailable, falling back to Lua" in caplog.text


async def waits_with(probe: ServerProbe, command: str) -> None:
    """Wait until one worker waits on the server, by this command."""

    async def is_so() -> bool:
        return [link["cmd"] for link in await probe.list_clients() if "b" in link["flags"]] == [command]

    await eventually(is_so)


@contextlib.asynccontextmanager
async def nobody_waits(client: AsyncConnector) -> AsyncIterator[None]:
    await client.command("CONFIG", "SET", "echomq.blocking", "no")
    try:
        yield
    finally:
        await client.command("CONFIG", "SET", "echomq.blocking", "yes")


@pytest.mark.parametrize("paused", [False, True])
async def test_where_nobody_may_wait_an_idle_worker_costs_no_more_than_without_the_module(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe, paused: bool
) -> None:
    beat_ms, beats = 100, 10
    if paused:
        await app.jobs(queue).pause()
    options = WorkerOptions(
        poll_interval=2 * beat_ms / 1000, reap_interval=3600, promote_interval=3600, schedule_interval=3600
    )
    async with nobody_waits(probe.client), running_worker(Worker.raw(app, queue, Started(), options=options)):
        await waits_with(probe, "blpop")
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        async with record_commands(server, probe) as sent:
            await asyncio.sleep(beats * beat_ms / 1000)
        lasted = (loop.time() - began_s) * 1000 / beat_ms
    assert set(sent) == {"take", "BLPOP"}
    assert len(sent) <= lasted + 2


async def test_a_user_who_may_not_take_by_the_command_is_woken_by_tokens(
    server: RealServer, queue: str, probe: ServerProbe
) -> None:
    await probe.client.command("ACL", "SETUSER", "scripts", "on", ">secret", "~*", "&*", "+@all", "-emq.take")
    started = Started()
    async with EchoMQ(server.url.replace("unix://", "unix://scripts:secret@")) as app:
        worker = Worker.raw(app, queue, started, options=WorkerOptions(poll_interval=3600))
        async with running_worker(worker):
            for _ in range(3):
                await waits_with(probe, "blpop")
                await app.jobs(queue).enqueue(b"")
                await started.one()
        assert worker.stats.errors == 0


async def test_while_a_queue_idles_those_that_wait_in_the_command_do_the_work(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    """The command takes a job in the instant in which it arrives: docs/module.md, "A mixed fleet"."""
    await probe.client.command("ACL", "SETUSER", "scripts", "on", ">secret", "~*", "&*", "+@all", "-emq.take")
    kept, parked = Started(), Started()
    async with (
        EchoMQ(server.url.replace("unix://", "unix://scripts:secret@")) as old,
        running_worker(Worker.raw(old, queue, parked)),
        running_worker(Worker.raw(app, queue, kept)),
    ):
        await probe.wait_for_blocked(2)
        for _ in range(10):
            await app.jobs(queue).enqueue(b"")
            await eventually(lambda: waits_again(probe))
    assert len(kept.runs) >= 8
    assert len(kept.runs) + len(parked.runs) == 10


async def waits_again(probe: ServerProbe) -> bool:
    return len([link for link in await probe.list_clients() if "b" in link["flags"]]) == 2


# --- what is due ----------------------------------------------------------------------------------------------------


async def test_a_delayed_job_starts_when_it_is_due_though_the_server_looks_at_time_outs_ten_times_a_second(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    """The job is due after some waits that were too short to be told of it."""
    jobs, late_ms = app.jobs(queue), []
    started = Started()
    async with running_worker(Worker.raw(app, queue, started, options=WorkerOptions(poll_interval=0.1))):
        for _ in range(12):
            scheduled = time.monotonic()
            await jobs.enqueue_in(b"", delay_ms=330)
            await started.one()
            late_ms.append((time.monotonic() - scheduled) * 1000 - 330)
    assert min(late_ms) > -1
    assert sorted(late_ms)[len(late_ms) // 4] < 20, late_ms


async def test_a_paused_queue_is_looked_after_while_asks_are_kept(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    jobs, started = app.jobs(queue), Started()
    await jobs.pause()
    options = WorkerOptions(poll_interval=0.1, reap_interval=0.05, promote_interval=0.05)
    async with running_worker(Worker.raw(app, queue, started, options=options)):
        await probe.wait_for_blocked(1)
        await jobs.enqueue_in(b"", delay_ms=100)
        await wait_for_counts(jobs, schedule=0, pending=1)
        await jobs.resume()
        await started.one()


@pytest.mark.parametrize(("beat_ms", "promote_interval_ms"), [(50, HOUR_MS), (HOUR_MS, 50)], ids=["beat", "clock"])
async def test_a_queue_that_is_resumed_before_its_only_job_is_due_is_served(
    app: EchoMQ, queue: str, probe: ServerProbe, beat_ms: int, promote_interval_ms: int
) -> None:
    """Nothing can be served at the resume, so it wakes nobody: the beat or the worker's clock must see to the job."""
    jobs, started = app.jobs(queue), Started()
    await jobs.pause()
    options = WorkerOptions(
        poll_interval=2 * beat_ms / 1000, reap_interval=3600, promote_interval=promote_interval_ms / 1000
    )
    async with running_worker(Worker.raw(app, queue, started, options=options)):
        await probe.wait_for_blocked(1)
        await jobs.enqueue_in(b"", delay_ms=500)
        await jobs.resume()
        assert (await jobs.counts(("schedule",)))["schedule"] == 1
        await started.one()


async def test_a_queue_that_is_paused_while_an_ask_is_kept_is_looked_after(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    jobs, started = app.jobs(queue), Started()
    options = WorkerOptions(poll_interval=0.1, reap_interval=0.05, promote_interval=0.05)
    async with running_worker(Worker.raw(app, queue, started, options=options)):
        await probe.wait_for_blocked(1)
        await jobs.pause()
        await jobs.enqueue_in(b"", delay_ms=100)
        await wait_for_counts(jobs, schedule=0, pending=1)
        assert started.runs == []
        await jobs.resume()
        await started.one()
