"""Jobs whose external program dies of the signal that a platform sends to every process."""

import asyncio
import os
import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobState
from tests.faults.runtime.helpers import pid_in, start_signalled_worker
from tests.support.servers import RealServer
from tests.unit.features.task_processes.pool_helpers import wait_for_exit

pytestmark = pytest.mark.slow

NO_DEADLINE = ("--shutdown-timeout", "3600")


async def test_job_is_released_however_it_reports_the_dead_program(server: RealServer, signalled: ModuleType) -> None:
    tasks = [getattr(signalled, f"program_{where}") for where in ("by_default", "in_thread", "in_process", "on_loop")]
    jobs = [await task.aenqueue() for task in tasks] + await signalled.program_in_batch.aenqueue_many([(1,), (2,)])
    final = await signalled.give_up_on_program.aenqueue()
    async with start_signalled_worker(server, *NO_DEADLINE, "--process-pool-size", "4", POOLED="1") as worker:
        await worker.wait_for_output("started", times=6)
        worker.signal_tree(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert [(await job.astatus()).state for job in jobs] == [JobState.PENDING] * 6
    assert (await final.astatus()).state is JobState.DEAD


async def test_job_is_released_if_its_program_is_signalled_first(server: RealServer, signalled: ModuleType) -> None:
    job = await signalled.program_in_thread.aenqueue(check=True)
    async with start_signalled_worker(server, *NO_DEADLINE) as worker:
        program = pid_in(await worker.wait_for_output("started"))
        os.kill(program, signal.SIGTERM)
        await wait_for_exit(program)
        worker.signal_tree(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert (await job.astatus()).state is JobState.PENDING


async def test_failure_without_a_program_counts_during_a_shutdown(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    job = await signalled.fail_at_gate.aenqueue(str(gate))
    async with start_signalled_worker(server, *NO_DEADLINE) as worker:
        await worker.wait_for_output("started")
        worker.signal_tree(signal.SIGTERM)
        await worker.wait_for_log("Shutting down")
        await asyncio.to_thread(gate.touch)
        assert await worker.exit_code() == 0
    assert (await job.astatus()).state is JobState.DEAD
