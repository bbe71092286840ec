"""Signals to the supervisor, to one process and to the whole tree, and the deadline of a shutdown."""

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import JobFailedError, JobState, Worker
from echomq.protocol import StoredState
from echomq.protocol.queries.records import StoredJob
from tests.faults.runtime.helpers import (
    WAIT_TIMEOUT_S,
    children_of,
    parse_report,
    pid_in,
    start_signalled_worker,
    start_worker,
)
from tests.support.servers import RealServer
from tests.support.workers import fast_options, running_worker, until

pytestmark = pytest.mark.slow

NO_DEADLINE = ("--shutdown-timeout", "3600")


@pytest.mark.parametrize("signum", [signal.SIGHUP, pytest.param(signal.SIGQUIT, marks=pytest.mark.extended)])
async def test_no_signal_but_a_second_ctrl_c_cuts_jobs_off(
    server: RealServer, signalled: ModuleType, gate: Path, signum: signal.Signals
) -> None:
    jobs = {await getattr(signalled, name).aenqueue(str(gate)): name for name in ("in_thread", "in_process", "on_loop")}
    async with start_signalled_worker(server, *NO_DEADLINE, "--log-format", "json") as worker:
        await worker.wait_for_output("started", times=3)  # Also shows that printed lines are not buffered.

        worker.signal(signal.SIGUSR1)
        for job, name in jobs.items():
            assert f"in {name}" in await worker.wait_for_job_log("Job is running", job.job_id)
        worker.signal_tree(signal.SIGUSR1)
        worker.signal_tree(signal.SIGTTIN)
        worker.signal(signal.SIGALRM)
        await worker.wait_for_log(f"Ignoring signal {signal.SIGALRM:d}")

        worker.signal(signum)
        await worker.wait_for_log(f"Received {signum.name}; stopping gracefully")
        for count, repeated in enumerate((signal.SIGTERM, signal.SIGTERM, signal.SIGINT, signum), start=1):
            worker.signal_tree(repeated)
            await worker.wait_for_log("already stopping", times=count)
        await asyncio.to_thread(gate.touch)
        assert await worker.exit_code() == 0
    assert [await job.aresult(timeout=0) for job in jobs] == [1, 1, 1]


@pytest.mark.smoke
async def test_worker_without_a_supervisor_follows_the_same_rules(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    job, with_program = await signalled.on_loop.aenqueue(str(gate)), await signalled.program_in_thread.aenqueue()
    async with start_signalled_worker(server, *NO_DEADLINE, "--single-process") as worker:
        await worker.wait_for_output("started", times=2)
        worker.signal_tree(signal.SIGTERM)
        await worker.wait_for_job_log("Job released", with_program.job_id)
        for signum in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR2, signal.SIGUSR1):
            worker.signal(signum)
        await worker.wait_for_job_log("Job is running", job.job_id)
        await asyncio.to_thread(gate.touch)
        assert await worker.exit_code() == 0
    assert await job.aresult(timeout=0) == 1


@pytest.mark.parametrize("flags", [[], ["--single-process"]], ids=["supervised", "single process"])
async def test_shutdown_waits_for_jobs_by_default(
    server: RealServer, signalled: ModuleType, gate: Path, flags: list[str]
) -> None:
    job = await signalled.on_loop.aenqueue(str(gate))
    async with start_signalled_worker(server, *flags) as worker:
        await worker.wait_for_output("started")
        worker.signal(signal.SIGTERM)
        assert "without a time limit" in await worker.wait_for_log("Shutting down: waiting")
        await asyncio.to_thread(gate.touch)
        assert await worker.exit_code() == 0
    assert await job.aresult(timeout=0) == 1


