"""How the task processes of `echomq worker` start and exit, and the memory that they use."""

import asyncio
import json
import signal
import threading
import time
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import JobFailedError
from tests.faults.runtime.helpers import (
    WAIT_TIMEOUT_S,
    children_of,
    parse_report,
    pid_in,
    start_worker,
    task_processes_of,
)
from tests.support.servers import RealServer
from tests.unit.features.task_processes.pool_helpers import wait_for_exit

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.application:app"
RECYCLE = ("--max-jobs-per-child", "1")
MIB = 2**20
with_and_without_preload = pytest.mark.parametrize("flags", [(), ("--preload",)], ids=["fresh", "preload"])


class TestStart:
    async def test_worker_is_ready_after_the_imports(
        self, server: RealServer, tasks: ModuleType, tmp_path: Path
    ) -> None:
        gate, job = tmp_path / "gate", await tasks.is_forked.aenqueue()
        flags = ("--process-pool-size", "100", "--concurrency", "2")
        async with start_worker(server.url, *flags, app=APP, AT_IMPORT="gate", FILE=str(gate)) as worker:
            await worker.wait_for_output("importing")
            assert not any(") started" in line for line in worker.log)
            assert {each.state for each in await tasks.app.ainspector().workers()} <= {"starting"}
            gate.touch()
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) is False
            assert len(task_processes_of(worker.pid)) == 1

    async def test_stop_does_not_wait_for_the_imports(self, server: RealServer, tmp_path: Path) -> None:
        async with start_worker(server.url, app=APP, AT_IMPORT="gate", FILE=str(tmp_path / "gate")) as worker:
            pid = pid_in(await worker.wait_for_output("importing"))
            worker.signal(signal.SIGTERM)
            assert await worker.exit_code() == 0
            await wait_for_exit(pid)

    async def test_worker_without_process_tasks_starts_one_only_for_a_job(
        self, server: RealServer, tasks: ModuleType
    ) -> None:
        async with start_worker(server.url, "--queues", "threads", app=APP) as worker:
            await worker.wait_for_log(") started")
            assert task_processes_of(worker.pid) == []
            job = await tasks.is_forked.options(queue="threads").aenqueue()
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) is False

    async def test_each_worker_process_starts_with_one(self, server: RealServer) -> None:
        async with start_worker(server.url, "--processes", "2", app=APP, ECHOMQ_PROCESS_POOL_SIZE="") as worker:
            await worker.wait_for_log(") started", times=2)
            assert [len(task_processes_of(pid)) for pid in children_of(worker.pid)] == [1, 1]

    async def test_import_that_only_works_once_fails_the_startup(self, server: RealServer) -> None:
        async with start_worker(server.url, app=APP, AT_IMPORT="port", NAME=uuid.uuid4().hex) as worker:
            assert await worker.exit_code() == 1
        assert any("Address already in use" in line and "lifespan" in line for line in worker.log)

    async def test_replacement_recovers_from_a_failed_import(
        self, server: RealServer, tasks: ModuleType, tmp_path: Path
    ) -> None:
        broken = tmp_path / "broken"
        async with start_worker(server.url, *RECYCLE, app=APP, AT_IMPORT="error", FILE=str(broken)) as worker:
            await worker.wait_for_log(") started")
            broken.touch()
            await (await tasks.compute.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
            await worker.wait_for_log("Failed to start a task process")
            job = await tasks.compute.options(max_attempts=1).aenqueue()
            await worker.wait_for_log("the import has failed")
            broken.unlink()
            await job.aresult(timeout=WAIT_TIMEOUT_S)

    @pytest.mark.smoke
    async def test_logging_configuration_is_inherited(self, server: RealServer, tasks: ModuleType) -> None:
        job = await tasks.compute.aenqueue()
        async with start_worker(server.url, "--log-format", "json", "--burst", app=APP) as worker:
            assert await worker.exit_code() == 0
        (record,) = [json.loads(line) for line in worker.log if '"computing"' in line]
        expected = {"job_id": str(job.job_id), "task": "compute", "queue": "default", "attempt": 1}
        assert {**expected, "process": await job.aresult(timeout=10)}.items() <= record.items()


@pytest.fixture
def sentry() -> Iterator[tuple[str, list[bytes]]]:
    """The DSN of a server that is slower than a task, and the events that it has received."""
    events: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            events.append(self.rfile.read(int(self.headers["Content-Length"])))
            time.sleep(0.1)
            self.send_response_only(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        thread = threading.Thread(target=http.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://key@127.0.0.1:{http.server_port}/1", events
        http.shutdown()
        thread.join()


class TestExit:
    @with_and_without_preload
    async def test_sentry_sends_its_events_after_recycling_and_after_a_burst(
        self, server: RealServer, tasks: ModuleType, sentry: tuple[str, list[bytes]], flags: tuple[str, ...]
    ) -> None:
        dsn, events = sentry
        await tasks.report_to_sentry.aenqueue_many([()] * 3)
        flags = (*flags, "--burst", "--max-jobs-per-child", "2")
        async with start_worker(server.url, *flags, app=APP, AT_IMPORT="sentry", DSN=dsn) as worker:
            assert await worker.exit_code() == 0
        assert len(events) == 15

    @with_and_without_preload
    async def test_threads_and_exit_hooks_finish_and_files_are_flushed(
        self, server: RealServer, tasks: ModuleType, tmp_path: Path, flags: tuple[str, ...]
    ) -> None:
        output = tmp_path / "output"
        async with start_worker(server.url, *flags, *RECYCLE, app=APP, AT_IMPORT="output", FILE=str(output)) as worker:
            for count in (1, 2):
                assert await (await tasks.write.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)  # It has its directory.
                await wait_for_exit(pid_in(await worker.wait_for_output("stopped", times=count)))
        assert output.read_text().split() == ["task", "thread", "atexit"] * 2

    async def test_stop_hook_runs_despite_a_non_daemon_thread(self, server: RealServer, tasks: ModuleType) -> None:
        job = await tasks.leave_thread.aenqueue()
        async with start_worker(server.url, *RECYCLE, app=APP, AT_IMPORT="") as worker:
            await worker.wait_for_output(f"stopped {await job.aresult(timeout=WAIT_TIMEOUT_S)}")

    async def test_timeout_stops_a_program_and_its_children(self, server: RealServer, tasks: ModuleType) -> None:
        job = await tasks.run_program.aenqueue()
        async with start_worker(server.url, app=APP) as worker:
            with pytest.raises(JobFailedError, match="JobTimeoutError"):
                await job.aresult(timeout=WAIT_TIMEOUT_S)
            await wait_for_exit(pid_in(await worker.wait_for_output("program")))


class TestMemory:
    @pytest.mark.parametrize(
        ("flags", "added_mib"), [((), range(100, 200)), (("--preload",), range(100))], ids=["fresh", "preload"]
    )
    async def test_report_counts_each_copy_of_a_model(
        self, server: RealServer, tasks: ModuleType, flags: tuple[str, ...], added_mib: range
    ) -> None:
        async with start_worker(server.url, *flags, app=APP, AT_IMPORT="memory") as worker:
            await worker.wait_for_log(") started")
            workers = tasks.app.ainspector().workers
            while not (reports := [each for each in await workers() if each.state == "running"]):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            added = reports[0].rss_bytes - psutil.Process(reports[0].pid).memory_info().rss
        assert abs(added) // MIB in added_mib  # The model has 100 MiB.

    async def test_limit_applies_to_the_sum(self, server: RealServer, tasks: ModuleType) -> None:
        flags = ("--log-format", "json", "--max-memory", "250M")
        job = await tasks.compute.aenqueue(180)  # The task process alone stays below the limit.
        async with start_worker(server.url, *flags, app=APP) as worker:
            pid = await job.aresult(timeout=WAIT_TIMEOUT_S)
            assert parse_report(await worker.wait_for_output('"reason"'))["reason"] == "memory limit reached"
            await wait_for_exit(pid)

    async def test_limit_below_the_sum_at_startup_is_rejected(self, server: RealServer) -> None:
        async with start_worker(server.url, "--max-memory", "220M", app=APP, AT_IMPORT="memory") as worker:
            assert await worker.exit_code() == 2
        assert "used at startup" in worker.log[-1]
