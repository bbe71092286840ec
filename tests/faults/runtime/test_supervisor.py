"""The supervisor: signal forwarding, restarts, and running as PID 1."""

import contextlib
import os
import re
import signal
import subprocess
from types import ModuleType

import pytest

from echomq.protocol import StoredState
from tests.faults.runtime.helpers import WorkerCommand, children_of, parse_report, start_default_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

JSON_LOGS = ("--log-format", "json")
TWO_PROCESSES = ("--processes", "2", "--concurrency", "2", "--queues", "mail")
NEW_PID_NAMESPACE = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child")


def can_be_pid_1() -> bool:
    with contextlib.suppress(OSError):
        return subprocess.run([*NEW_PID_NAMESPACE, "true"], capture_output=True, check=False).returncode == 0
    return False


async def wait_for_two_jobs(worker: WorkerCommand) -> set[int]:
    """Wait until two `wait` jobs are running, and return the pids of their processes."""
    await worker.wait_for_output("waiting", times=2)
    return {int(line.split()[-1]) for line in worker.out if line.startswith("waiting")}


@pytest.mark.smoke
async def test_forwards_signal_and_combines_reports(server: RealServer, shop: ModuleType) -> None:
    flags = ("--shutdown-timeout", "0.1", "--max-jobs", "1")  # Otherwise one process can run both jobs.
    async with start_default_worker(server.url, *JSON_LOGS, *TWO_PROCESSES, *flags) as worker:
        jobs = [(await shop.wait.aenqueue()).job_id for _ in range(2)]
        pids = await wait_for_two_jobs(worker)
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert len(pids) == 2
    assert worker.pid not in pids
    assert set(report["jobs"]["released"]) == set(map(str, jobs))
    assert report["counts"]["claimed"] == report["counts"]["released"] >= 2  # One can be released before it starts.


async def test_forwards_second_ctrl_c_as_immediate_stop(server: RealServer, shop: ModuleType) -> None:
    jobs = [(await shop.wait.aenqueue()).job_id for _ in range(2)]
    async with start_default_worker(
        server.url, *JSON_LOGS, *TWO_PROCESSES, "--shutdown-timeout", "3600", "--lease", "300"
    ) as worker:
        await wait_for_two_jobs(worker)
        await worker.skip_graceful_wait()
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert sorted(report["jobs"]["released"]) == sorted(map(str, jobs))


async def test_replaces_killed_process_and_retries_its_job(server: RealServer, shop: ModuleType) -> None:
    for _ in range(2):
        await shop.wait.aenqueue()
    async with start_default_worker(server.url, *TWO_PROCESSES, "--shutdown-timeout", "0.1", "--lease", "1") as worker:
        pid = min(await wait_for_two_jobs(worker))
        os.kill(pid, signal.SIGKILL)
        assert "restarting" in await worker.wait_for_log(f"(pid {pid}) was killed by SIGKILL")
        await worker.wait_for_output("waiting", times=3)
        worker.signal(signal.SIGTERM)
        await worker.wait_for_output("released at shutdown: ")
        assert await worker.exit_code() == 0


async def test_children_die_when_supervisor_is_killed(server: RealServer, shop: ModuleType) -> None:
    jobs = [(await shop.wait.aenqueue()).job_id for _ in range(2)]
    async with start_default_worker(
        server.url, *TWO_PROCESSES, "--shutdown-timeout", "0.1", "--lease", "300"
    ) as worker:
        await wait_for_two_jobs(worker)
        worker.signal(signal.SIGKILL)
        assert await worker.exit_code() == -signal.SIGKILL  # Also waits for the children to close the pipes.
    for job in jobs:
        assert await shop.app.ajobs("mail").get_state(job) is StoredState.ACTIVE  # Until the lease expires.


async def test_usage_error_in_child_stops_supervisor(server: RealServer) -> None:
    async with start_default_worker(server.url, "--processes", "2", app="no.such:app") as worker:
        assert await worker.exit_code() == 2
    assert any("no module named no" in line for line in worker.log)


async def test_replaces_process_at_job_limit_without_delay(server: RealServer, shop: ModuleType) -> None:
    for number in range(6):
        await shop.greet.aenqueue(str(number))
    async with start_default_worker(server.url, *TWO_PROCESSES, "--max-jobs", "2") as worker:
        await worker.wait_for_output("hello", times=6)
        await worker.wait_for_output("job limit reached")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert not any("restarting in" in line for line in worker.log)
    by_pid = [line.split()[-1] for line in worker.out if line.startswith("hello")]
    assert max(by_pid.count(pid) for pid in by_pid) == 2


@pytest.mark.skipif(not can_be_pid_1(), reason="requires unprivileged PID namespaces")
async def test_reaps_orphans_as_pid_1(server: RealServer, shop: ModuleType) -> None:
    job = (await shop.wait.aenqueue()).job_id
    await shop.spawn_orphan.aenqueue()
    async with start_default_worker(
        server.url, "--shutdown-timeout", "0.1", "--log-level", "debug", wrapper=NEW_PID_NAMESPACE
    ) as worker:
        await worker.wait_for_output("waiting")
        await worker.wait_for_log("Reaped orphaned process")
        started = await worker.wait_for_log(") started")
        assert re.search(r" 1 echomq.runtime Worker process 1 \(pid \d+\) started", started), started
        (pid,) = children_of(worker.pid)
        os.kill(pid, signal.SIGTERM)  # PID 1 only receives signals that it has a handler for.
        assert str(job) in await worker.wait_for_output("released at shutdown: ")
        assert await worker.exit_code() == 0


async def test_starts_with_the_variables_that_kubernetes_sets_for_services(server: RealServer) -> None:
    links = {}
    for service in ("ECHOMQ", "ECHOMQ_METRICS", "ECHOMQ_HEALTH", "ECHOMQ_DASHBOARD"):
        links[f"{service}_PORT"] = links[f"{service}_PORT_9100_TCP"] = "tcp://10.0.0.7:9100"
        links |= {f"{service}_SERVICE_HOST": "10.0.0.7", f"{service}_SERVICE_PORT": "9100"}
    async with start_default_worker(server.url, wrapper=("env", *map("=".join, links.items()))) as worker:
        await worker.wait_for_log(") started")
    assert not [line for line in worker.log if "9100" in line]
