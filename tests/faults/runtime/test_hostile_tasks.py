"""`echomq worker` survives tasks that hang, hold the GIL, block the event loop, fork or wait for each other."""

import asyncio
import importlib
import os
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import psutil
import pytest

from echomq import JobFailedError, JobHandle, JobState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, pid_in, start_worker
from tests.support.server_probe import open_probe
from tests.support.servers import RealServer
from tests.support.subprocesses import is_running
from tests.unit.features.task_processes.pool_helpers import wait_for_exit

pytestmark = pytest.mark.slow

MODULE = "tests.faults.runtime.hostile"


@pytest.fixture
async def tasks(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(MODULE))
    async with module.app:
        yield module


def run_worker(server: RealServer, *arguments: str, **environ: Any) -> AbstractAsyncContextManager[WorkerCommand]:
    return start_worker(server.url, *arguments, app=f"{MODULE}:app", **environ)


async def failure_of(job: JobHandle[Any]) -> JobFailedError:
    with pytest.raises(JobFailedError) as raised:
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    return raised.value


async def test_retry_never_runs_beside_a_timed_out_thread(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    neighbor, hung = await tasks.neighbor.aenqueue(str(gate)), await tasks.hang.aenqueue()
    async with run_worker(server, "--shutdown-timeout", "3600") as worker:
        first_pid = pid_in(await worker.wait_for_output(f"started {hung.job_id} 1"))
        await worker.wait_for_log(") started", times=2)
        # The replacement is serving jobs, while the old process keeps the hung one until its neighbor has finished.
        assert await (await tasks.ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "pong"
        assert (await hung.astatus()).state is JobState.ACTIVE
        assert is_running(first_pid)
        gate.touch()
        await worker.wait_for_output(f"started {hung.job_id} 2")
        assert not is_running(first_pid)
        assert await neighbor.aresult(timeout=WAIT_TIMEOUT_S) == 1
        failure = await failure_of(hung)
        await worker.wait_for_output(f"JobTimeoutError {hung.job_id} 2")
    assert failure.attempts == 2
    assert "timed out after 0.2s" in failure.error


async def test_capacity_recovers_when_every_slot_hangs(server: RealServer, tasks: ModuleType) -> None:
    hung = [await tasks.hang.options(max_attempts=1).aenqueue() for _ in range(4)]
    ping = await tasks.ping.aenqueue()
    async with run_worker(server, "--concurrency", "2", "--queues", "default", "--burst") as worker:
        assert await worker.exit_code() == 0
    assert await ping.aresult(timeout=0) == "pong"
    assert [(await job.astatus()).state for job in hung] == [JobState.DEAD] * 4
    assert sum(line.startswith("started") for line in worker.out) == 4
    assert not any("Stuck job returned" in line or "Ctrl-C" in line for line in worker.log)


async def test_timed_out_attempt_fails_even_if_the_next_job_blocks_the_replacement(
    server: RealServer, tasks: ModuleType
) -> None:
    jobs = await tasks.block_loop.aenqueue_many([()] * 3)
    async with run_worker(server, "--lease", "3600") as worker:
        for job in jobs:
            assert "timed out after 0.2s" in (await failure_of(job)).error
            await worker.wait_for_output(f"JobTimeoutError {job.job_id}")
    assert sum(line.startswith("started") for line in worker.out) == 3


async def test_timed_out_attempt_is_handed_over_again_if_the_successor_dies(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    await tasks.neighbor.aenqueue(str(gate))
    hung = await tasks.hang.options(max_attempts=1).aenqueue()
    async with run_worker(server, "--shutdown-timeout", "3600", "--lease", "3600", "--log-level", "debug") as worker:
        first_pid = pid_in(await worker.wait_for_output("started"))
        await worker.wait_for_log(") started", times=2)
        (successor,) = set(children_of(worker.pid)) - {first_pid}
        os.kill(successor, signal.SIGSTOP)
        gate.touch()
        await worker.wait_for_log("Handing over")
        os.kill(successor, signal.SIGKILL)
        assert "timed out after 0.2s" in (await failure_of(hung)).error


async def test_process_job_is_not_blamed_for_a_blocked_event_loop(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.timed_survivor.aenqueue()
    async with run_worker(server) as worker:
        await worker.wait_for_output("waiting")
        await failure_of(await tasks.block_loop_without_timeout.aenqueue())
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 2  # The task checks that no attempt was used.


async def test_prompt_on_the_terminal_does_not_suspend_the_worker(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.prompt.aenqueue()
    in_terminal = (sys.executable, "-c", "import pty, sys; pty.spawn(sys.argv[1:])")
    async with run_worker(server, wrapper=in_terminal):
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) != 0


@pytest.mark.parametrize("name", ["block_loop", "hang_with_gil"])
async def test_unstoppable_job_times_out_and_its_neighbor_is_released(
    server: RealServer, tasks: ModuleType, tmp_path: Path, name: str
) -> None:
    gate = tmp_path / "gate"
    neighbor = await tasks.neighbor.aenqueue(str(gate))
    async with run_worker(server, "--shutdown-timeout", "0.1", "--lease", "3600") as worker:
        pid = pid_in(await worker.wait_for_output("waiting"))
        job = await getattr(tasks, name).aenqueue()
        assert "timed out after 0.2s" in (await failure_of(job)).error
        assert not is_running(pid)
        await worker.wait_for_output("waiting", times=2)
        gate.touch()
        assert await neighbor.aresult(timeout=WAIT_TIMEOUT_S) == 2  # The task checks that no attempt was used.


async def test_neighbor_of_a_stuck_coroutine_finishes_beyond_the_shutdown_timeout(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    neighbor, job = await tasks.neighbor.aenqueue(str(gate)), await tasks.ignore_cancellation.aenqueue()
    async with run_worker(server, "--shutdown-timeout", "0", "--lease", "3600") as worker:
        pid = pid_in(await worker.wait_for_output("waiting"))
        await worker.wait_for_log(") started", times=2)
        gate.touch()
        assert "timed out after 0.2s" in (await failure_of(job)).error
        assert not is_running(pid)
        assert await neighbor.aresult(timeout=WAIT_TIMEOUT_S) == 1


async def test_programs_of_a_stuck_job_are_killed(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.hang_in_program.aenqueue()
    async with run_worker(server) as worker:
        pid = pid_in(await worker.wait_for_output("program"))
        await failure_of(job)
        await wait_for_exit(pid)


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
async def test_programs_of_an_unfinished_job_do_not_outlive_its_process(
    server: RealServer, tasks: ModuleType, signum: signal.Signals
) -> None:
    await tasks.hang_in_program.options(timeout=3600).aenqueue()
    async with run_worker(server, "--shutdown-timeout", "0.1") as worker:
        pid = pid_in(await worker.wait_for_output("program"))
        os.kill(worker.pid if signum is signal.SIGTERM else psutil.Process(pid).ppid(), signum)
        await wait_for_exit(pid)


async def test_job_that_holds_the_gil_keeps_its_lease(server: RealServer, tasks: ModuleType) -> None:
    async with run_worker(server, "--lease", "4", "--processes", "2") as worker:
        await worker.wait_for_log(") started", times=2)
        job = await tasks.busy_with_gil.aenqueue(7)
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == "done"
    assert sum(line.startswith("started") for line in worker.out) == 1


@pytest.mark.parametrize("target", ["supervisor", "child"])
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
async def test_killed_or_suspended_worker_loses_its_leases(
    server: RealServer, tasks: ModuleType, target: str, signum: signal.Signals
) -> None:
    job = await tasks.survivor.aenqueue()
    async with run_worker(server, "--lease", "1") as first:
        pid = pid_in(await first.wait_for_output("waiting"))
        os.kill(first.pid if target == "supervisor" else pid, signum)
        async with run_worker(server):
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 2
        if target == "supervisor" and signum == signal.SIGSTOP:
            first.signal(signal.SIGCONT)
            assert await (await tasks.ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "pong"
            assert children_of(first.pid) == [pid]
        elif target == "supervisor":
            assert not is_running(pid)


async def test_process_task_can_clean_up_before_its_hard_timeout(server: RealServer, tasks: ModuleType) -> None:
    polite, stubborn = await tasks.clean_up_on_timeout.aenqueue(), await tasks.ignore_timeout.aenqueue()
    async with run_worker(server, "--burst") as worker:
        assert await worker.exit_code() == 0
    assert any(line.startswith(f"cleanup {polite.job_id}") for line in worker.out)
    assert "in clean_up_on_timeout" in (await failure_of(polite)).error
    assert "timed out after 0.2s" in (await failure_of(stubborn)).error
    assert sum(") started" in line for line in worker.log) == 1  # Only the task processes were replaced.


async def test_task_process_is_replaced_after_max_jobs_per_child(server: RealServer, tasks: ModuleType) -> None:
    jobs = [await tasks.process_id.aenqueue() for _ in range(5)]
    async with run_worker(server, "--burst", "--process-pool-size", "1", "--max-jobs-per-child", "2") as worker:
        assert await worker.exit_code() == 0
    assert list(Counter([await job.aresult(timeout=0) for job in jobs]).values()) == [2, 2, 1]


@pytest.mark.parametrize("name", ["fork_in_process", "fork_in_thread"])
async def test_forks_get_default_signal_handling(server: RealServer, tasks: ModuleType, name: str) -> None:
    jobs = await getattr(tasks, name).aenqueue_many([()] * 20)
    async with run_worker(server, "--concurrency", "1"):
        for job in jobs:
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == ([1, 2], -signal.SIGTERM)


@pytest.mark.parametrize("count", [2, pytest.param(4, marks=pytest.mark.extended)])
async def test_process_jobs_are_spread_over_idle_workers(
    server: RealServer, tasks: ModuleType, tmp_path: Path, count: int
) -> None:
    gate = tmp_path / "gate"
    async with AsyncExitStack() as stack:
        flags = ("--queues", "cpu", "--process-pool-size", str(2 * count), "--processes", str(count))
        worker = await stack.enter_async_context(run_worker(server, *flags))
        probe = await stack.enter_async_context(open_probe(server))
        await probe.wait_for_blocked(count)
        jobs = await tasks.crunch.aenqueue_many([(str(gate),)] * 2 * count)
        await worker.wait_for_output("crunching", times=2 * count)
        gate.touch()
        workers = Counter([await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs])
    assert list(workers.values()) == [2] * count


@pytest.mark.parametrize(
    ("name", "count", "flags"),
    [
        ("async_parent", 10, ("--queues", "default")),
        ("sync_parent", 10, ()),
        ("process_parent", 2, ("--process-pool-size", "2")),
    ],
)
async def test_deadlock_fails_one_parent_and_lets_the_others_finish(
    server: RealServer, tasks: ModuleType, name: str, count: int, flags: tuple[str, ...]
) -> None:
    parents = await getattr(tasks, name).aenqueue_many([()] * count)
    async with run_worker(server, *flags, DEADLOCK_CHECK_INTERVAL="0.5"):
        results = await asyncio.gather(
            *(job.aresult(timeout=WAIT_TIMEOUT_S) for job in parents), return_exceptions=True
        )
    (failure,) = [result for result in results if result != "pong"]
    assert isinstance(failure, JobFailedError)
    assert "DeadlockError" in failure.error


async def test_children_overtake_the_parents_that_wait_for_a_full_pool(server: RealServer, tasks: ModuleType) -> None:
    parents = await tasks.default_parent.aenqueue_many([("async",), ("thread",)] * 2)
    flags = ("--queues", "family", "--process-pool-size", "2")
    async with run_worker(server, *flags, DEADLOCK_CHECK_INTERVAL="0.5", POOLED="1"):
        assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in parents] == ["pong"] * 4


async def test_repeated_sigterm_does_not_cut_the_graceful_shutdown_short(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    """Process managers such as systemd signal every process, and the supervisor forwards its signal as well."""
    gate = tmp_path / "gate"
    job = await tasks.neighbor.aenqueue(str(gate))
    async with run_worker(server, "--shutdown-timeout", "3600") as worker:
        pid = pid_in(await worker.wait_for_output("waiting"))
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("Shutting down")
        os.kill(pid, signal.SIGTERM)
        gate.touch()
        assert await worker.exit_code() == 0
    assert await job.aresult(timeout=0) == 1


async def test_task_process_imports_the_application_before_the_task(server: RealServer, tmp_path: Path) -> None:
    (tmp_path / "base.py").write_text(
        "from echomq import EchoMQ\napp = EchoMQ(task_defaults={'executor': 'process'})\nready = False\n"
    )
    (tmp_path / "jobs.py").write_text("import base\nassert base.ready\n@base.app.task(name='job')\ndef job(): ...\n")
    (tmp_path / "boot.py").write_text(
        "import base\nbase.ready = True\nimport jobs\njobs.job.enqueue()\napp = base.app\n"
    )
    server.execute("FLUSHALL")
    async with start_worker(server.url, app="boot:app", cwd=tmp_path, POOLED="1") as worker:
        assert "Job completed" in await worker.wait_for_log("task=job")


@pytest.mark.parametrize("name", ["hang_in_batch", pytest.param("block_loop_in_batch", marks=pytest.mark.extended)])
async def test_hard_timeout_fails_every_job_of_a_batch(server: RealServer, tasks: ModuleType, name: str) -> None:
    jobs = await getattr(tasks, name).aenqueue_many([(1,), (2,), (3,)])
    async with run_worker(server):
        failures = [await failure_of(job) for job in jobs]
    assert [(failure.attempts, "timed out" in failure.error) for failure in failures] == [(1, True)] * 3


@pytest.mark.extended
async def test_job_that_kills_its_worker_does_not_take_its_batch_along(server: RealServer, tasks: ModuleType) -> None:
    first, poison, last = await tasks.crash_in_batch.aenqueue_many([("a",), ("poison",), ("b",)])
    async with run_worker(server, "--lease", "1", "--max-crashes", "2"):
        await failure_of(poison)
        assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in (first, last)] == [1, 1]
