"""`--max-jobs`, `--max-memory` and draining."""

import asyncio
import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobFailedError, JobState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, children_of, parse_report, start_signalled_worker, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

JSON_LOGS = ("--log-format", "json")


async def test_max_jobs_starts_exactly_that_many(server: RealServer, shop: ModuleType) -> None:
    for number in range(10):
        await shop.greet.aenqueue(str(number))
    async with start_worker(server.url, *JSON_LOGS, "--max-jobs", "3", "--burst") as worker:
        assert await worker.exit_code() == 0
    reports = [parse_report(line) for line in worker.out if "stopped" in line]
    assert [report["reason"] for report in reports] == ["job limit reached"] * 3 + ["no jobs left"]
    assert [report["counts"]["completed"] for report in reports] == [3, 3, 3, 10]


async def test_job_that_exceeds_max_memory_finishes_beside_the_replacement(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    hungry = await signalled.in_thread.aenqueue(str(gate), leak_mib=200)
    async with start_signalled_worker(server, *JSON_LOGS, "--max-memory", "200M", "--shutdown-timeout", "0") as worker:
        await worker.wait_for_log(") started", times=2)
        assert await (await signalled.on_loop.aenqueue("/")).aresult(timeout=WAIT_TIMEOUT_S) == 1
        await asyncio.to_thread(gate.touch)
        report = parse_report(await worker.wait_for_output("stopped"))
    assert report["reason"] == "memory limit reached"
    assert (report["jobs"]["completed"], report["jobs"]["released"]) == ([str(hungry.job_id)], [])
    assert await hungry.aresult(timeout=0) == 1


async def test_draining_processes_are_bounded_and_stop_with_the_supervisor(
    server: RealServer, signalled: ModuleType, tmp_path: Path
) -> None:
    gates = [tmp_path / name for name in "abc"]
    jobs = [await signalled.on_loop.aenqueue(str(gate)) for gate in gates]
    async with start_signalled_worker(
        server, "--max-jobs", "1", "--max-draining", "1", "--shutdown-timeout", "0"
    ) as worker:
        await worker.wait_for_log("Reached --max-draining")
        await worker.wait_for_output("started", times=2)
        assert len(children_of(worker.pid)) == 2
        await asyncio.to_thread(gates[0].touch)
        await worker.wait_for_output(f"started {jobs[2].job_id}")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert await jobs[0].aresult(timeout=0) == 1
    assert [(await job.astatus()).state for job in jobs[1:]] == [JobState.PENDING] * 2


@pytest.mark.parametrize("how", ["signal", "sys_exit", pytest.param("stop_loop", marks=pytest.mark.extended)])
async def test_job_that_stops_its_own_process_is_not_restarted(
    server: RealServer, signalled: ModuleType, gate: Path, how: str
) -> None:
    job = await signalled.stop_own_process.aenqueue(str(gate), how)
    async with start_signalled_worker(server, "--shutdown-timeout", "0") as worker:
        await worker.wait_for_log(") started", times=2)
        await asyncio.to_thread(gate.touch)
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 1


async def test_job_that_cancels_all_asyncio_tasks_counts_as_a_crash(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    job = await signalled.stop_own_process.aenqueue(str(gate), "cancel_all")
    async with start_signalled_worker(server) as worker:
        await worker.wait_for_log(f"Job {job.job_id} was the only one running when the process crashed")
        with pytest.raises(JobFailedError):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert sum(line.startswith("started") for line in worker.out) == 1


async def test_endless_jobs_time_out_when_they_keep_a_replacement_waiting(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    endless = [await task.aenqueue(str(gate)) for task in (signalled.in_thread, signalled.on_loop)]
    behind = await signalled.on_loop.aenqueue("/")
    limits = ("--max-jobs", "1", "--max-draining", "1", "--drain-timeout", "0.1")
    async with start_signalled_worker(server, *limits):
        for job in endless:
            with pytest.raises(JobFailedError, match="--drain-timeout"):
                await job.aresult(timeout=WAIT_TIMEOUT_S)
        assert await behind.aresult(timeout=WAIT_TIMEOUT_S) == 1


async def test_sigusr2_replaces_the_process_without_interrupting_its_job(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    job = await signalled.on_loop.aenqueue(str(gate))
    async with start_signalled_worker(server, "--shutdown-timeout", "0") as worker:
        await worker.wait_for_output("started")
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_log(") started", times=2)
        await asyncio.to_thread(gate.touch)
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 1


async def test_rejects_max_memory_below_startup_usage(server: RealServer) -> None:
    async with start_worker(server.url, "--max-memory", "1M") as worker:
        assert await worker.exit_code() == 2
    assert "used at startup" in worker.log[-1]
