"""Debuggers and coverage tools: `--single-process`, `echomq job debug`, and breakpoints in a default worker."""

import asyncio
import inspect
import os
import subprocess
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType
from typing import Any

import coverage
import pytest

from echomq import JobFailedError
from echomq.cli.exit_codes import ExitCode
from echomq.workflows import chain
from tests.faults.runtime.helpers import ROOT, SIGNALLED, WAIT_TIMEOUT_S, WorkerCommand, start_worker
from tests.support.connection import execute
from tests.support.search import find_jobs
from tests.support.servers import RealServer
from tests.support.workers import wait_for_counts

pytestmark = pytest.mark.slow

DEBUGGED = "tests.faults.runtime.debugged:app"


async def test_debugger_reads_stdin_and_coverage_is_collected(
    server: RealServer, signalled: ModuleType, tmp_path: Path
) -> None:
    job = await signalled.process_id.aenqueue()
    await signalled.debug.aenqueue(21)  # Last, because the debugger replaces its thread's trace function.
    data = coverage.CoverageData(tmp_path / "coverage")
    measure = ("coverage", "run", f"--rcfile={os.devnull}", f"--data-file={data.data_filename()}")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", *measure, f"--include={signalled.__file__}"),
        *("-m", "echomq", "worker", SIGNALLED, "--single-process", "--burst", "--concurrency", "1"),
        cwd=ROOT,
        env={**os.environ, "ECHOMQ_URL": server.url, "PYTHONBREAKPOINT": ""},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(b"p secret * 2\ncontinue\n"), WAIT_TIMEOUT_S)
    finally:
        if process.returncode is None:
            process.kill()

    assert process.returncode == 0
    assert b"(Pdb) 42" in output
    assert b"Worker stopped (no jobs left): 2 completed" in output
    assert await job.aresult(timeout=0) == process.pid  # Even a process task runs where the tools can see it.
    data.read()
    source = inspect.getsource(signalled).splitlines()
    assert source.index("    return os.getpid()") + 1 in (data.lines(str(signalled.__file__)) or [])


def run_worker(server: RealServer, **environ: Any) -> AbstractAsyncContextManager[WorkerCommand]:
    environ["ECHOMQ_ENCRYPTION_KEYS"] = os.environ["ECHOMQ_ENCRYPTION_KEYS"]
    return start_worker(server.url, app=DEBUGGED, **environ)


def dump_key(server: RealServer, key: bytes) -> object:
    if execute(server, "TYPE", key) != b"hash":
        return execute(server, "DUMP", key)
    fields = execute(server, "HGETALL", key)  # A read can advance rehashing, which changes their order.
    return dict(zip(fields[::2], fields[1::2], strict=True))


def dump_job(server: RealServer, job_id: str) -> dict[object, object]:
    """Return the values of all keys that belong to a job."""
    keys = execute(server, "KEYS", f"*{job_id}*")
    assert keys
    return {key: dump_key(server, key) for key in keys}


def debug_job(server: RealServer, job_id: str, *flags: str, stdin: str = "", code: int = 0) -> str:
    """Run `echomq job debug`, check that it warns first and leaves the job alone, and return its output."""
    before = dump_job(server, job_id)
    result = subprocess.run(
        [sys.executable, "-m", "echomq", "job", "debug", job_id, "--app", DEBUGGED, *flags],
        cwd=ROOT,
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert result.returncode == code, result.stdout
    assert "side effects are real" in result.stdout.splitlines()[0]
    assert dump_job(server, job_id) == before
    return result.stdout


async def test_breakpoint_in_a_worker_names_the_command_that_debugs_the_job(
    server: RealServer, debugged: ModuleType
) -> None:
    tasks = (debugged.in_thread, debugged.in_loop, debugged.in_process, debugged.in_batch)
    jobs = [await task.aenqueue(debugged.Order(21)) for task in tasks]
    async with run_worker(server) as worker:
        for job in jobs:
            with pytest.raises(JobFailedError, match=f"echomq job debug {job.job_id}") as raised:
                await job.aresult(timeout=WAIT_TIMEOUT_S)
            assert raised.value.attempts == 1
            await worker.wait_for_log(f"echomq job debug {job.job_id}")
    for job in jobs:
        output = debug_job(server, job.job_id, "--yes", stdin="p order\ncontinue\n")
        assert "Order(total=21)" in output
        assert "returned 21" in output


async def test_worker_keeps_a_remote_debugger(server: RealServer, debugged: ModuleType) -> None:
    job = await debugged.in_thread.aenqueue(debugged.Order(21))
    async with run_worker(server, PYTHONBREAKPOINT=f"{debugged.__name__}.remote_debugger") as worker:
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 21
        await worker.wait_for_output("attached")


async def test_job_debug_uses_stored_inputs_and_steps_unless_they_were_undone(
    server: RealServer, debugged: ModuleType
) -> None:
    await chain(debugged.create_order.node(), debugged.ship.node()).aenqueue()
    undone = await debugged.compensate.aenqueue()
    async with run_worker(server):
        await wait_for_counts(debugged.app.ajobs("default"), dead=2)
    (node,) = await asyncio.to_thread(find_jobs, debugged.app, f"state:dead task:{debugged.ship.name}")
    assert "Order(total=21) and Order(total=21) charged by the worker" in debug_job(server, node.job_id, "--yes")
    assert "undo its steps" in debug_job(server, undone.job_id, "--yes", code=ExitCode.FAILED)


async def test_job_debug_asks_first_and_opens_the_debugger_at_the_error(
    server: RealServer, debugged: ModuleType
) -> None:
    job = await debugged.divide.aenqueue(debugged.Order(21))
    assert "ZeroDivisionError" not in debug_job(server, job.job_id, code=ExitCode.NOT_CONFIRMED)
    output = debug_job(server, job.job_id, "--yes", "--pdb", stdin="p order\ncontinue\n", code=ExitCode.FAILED)
    assert "ZeroDivisionError" in output
    assert "Order(total=21)" in output


@pytest.mark.parametrize(("what", "code"), [("child", ExitCode.FAILED), ("sleep", ExitCode.PRECONDITION_FAILED)])
async def test_job_debug_stops_at_a_wait(server: RealServer, debugged: ModuleType, what: str, code: int) -> None:
    job = await debugged.wait.aenqueue(what)
    assert "only a worker" in debug_job(server, job.job_id, "--yes", code=code).lower()
    await wait_for_counts(debugged.app.ajobs("default"), pending=1)


@pytest.mark.parametrize("fails", [False, True])
async def test_job_debug_hides_secrets_and_escapes_control_characters(
    server: RealServer, debugged: ModuleType, fails: bool
) -> None:
    job = await debugged.quote.aenqueue("swordfish", "visible\x1b[2J\x9b password=hunter2", fails=fails)
    output = debug_job(server, job.job_id, "--yes", code=ExitCode.FAILED if fails else 0)
    assert output.count("visible") == 4
    assert [text for text in ("swordfish", "hunter2", "\x1b", "\x9b") if text in output] == []
