"""Remote control of `echomq worker`, whose supervisor replaces processes."""

import asyncio
import os
import signal
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import pytest

from echomq import EchoMQ
from echomq.dashboard import Dashboard
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.admin.workers.control import ControlOutcome
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, start_default_worker, start_signalled_worker
from tests.support.cli import cli
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.workers import eventually, wait_for_counts

pytestmark = pytest.mark.slow


async def wait_for_workers(app: EchoMQ, count: int = 1, *, other_than: int = 0) -> list[WorkerInfo]:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            found = [w for w in await app.ainspector().workers() if w.pid != other_than and w.state != "starting"]
            if len(found) == count:
                return found
            await asyncio.sleep(0.02)


async def test_stacks_of_every_kind_of_job_and_a_drain_that_ends_the_command(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    names, workers = ("in_thread", "in_process", "on_loop"), signalled.app.aworkers()
    jobs = {await getattr(signalled, name).aenqueue(str(gate)): name for name in names}
    flags = ("--shutdown-timeout", "0", "--max-draining", "0", "--drain-timeout", "0.001")
    async with start_signalled_worker(server, *flags) as command:
        await command.wait_for_output("started", times=3)
        (info,) = await wait_for_workers(signalled.app)
        await workers.drain(info, timeout=WAIT_TIMEOUT_S)

        functions = {str(job.job_id): f"in {name}\n" for job, name in jobs.items()}
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while functions:  # On a busy machine, a task process can miss a request.
                await workers.request_stacks(info, timeout=WAIT_TIMEOUT_S)
                stacks = {job.job_id: job.stack for job in (await workers.get_stacks(info)).jobs}
                functions = {job_id: text for job_id, text in functions.items() if text not in stacks[job_id]}

        await asyncio.to_thread(gate.touch)
        assert await command.exit_code() == 0
    assert [await job.aresult(timeout=0) for job in jobs] == [1, 1, 1]
    assert "Worker stopped (requested by an operator): 3 completed, 0 retried, 0 dead" in command.out
    assert sum(line.endswith(") started") for line in command.log) == 1


async def test_state_outlasts_a_disconnect_an_empty_server_and_a_crash(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    app, workers = signalled.app, signalled.app.aworkers()
    async with start_signalled_worker(server, "--shutdown-timeout", "0") as command:
        (first,) = await wait_for_workers(app)
        os.kill(first.pid, signal.SIGSTOP)
        execute(server, "CLIENT", "KILL", "TYPE", "pubsub")
        assert await workers.pause(first, timeout=0) == {first.id: ControlOutcome.PENDING}
        os.kill(first.pid, signal.SIGCONT)
        await command.wait_for_log("paused, concurrency 10")
        await workers.set_concurrency(first, 1, timeout=WAIT_TIMEOUT_S)

        server.execute("FLUSHALL")
        os.kill(first.pid, signal.SIGKILL)
        await command.wait_for_log("restarting")
        await signalled.on_loop.aenqueue(str(gate))
        await signalled.on_loop.aenqueue(str(gate))
        (second,) = await wait_for_workers(app, other_than=first.pid)
        assert (second.state, second.concurrency) == ("paused", 1)

        await workers.resume(second, timeout=WAIT_TIMEOUT_S)
        await command.wait_for_output("started")
        await wait_for_counts(app.ajobs("default"), pending=1, active=1)
        await workers.stop(second, timeout=WAIT_TIMEOUT_S)
        assert await command.exit_code() == 0
    await wait_for_counts(app.ajobs("default"), pending=2, active=0)


def start_two(server: RealServer, *flags: str, **environ: Any) -> AbstractAsyncContextManager[WorkerCommand]:
    flags = ("--processes=2", "--queues=default,bulk", "--report-interval=0.2", *flags)
    return start_default_worker(server.url, *flags, app="tests.faults.runtime.spread:app", **environ)


async def test_request_to_one_process_applies_to_the_command(
    server: RealServer, spread: ModuleType, gate: Path
) -> None:
    app, workers = spread.app, spread.app.aworkers()
    async with start_two(server, "--poll-interval=600", NEVER_FROZEN="1") as command:
        first, second = await wait_for_workers(app, 2)
        confirmed = dict.fromkeys([first.id, second.id], ControlOutcome.APPLIED)
        assert await workers.pause(first, timeout=WAIT_TIMEOUT_S) == confirmed
        assert await workers.set_concurrency(second.label, 3, timeout=WAIT_TIMEOUT_S) == confirmed
        assert [(each.state, each.concurrency) for each in await wait_for_workers(app, 2)] == [("paused", 3)] * 2
        assert (await app.aaudit_log().read()).entries[0].message == "Confirmed by 1 worker (2 processes)."
        listed = cli(f"workers stop {first.label} --dry-run --json")
        assert [row["id"] for row in listed.data["workers"]] == [first.id, second.id]

        await spread.wait.aenqueue_many([(str(gate),)] * 10)
        await workers.resume(first, timeout=WAIT_TIMEOUT_S)
        await command.wait_for_output("began", times=3)
        assert await workers.request_stacks(first, timeout=WAIT_TIMEOUT_S) == confirmed
        assert sorted([len((await workers.get_stacks(each)).jobs) for each in (first, second)]) == [1, 2]

        assert await workers.drain(second, timeout=WAIT_TIMEOUT_S) == confirmed
        await asyncio.to_thread(gate.touch)
        assert await command.exit_code() == 0
    await wait_for_counts(app.ajobs("default"), pending=7, active=0)
    assert sum(line.endswith(") started") for line in command.log) == 2


async def test_process_that_is_starting_follows_a_pause(server: RealServer, spread: ModuleType, gate: Path) -> None:
    app = spread.app
    async with start_two(server, HOLD=str(gate)) as command:
        replaced, other = await wait_for_workers(app, 2)
        await command.wait_for_log(") started", times=2)
        await asyncio.to_thread(gate.touch)
        os.kill(replaced.pid, signal.SIGTERM)
        await command.wait_for_output("held")
        await wait_for_workers(app, 1)
        outcomes = await app.aworkers().pause(replaced, timeout=WAIT_TIMEOUT_S)
        assert outcomes == dict.fromkeys([replaced.id, other.id], ControlOutcome.APPLIED)

        await spread.wait.aenqueue("/")
        await asyncio.to_thread(gate.unlink)
        await command.wait_for_log("Worker started on queue default", times=3)
        assert [each.state for each in await wait_for_workers(app, 2)] == ["paused"] * 2
        await wait_for_counts(app.ajobs("default"), pending=1, active=0)


async def test_shared_slots_are_counted_once(server: RealServer, spread: ModuleType, gate: Path) -> None:
    app, transport = spread.app, httpx.ASGITransport(Dashboard(spread.app, auth="none"))

    async def wait_for_reports(active: int) -> None:
        async def are_current() -> bool:
            return sum(each.active for each in await wait_for_workers(app, 2)) == active

        await eventually(are_current)

    async def explain(task: Any) -> tuple[int, int, int]:
        status = (await app.ainspector().job((await task.aenqueue(str(gate))).job_id)).status
        return status.workers, status.free_slots, status.capped_workers

    async with start_two(server, "--concurrency=4", "--queue-concurrency=bulk=2") as command:
        await command.wait_for_log(") started", times=2)
        await spread.export.aenqueue_many([(str(gate),)] * 2)
        await wait_for_reports(2)
        assert await explain(spread.export) == (1, 0, 1)
        await spread.wait.aenqueue_many([(str(gate),)] * 2)
        await wait_for_reports(4)
        assert await explain(spread.wait) == (1, 0, 0)

        top = cli("top --once")
        assert "1 worker (2 processes), 4 of 4 slots busy" in top.stdout
        assert top.stdout.count("/4 shared") == 2
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            assert "4 slots in 1 worker" in (await client.get("/")).text
            assert "4 of 4 slots busy" in (await client.get("/workers")).text
            for process in await wait_for_workers(app, 2):
                assert "bulk: 2 of 2 busy" in (await client.get(f"/worker/{process.id}")).text