@pytest.mark.parametrize("holds_gil", [False, True], ids=["responsive", "holding the GIL"])
async def test_kill_during_a_shutdown_only_costs_a_single_attempt_its_job(
    server: RealServer, signalled: ModuleType, gate: Path, *, holds_gil: bool
) -> None:
    once = await signalled.in_thread.options(max_attempts=1).aenqueue(str(gate))
    async with start_signalled_worker(server, "--lease", "2") as worker:
        await worker.wait_for_output("started")
        last = await signalled.last_attempt.aenqueue(str(gate), holds_gil=holds_gil)
        await worker.wait_for_output("started", times=2)
        worker.signal(signal.SIGTERM)
        row = signalled.app.ajobs("default").keys.job(last.job_id).decode()
        await until(lambda: server.execute("HEXISTS", row, "stopping") == b":1\r\n")
        worker.signal_tree(signal.SIGKILL)
    await asyncio.to_thread(gate.touch)
    async with running_worker(Worker(signalled.app, options=fast_options(max_crashes=1))):
        assert await last.aresult(timeout=WAIT_TIMEOUT_S) == 1
        with pytest.raises(JobFailedError, match="interrupted: its worker was shut down"):
            await once.aresult(timeout=WAIT_TIMEOUT_S)


@pytest.mark.parametrize("name", ["until_stopping", "until_stopping_in_process"])
async def test_process_task_that_returns_at_stopping_is_interrupted(
    server: RealServer, signalled: ModuleType, gate: Path, name: str
) -> None:
    task = getattr(signalled, name)
    jobs = [await task.aenqueue(str(gate)), await task.options(max_attempts=1).aenqueue(str(gate))]
    async with start_signalled_worker(server, "--process-pool-size", "2", "--preload", POOLED="1") as worker:
        await worker.wait_for_output("started", times=2)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert [(await job.astatus()).state for job in jobs] == [JobState.PENDING, JobState.DEAD]


