"""Under `echomq worker`, a `def` job whose task names no executor has its process to itself."""

import asyncio
import os
import sys
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, pid_in, start_worker
from tests.support.servers import RealServer
from tests.support.workers import eventually, reported_job

pytestmark = pytest.mark.slow

OPEN = "/"  # A gate that exists.


def start(server: RealServer, *flags: str, **environ: Any) -> AbstractAsyncContextManager[WorkerCommand]:
    environ = {"POOLED": "1", "ECHOMQ_PROCESS_POOL_SIZE": "", "ECHOMQ_QUEUES": "default", **environ}
    return start_worker(server.url, *flags, app="tests.faults.runtime.unsafe:app", **environ)


async def results_of(handles: list[Any]) -> list[Any]:
    return [await handle.aresult(timeout=WAIT_TIMEOUT_S) for handle in handles]


def peak(worker: WorkerCommand) -> int:
    return max(accumulate(line.startswith("began") - line.startswith("ended") for line in worker.out))


def count_warnings(worker: WorkerCommand) -> int:
    return sum('executor="thread"' in line and "WARNING" in line for line in worker.log)


@pytest.mark.parametrize("flags", [(), pytest.param(("--process-pool-size=0",), marks=pytest.mark.extended)])
async def test_each_chart_has_its_own_title(server: RealServer, unsafe: ModuleType, flags: tuple[str, ...]) -> None:
    pytest.importorskip("matplotlib")
    customers = [f"customer {number}" for number in range(30)]
    handles = await unsafe.draw_chart.aenqueue_many([(customer,) for customer in customers])
    async with start(server, *flags, MPLBACKEND="agg"):
        assert await results_of(handles) == customers


async def test_task_can_use_an_alarm(server: RealServer, unsafe: ModuleType) -> None:
    async with start(server):
        assert await results_of([await unsafe.use_alarm.aenqueue()]) == ["gave up"]


async def test_alarm_during_a_report_leaves_the_process_usable(server: RealServer, unsafe: ModuleType) -> None:
    handles = await unsafe.report_until_alarms.aenqueue_many([()] * 3)
    async with start(server, "--concurrency", "1"):
        results = await results_of(handles)
    assert results == [[results[0][0]] * 3] * 3


async def test_library_that_is_not_thread_safe_renders_every_document(server: RealServer, unsafe: ModuleType) -> None:
    pytest.importorskip("pypdfium2")
    handles = await unsafe.render_pdf.aenqueue_many([(10,)] * 40)
    async with start(server) as worker:
        assert await results_of(handles) == [10 * 300 * 300] * 40
        assert sum(") started" in line for line in worker.log) == 1


async def test_worker_keeps_reporting_a_job_that_holds_the_gil(server: RealServer, unsafe: ModuleType) -> None:
    reports: set[datetime] = set()

    async def has_reported_repeatedly() -> bool:
        (info,) = await unsafe.app.ainspector().workers()
        assert (info.state, [job.job_id for job in info.jobs]) == ("running", [handle.job_id])
        reports.add(info.last_seen_at)
        return len(reports) >= 2

    async with start(server) as worker:
        handle = await unsafe.backtrack.aenqueue()
        await worker.wait_for_output("matching")
        await reported_job(unsafe.app, handle.job_id)
        await eventually(has_reported_repeatedly)


@pytest.mark.parametrize("where", ["import", "lifespan"])
async def test_setup_that_only_works_once_keeps_the_jobs_in_the_worker_process(
    server: RealServer, unsafe: ModuleType, tmp_path: Path, where: str
) -> None:
    handles = await unsafe.wait.aenqueue_many([(OPEN,)] * 20)  # Each has a single attempt.
    path = os.pathsep.join([str(ROOT), *sys.path])
    async with start(server, cwd=tmp_path, LISTENS=where, PYTHONPATH=path) as worker:
        (pid,) = set(await results_of(handles))
        await worker.wait_for_log(f"(pid {pid}) started")
        await worker.wait_for_output("ended", times=20)
        assert (peak(worker), count_warnings(worker)) == (1, 1)


async def test_background_task_of_a_lifespan_that_only_works_once_holds_up_no_job(
    server: RealServer, unsafe: ModuleType, tmp_path: Path
) -> None:
    path = os.pathsep.join([str(ROOT), *sys.path])
    async with start(server, cwd=tmp_path, LISTENS="background", PYTHONPATH=path) as worker:
        await worker.wait_for_log("A lifespan has failed")
        await results_of(await unsafe.wait.aenqueue_many([(OPEN,)] * 20))


async def test_jobs_move_to_the_worker_process_and_back(server: RealServer, unsafe: ModuleType, tmp_path: Path) -> None:
    async def runs_elsewhere() -> bool:
        return await results_of([await unsafe.wait.aenqueue(OPEN)]) != [fallback]

    outage = tmp_path / "outage"
    async with start(server, OUTAGE=str(outage)) as worker:
        await worker.wait_for_log(") started")
        await asyncio.to_thread(outage.touch)
        await unsafe.crash.aenqueue()
        await worker.wait_for_output("crashing")
        (fallback,) = set(await results_of(await unsafe.wait.aenqueue_many([(OPEN,)] * 10)))
        await worker.wait_for_log(f"(pid {fallback}) started")
        await asyncio.to_thread(outage.unlink)
        await eventually(runs_elsewhere)
        assert (peak(worker), count_warnings(worker)) == (1, 1)


async def test_model_is_loaded_once_and_admits_its_concurrency(
    server: RealServer, unsafe: ModuleType, gate: Path
) -> None:
    async with start(server, ECHOMQ_QUEUES="default,model") as worker:
        handles = await unsafe.predict.aenqueue_many([(str(gate),)] * 6)
        await worker.wait_for_output("began", times=2)
        (other,) = await results_of([await unsafe.wait.aenqueue(OPEN)])
        await asyncio.to_thread(gate.touch)
        (pid,) = set(await results_of(handles))
        await worker.wait_for_output("ended", times=7)
        assert [pid_in(line) for line in worker.out if line.startswith("loaded")] == [pid] != [other]
        worker.out[:] = [line for line in worker.out if pid_in(line) == pid]
        assert (peak(worker), count_warnings(worker)) == (2, 0)


async def test_fixed_processes_run_one_job_each_and_leave_the_rest_to_the_free_one(
    server: RealServer, unsafe: ModuleType, gate: Path
) -> None:
    async with start(server, "--processes=2", "--process-pool-size=0", "--poll-interval=600") as worker:
        await worker.wait_for_log(") started", times=2)
        held = await unsafe.wait.aenqueue(str(gate))
        busy = pid_in(await worker.wait_for_output("began"))
        (free,) = set(await results_of(await unsafe.wait.aenqueue_many([(OPEN,)] * 20)))
        await asyncio.to_thread(gate.touch)
        assert await results_of([held]) == [busy] != [free]
        await worker.wait_for_log(f"(pid {free}) started")
        await worker.wait_for_output("ended", times=21)
        assert (peak(worker), count_warnings(worker)) == (2, 1)
