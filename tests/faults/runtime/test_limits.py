"""`--max-jobs`, `--max-memory` and the subprocesses of process tasks."""

import json
import signal
from types import ModuleType

from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, parse_report, start_worker
from tests.support.servers import RealServer

JSON_LOGS = ("--log-format", "json")


async def test_max_jobs_starts_exactly_that_many(server: RealServer, shop: ModuleType) -> None:
    for number in range(10):
        await shop.greet.aenqueue(str(number))
    async with start_worker(server.url, *JSON_LOGS, "--max-jobs", "3", "--burst") as worker:
        assert await worker.exit_code() == 0
    reports = [parse_report(line) for line in worker.out if "stopped" in line]
    assert [report["reason"] for report in reports] == ["job limit reached"] * 3 + ["no jobs left"]
    assert [report["counts"]["completed"] for report in reports] == [3, 3, 3, 10]


async def test_max_memory_triggers_graceful_shutdown(server: RealServer, shop: ModuleType) -> None:
    job_id = (await shop.wait.aenqueue()).job_id
    async with start_worker(server.url, *JSON_LOGS, "--max-memory", "400M", "--shutdown-timeout", "0.1") as worker:
        await worker.wait_for_output("waiting")
        await shop.leak_memory.aenqueue(500)
        report = parse_report(await worker.wait_for_output("stopped"))
        await worker.wait_for_output("waiting", times=2)
    assert report["reason"] == "memory limit reached"
    assert report["jobs"]["released"] == [str(job_id)]


async def test_max_memory_replaces_task_process_without_stopping_worker(server: RealServer, shop: ModuleType) -> None:
    async with start_worker(server.url, *JSON_LOGS, "--max-memory", "400M", "--concurrency", "1") as worker:
        first_pid = await (await shop.compute_and_leak.aenqueue(500)).aresult(timeout=WAIT_TIMEOUT_S)
        await worker.wait_for_log(f"process {first_pid} ")
        assert await (await shop.compute.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) != first_pid
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_rejects_max_memory_below_startup_usage(server: RealServer) -> None:
    async with start_worker(server.url, "--max-memory", "1M") as worker:
        assert await worker.exit_code() == 2
    assert "used at startup" in worker.log[-1]


async def test_task_process_inherits_logging_configuration(server: RealServer, shop: ModuleType) -> None:
    handle = await shop.compute.aenqueue()
    async with start_worker(server.url, *JSON_LOGS, "--burst") as worker:
        assert await worker.exit_code() == 0
    pid = await handle.aresult(timeout=10)
    assert pid != worker.pid
    (record,) = [json.loads(line) for line in worker.log if '"computing"' in line]
    expected = {"job_id": str(handle.job_id), "task": "compute", "queue": "bills", "attempt": 1, "process": pid}
    assert expected.items() <= record.items()
