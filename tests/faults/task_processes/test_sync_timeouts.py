"""A sync task's timeout holds whatever else `echomq worker` runs, and the task behaves as it does in a thread."""

import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobFailedError, JobState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, pid_in, start_worker
from tests.support.servers import RealServer
from tests.unit.worker.execution.pool_helpers import wait_for_exit

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.timed:app"


@pytest.mark.parametrize("method", ["fork", "spawn"])
async def test_timeout_holds_beside_a_long_job(
    server: RealServer, tasks: ModuleType, tmp_path: Path, method: str
) -> None:
    gate = tmp_path / "gate"
    long_job = await tasks.hold.aenqueue(str(gate))
    async with start_worker(server.url, "--start-method", method, app=APP) as worker:
        await worker.wait_for_output("holding")
        with_program = await tasks.run_program.options(timeout=2).aenqueue()
        of_untimed_task = await tasks.hold.options(timeout=0.1).aenqueue(str(gate))
        for job in (with_program, of_untimed_task):
            with pytest.raises(JobFailedError, match="JobTimeoutError"):
                await job.aresult(timeout=WAIT_TIMEOUT_S)
        await wait_for_exit(*(pid_in(line) for line in worker.out if line.startswith("program")))
        gate.touch()
        assert await long_job.aresult(timeout=WAIT_TIMEOUT_S) == 1
    assert sum(") started" in line for line in worker.log) == 1


async def test_every_slot_gets_a_process_that_sees_the_shutdown(server: RealServer, tasks: ModuleType) -> None:
    jobs = await tasks.await_shutdown.aenqueue_many([()] * 10)
    async with start_worker(server.url, "--process-pool-size", "1", "--shutdown-timeout", "3600", app=APP) as worker:
        await worker.wait_for_output("waiting", times=10)
        worker.signal_tree(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert len({await job.aresult(timeout=0) for job in jobs}) == 10


async def test_task_sees_its_timeout_and_the_next_job_does_not(server: RealServer, tasks: ModuleType) -> None:
    *failed, completed = await tasks.obey.options(timeout=0.1).aenqueue_many([("return",), ("raise",), ("value",)])
    following = await tasks.obey.options(timeout=0.2).aenqueue("return")
    async with start_worker(server.url, "--concurrency", "1", app=APP):
        for job, error in zip([*failed, following], ["after 0.1s", "InterruptedError", "after 0.2s"], strict=True):
            with pytest.raises(JobFailedError, match=error):
                await job.aresult(timeout=WAIT_TIMEOUT_S)
        assert await completed.aresult(timeout=WAIT_TIMEOUT_S) == "partial"


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_cancellation_and_shutdown_are_not_failures(
    server: RealServer, tasks: ModuleType, is_cancelled: bool
) -> None:
    jobs = [*await tasks.obey.aenqueue_many([("return",), ("raise",), ("step",)]), await tasks.run_program.aenqueue()]
    async with start_worker(server.url, "--shutdown-timeout", "0", app=APP) as worker:
        await worker.wait_for_output("waiting", times=3)
        program = pid_in(await worker.wait_for_output("program"))
        if is_cancelled:
            for job in jobs:
                await job.acancel()
                with pytest.raises(JobFailedError, match="cancelled"):
                    await job.aresult(timeout=WAIT_TIMEOUT_S)
        else:
            worker.signal(signal.SIGTERM)
            await worker.exit_code()
            assert [(await job.astatus()).state for job in jobs] == [JobState.PENDING] * 4
        await wait_for_exit(program)


async def test_idle_process_exits(server: RealServer, tasks: ModuleType) -> None:
    async with start_worker(server.url, app=APP, SETUP="short idle"):
        for _ in range(2):
            job = await tasks.get_pid.aenqueue()
            await wait_for_exit(await job.aresult(timeout=WAIT_TIMEOUT_S))


@pytest.mark.parametrize(("setup", "culprit"), [("lifespan", "set_up"), ("late middleware", "Hooks")])
async def test_what_a_subprocess_would_lack_prevents_the_start(
    server: RealServer, tasks: ModuleType, setup: str, culprit: str
) -> None:
    job = await tasks.get_pid.aenqueue()
    async with start_worker(server.url, "--burst", app=APP, SETUP=setup) as worker:
        assert await worker.exit_code() != 0
    assert any(culprit in line for line in worker.log)
    assert (await job.astatus()).state is JobState.PENDING