async def test_process_that_replaces_itself_does_not_set_stopping(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    jobs = [await task.aenqueue(str(gate)) for task in (signalled.until_stopping, signalled.until_stopping_in_process)]
    pool = ("--process-pool-size", "2")
    async with start_signalled_worker(server, *pool, "--max-jobs", "2", "--preload", POOLED="1") as worker:
        await worker.wait_for_output("started", times=2)
        await worker.wait_for_log(") started", times=2)
        await asyncio.to_thread(gate.touch)
        for job in jobs:
            await job.aresult(timeout=WAIT_TIMEOUT_S)
            assert (await job.astatus()).attempts == 1


async def test_request_sets_stopping_in_a_process_that_is_already_draining(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    await signalled.until_stopping.aenqueue(str(gate))
    async with start_signalled_worker(server, "--max-jobs", "1", "--preload") as worker:
        await worker.wait_for_output("started")
        await worker.wait_for_log(") started", times=2)
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_output("started", times=2)


@pytest.mark.parametrize(("cause", "attempts"), [("stuck job", 1), ("SIGUSR2", 2)])
async def test_replacement_only_sets_stopping_if_it_was_requested(
    server: RealServer, signalled: ModuleType, gate: Path, cause: str, attempts: int
) -> None:
    job = await signalled.until_stopping.aenqueue(str(gate))
    async with start_signalled_worker(server, "--processes", "1", "--preload") as worker:
        await worker.wait_for_output("started")
        if cause == "SIGUSR2":
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_output("started", times=2)
        else:
            await signalled.get_stuck.aenqueue()
            await worker.wait_for_log(") started", times=2)
            # The old process has been told to drain by the time that the new one has run a job.
            probe = await signalled.on_loop.aenqueue(str(gate.parent))
            await probe.aresult(timeout=WAIT_TIMEOUT_S)
        await asyncio.to_thread(gate.touch)
        await job.aresult(timeout=WAIT_TIMEOUT_S)
        assert (await job.astatus()).attempts == attempts


async def test_third_ctrl_c_ends_a_single_process_that_waits_for_a_thread(
    server: RealServer, signalled: ModuleType
) -> None:
    await signalled.blocked_thread.aenqueue()
    async with start_signalled_worker(server, *NO_DEADLINE, "--single-process") as worker:
        await worker.wait_for_output("started")
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while worker.process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    worker.signal(signal.SIGINT)
                await asyncio.sleep(0.1)
        assert await worker.exit_code() == 1
    assert not any("KeyboardInterrupt" in line for line in worker.log)


async def test_sighup_is_ignored_under_nohup(server: RealServer, signalled: ModuleType, gate: Path) -> None:
    job = await signalled.in_thread.aenqueue(str(gate))
    async with start_signalled_worker(server, "--shutdown-timeout", "0", wrapper=("nohup",)) as worker:
        await worker.wait_for_output("started")
        worker.signal_tree(signal.SIGHUP)
        worker.signal(signal.SIGUSR1)
        await worker.wait_for_log("Job is running")
        await asyncio.to_thread(gate.touch)
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 1
    assert not any("SIGHUP" in line or "Shutting down" in line for line in worker.log)


async def test_thread_is_released_only_once_its_process_is_gone(server: RealServer, signalled: ModuleType) -> None:
    job = await signalled.blocked_thread.aenqueue()
    async with start_signalled_worker(server, "--shutdown-timeout", "0", "--log-format", "json") as worker:
        await worker.wait_for_output("started")
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        await worker.exit_code()
    assert report["jobs"]["released"] == [str(job.job_id)]
    assert any("Released 1 job of the exited process" in line for line in worker.log)
    stored = await signalled.app.ajobs("default").get_job(job.job_id)
    assert isinstance(stored, StoredJob)
    assert (stored.state, stored.uncounted) == (StoredState.PENDING, stored.attempts)


@pytest.mark.extended
async def test_jobs_of_a_frozen_process_are_released(server: RealServer, signalled: ModuleType, gate: Path) -> None:
    job = await signalled.in_thread.aenqueue(str(gate))
    async with start_signalled_worker(server, "--shutdown-timeout", "0") as worker:
        os.kill(pid_in(await worker.wait_for_output("started")), signal.SIGSTOP)
        worker.signal(signal.SIGTERM)
        assert str(job.job_id) in await worker.wait_for_output("released at shutdown")
        assert await worker.exit_code() == 1
    assert (await job.astatus()).state is JobState.PENDING


async def test_signalled_process_is_replaced_and_sigtstp_quiets_the_worker(
    server: RealServer, signalled: ModuleType, gate: Path
) -> None:
    first = await signalled.in_thread.aenqueue(str(gate))
    async with start_signalled_worker(server, *NO_DEADLINE) as worker:
        first_pid = pid_in(await worker.wait_for_output("started"))
        os.kill(first_pid, signal.SIGTERM)
        await worker.wait_for_log(") started", times=2)
        second = await signalled.in_thread.aenqueue(str(gate))
        second_pid = pid_in(await worker.wait_for_output("started", times=2))
        assert second_pid != first_pid

        worker.signal(signal.SIGTSTP)
        await worker.wait_for_log("starting no more jobs")
        await asyncio.to_thread(gate.touch)
        await worker.wait_for_output("Worker stopped", times=2)
        worker.signal(signal.SIGUSR1)
        await worker.wait_for_log("Received SIGUSR1")  # It has neither exited nor been suspended.
        assert children_of(worker.pid) == []
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert [await job.aresult(timeout=0) for job in (first, second)] == [1, 1]


async def test_signals_while_the_application_loads(server: RealServer, tmp_path: Path) -> None:
    (tmp_path / "slow_app.py").write_text("import os, time\nprint('imports', os.getpid())\ntime.sleep(3600)\n")
    async with start_worker(server.url, app="slow_app:app", cwd=tmp_path) as worker:
        pid = pid_in(await worker.wait_for_output("imports"))
        worker.signal_tree(signal.SIGUSR1)
        os.kill(pid, signal.SIGTERM)
        assert "was killed by SIGTERM" in await worker.wait_for_log("restarting")  # Not a failed startup.
        worker.signal_tree(signal.SIGHUP)
        assert await worker.exit_code() == 0


async def test_signals_and_orphans_from_before_the_supervisor_started(server: RealServer) -> None:
    """The wrapper leaves a zombie and a pending signal behind, as if they had come while the command was loading."""
    wrapper = (
        "import os, signal, sys\n"
        "if not (pid := os.fork()): os._exit(0)\n"
        "os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)\n"
        "print('zombie', pid, flush=True)\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\n"
        "signal.raise_signal(signal.SIGUSR1)\n"
        "os.execv(sys.argv[1], sys.argv[1:])"
    )
    async with start_worker(server.url, wrapper=(sys.executable, "-c", wrapper)) as worker:
        zombie = pid_in(await worker.wait_for_output("zombie"))
        await worker.wait_for_log(") started")
        assert not psutil.pid_exists(zombie)
