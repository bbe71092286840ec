"""The CPU time of tasks under `echomq worker`, as the command line and the metrics show it."""

from types import ModuleType
from typing import Any

import pytest

from tests.faults.runtime.helpers import start_worker
from tests.faults.task_processes.computing import CPU_S
from tests.support.cli import cli
from tests.support.metrics import metrics_url, scrape_until
from tests.support.servers import RealServer
from tests.support.workers import wait_for_counts

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.computing:app"


def read_statistics() -> dict[str, dict[str, Any]]:
    return {row["task"]: row for row in cli("task list --json").data["statistics"]}


@pytest.mark.parametrize("flags", [(), ("--single-process",)], ids=["supervised", "single process"])
async def test_statistics_tell_a_task_that_computes_from_one_that_sleeps(
    server: RealServer, tasks: ModuleType, flags: tuple[str, ...]
) -> None:
    for task in (tasks.sleeps, tasks.computes, tasks.computes, tasks.awaits, tasks.fails):
        await task.aenqueue()
    for number in range(4):
        await tasks.batched.aenqueue(number)
    async with start_worker(server.url, "--burst", *flags, app=APP) as worker:
        await wait_for_counts(tasks.app.ajobs("default"), completed=8, dead=1)
        await worker.process.wait()

    rows = read_statistics()
    assert next(iter(rows)) == "computes"
    assert {task: row["cpu_time"] for task, row in rows.items()} == pytest.approx(
        {"computes": 2 * CPU_S, "sleeps": 0, "awaits": None, "fails": CPU_S, "batched": CPU_S}, abs=CPU_S / 2
    )
    assert [words[1] for words in cli("task list").words if words[-2:] == ["not", "measured"]] == ["awaits"]


async def test_task_process_counts_its_threads_programs_and_failures(server: RealServer, tasks: ModuleType) -> None:
    for action in ("thread", "program", "fail", "nothing", "crash"):
        await tasks.isolated.aenqueue(action)
    await tasks.awaits.aenqueue()
    async with start_worker(server.url, "--metrics-port", "0", app=APP) as worker:
        metrics = await scrape_until(await metrics_url(worker), lambda s: s.get("worker_attempts_total") == 6)
        worker.process.terminate()
        await worker.process.wait()

    row = read_statistics()["isolated"]
    assert (row["completed"], row["failed"], row["cpu_attempts"]) == (3, 2, 4)
    assert 3 * CPU_S <= row["cpu_time"] < 4 * CPU_S  # Neither the import nor an earlier job is counted.
    assert "at least" in cli("task list").stdout
    assert metrics.by("task", "worker_cpu_seconds_total") == pytest.approx({"isolated": row["cpu_time"]}, abs=0.001)
