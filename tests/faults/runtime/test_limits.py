"""Ends that a process finds by itself: enough jobs, too much memory."""

import json
import signal
from types import ModuleType

from tests.faults.runtime.helpers import parse_report, start_worker
from tests.support.servers import RealServer

JSON = ("--log-format", "json")


async def test_exactly_so_many_jobs_begin_and_the_rest_waits(server: RealServer, shop: ModuleType) -> None:
    for number in range(10):
        await shop.greet.enqueue(str(number))
    async with start_worker(server.url, *JSON, "--max-jobs", "3", "--concurrency", "10") as worker:
        assert await worker.exit_code() == 6
    report = parse_report(worker.out[-1])
    assert report["why"] == "it has run 3 jobs"
    assert report["counts"]["completed"] == sum(line.startswith("greets") for line in worker.out) == 3
    counts = await shop.app.jobs("mail").counts(("pending", "active", "completed"))
    assert (counts["pending"], counts["active"], counts["completed"]) == (7, 0, 3)


async def test_a_process_that_grows_too_large_ends_in_order(server: RealServer, shop: ModuleType) -> None:
    job = (await shop.wait.enqueue()).job_id
    async with start_worker(server.url, *JSON, "--max-memory", "400M", "--grace", "0.1") as worker:
        await worker.wait_for_output("waits")
        await shop.pile_up.enqueue(500)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 6
    assert report["why"].startswith("it uses ")
    assert report["jobs"]["released"] == [str(job)]


async def test_a_process_of_a_task_that_grows_too_large_is_replaced_and_the_worker_goes_on(
    server: RealServer, shop: ModuleType
) -> None:
    async with start_worker(server.url, *JSON, "--max-memory", "400M", "--concurrency", "1") as worker:
        first = await (await shop.compute_and_leak.enqueue(500)).result(timeout=30)
        await worker.wait_for_log(f"process {first} uses ")
        assert await (await shop.compute.enqueue()).result(timeout=30) != first
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_too_little_memory_to_begin_with_is_a_sentence(server: RealServer) -> None:
    async with start_worker(server.url, "--max-memory", "1M") as worker:
        assert await worker.exit_code() == 2
    assert "before any job" in worker.log[-1]


async def test_tasks_with_processes_of_their_own_run_under_the_command(server: RealServer, shop: ModuleType) -> None:
    handle = await shop.compute.enqueue()
    async with start_worker(server.url, *JSON, "--burst") as worker:
        assert await worker.exit_code() == 0
    pid = await handle.result(timeout=10)
    assert pid != worker.pid
    (said,) = [json.loads(line) for line in worker.log if '"computes"' in line]
    meant = {"job": str(handle.job_id), "task": "compute", "queue": "bills", "attempt": 1, "process": pid}
    assert meant.items() <= said.items()
