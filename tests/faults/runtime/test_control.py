"""Remote control of `echomq worker`, whose supervisor replaces processes."""

import asyncio
import os
import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq import EchoMQ
from echomq.admin.workers.activity import WorkerInfo
from echomq.admin.workers.control import ControlOutcome
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_signalled_worker
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.workers import wait_for_counts

pytestmark = pytest.mark.slow


async def wait_for_workers(app: EchoMQ, count: int = 1, *, other_than: int = 0) -> list[WorkerInfo]:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            if len(found := [w for w in await app.ainspector().workers() if w.pid != other_than]) == count:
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


@pytest.mark.extended
async def test_each_process_keeps_its_own_state(server: RealServer, signalled: ModuleType) -> None:
    app, workers = signalled.app, signalled.app.aworkers()
    async with start_signalled_worker(server, "--processes", "2") as command:
        stopped, paused = await wait_for_workers(app, 2)
        await workers.stop(stopped, timeout=WAIT_TIMEOUT_S)
        await workers.pause(paused, timeout=WAIT_TIMEOUT_S)
        await wait_for_workers(app)

        command.signal(signal.SIGUSR2)
        (replacement,) = await wait_for_workers(app, other_than=paused.pid)
        assert replacement.state == "paused"
        await workers.drain(replacement, timeout=WAIT_TIMEOUT_S)
        assert await command.exit_code() == 0
    assert sum(line.endswith(") started") for line in command.log) == 3
