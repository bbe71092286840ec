"""`--single-process`, for debuggers and coverage tools."""

import asyncio
import inspect
import os
import sys
from pathlib import Path
from types import ModuleType

import coverage
import pytest

from tests.faults.runtime.helpers import ROOT, SIGNALLED, WAIT_TIMEOUT_S
from tests.support.servers import RealServer


@pytest.mark.slow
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
