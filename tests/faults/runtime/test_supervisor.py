"""Several processes: what one is told all are told, the dead are replaced, and nobody outlives the supervisor."""

import contextlib
import os
import re
import signal
import subprocess
from types import ModuleType

import pytest

from echomq.protocol.states import JobState
from tests.faults.runtime.helpers import WorkerCommand, children_of, parse_report, start_worker
from tests.support.servers import RealServer

JSON = ("--log-format", "json")
TWO = ("--processes", "2", "--concurrency", "1", "--queues", "mail")
IN_A_NAMESPACE = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child")


def can_be_pid_1() -> bool:
    with contextlib.suppress(OSError):
        return subprocess.run([*IN_A_NAMESPACE, "true"], capture_output=True, check=False).returncode == 0
    return False


def pids_in(lines: list[str]) -> set[int]:
    """The processes whose tasks have said so."""
    return {int(line.split()[-1]) for line in lines if line.startswith("waits")}


async def both_wait(worker: WorkerCommand) -> set[int]:
    await worker.wait_for_output("waits", times=2)
    return pids_in(worker.out)


async def test_all_are_told_and_their_reports_are_one(server: RealServer, shop: ModuleType) -> None:
    jobs = [(await shop.wait.enqueue()).job_id for _ in range(2)]
    async with start_worker(server.url, *JSON, *TWO, "--grace", "0.1") as worker:
        pids = await both_wait(worker)
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert len(pids) == 2
    assert worker.pid not in pids
    assert sorted(report["jobs"]["released"]) == sorted(map(str, jobs))
    assert report["counts"]["claimed"] == 2


async def test_a_second_signal_is_passed_on_as_a_second_one(server: RealServer, shop: ModuleType) -> None:
    jobs = [(await shop.wait.enqueue()).job_id for _ in range(2)]
    async with start_worker(server.url, *JSON, *TWO, "--grace", "3600", "--lease", "300") as worker:
        await both_wait(worker)
        worker.signal(signal.SIGINT)
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert sorted(report["jobs"]["released"]) == sorted(map(str, jobs))


async def test_a_killed_process_is_replaced_and_its_job_runs_again(server: RealServer, shop: ModuleType) -> None:
    for _ in range(2):
        await shop.wait.enqueue()
    async with start_worker(server.url, *TWO, "--grace", "0.1", "--lease", "1") as worker:
        first = min(await both_wait(worker))
        os.kill(first, signal.SIGKILL)
        assert "another one takes its place" in await worker.wait_for_log(f"(pid {first}) was killed by SIGKILL")
        await worker.wait_for_output("waits", times=3)
        worker.signal(signal.SIGTERM)
        await worker.wait_for_output("  handed back: ")
        assert await worker.exit_code() == 0


async def test_nobody_outlives_a_supervisor_that_is_killed(server: RealServer, shop: ModuleType) -> None:
    jobs = [(await shop.wait.enqueue()).job_id for _ in range(2)]
    async with start_worker(server.url, *TWO, "--grace", "0.1", "--lease", "300") as worker:
        await both_wait(worker)
        worker.signal(signal.SIGKILL)
        await worker.wait_for_log("the supervisor is gone", times=2)
        assert await worker.exit_code() == -signal.SIGKILL  # and nobody holds its output open any more
    for job in jobs:
        assert await shop.app.jobs("mail").get_state(job) is JobState.PENDING


async def test_what_no_process_can_do_ends_the_supervisor(server: RealServer) -> None:
    async with start_worker(server.url, "--processes", "2", app="no.such:app") as worker:
        assert await worker.exit_code() == 2
    assert any("there is no module no" in line for line in worker.log)


async def test_a_process_that_has_run_its_jobs_is_replaced(server: RealServer, shop: ModuleType) -> None:
    for number in range(6):
        await shop.greet.enqueue(str(number))
    async with start_worker(server.url, *TWO, "--max-jobs", "2") as worker:
        await worker.wait_for_output("greets", times=6)
        await worker.wait_for_log("ended with exit code 6: another one takes its place in 0.0 s")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    by_pid = [line.split()[-1] for line in worker.out if line.startswith("greets")]
    assert max(by_pid.count(pid) for pid in by_pid) == 2


@pytest.mark.skipif(not can_be_pid_1(), reason="this system lets nobody make a namespace of processes")
async def test_the_first_process_of_a_container_reaps_what_others_left_behind(
    server: RealServer, shop: ModuleType
) -> None:
    job = (await shop.wait.enqueue()).job_id
    await shop.leave_behind.enqueue()
    async with start_worker(server.url, "--grace", "0.1", "--log-level", "debug", before=IN_A_NAMESPACE) as worker:
        await worker.wait_for_output("waits")
        await worker.wait_for_log("which somebody has left behind")
        started = await worker.wait_for_log("was started")
        assert re.search(r" 1 echomq.process process 1 \(pid \d+\) was started", started), started
        (first,) = children_of(worker.pid)
        os.kill(first, signal.SIGTERM)  # which the first process of a container only gets if it handles it
        assert str(job) in await worker.wait_for_output("  handed back: ")
        assert await worker.exit_code() == 0
