"""The outcome hooks of jobs that name no executor, which `echomq worker` runs in task processes."""

import contextlib
import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.protocol.ids import JobId
from tests.faults.runtime.helpers import WorkerCommand, pid_in, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def observe(server: RealServer, **environ: str) -> AsyncIterator[tuple[EchoMQ, WorkerCommand]]:
    server.execute("FLUSHALL")
    target = "tests.faults.runtime.observed:app"
    environ["POOLED"] = "1"
    async with EchoMQ(server.url) as app, start_worker(server.url, app=target, **environ) as worker:  # type: ignore[arg-type]
        yield app, worker


async def enqueue(app: EchoMQ, task: str, **args: object) -> JobId:
    return (await app.ajobs("observed").enqueue(json.dumps({"task": task, "args": args}).encode())).job_id


async def stop_and_read_calls(worker: WorkerCommand) -> list[tuple[Any, ...]]:
    worker.signal(signal.SIGTERM)
    assert await worker.exit_code() == 0
    return sorted((tuple(json.loads(line).values()) for line in worker.out if line.startswith("{")), key=str)


async def test_hooks_get_the_real_exception_result_and_state(server: RealServer) -> None:
    async with observe(server) as (app, worker):
        # The pool has one process, so each job also shows that the previous job has given the process back.
        job_ids = {task: await enqueue(app, task) for task in ("snooze", "succeed", "fail", "too_large", "time_out")}
        await worker.wait_for_output('"hook"', times=5)
        for value in (200, 404):
            await enqueue(app, "batch", value=value)
        await worker.wait_for_output('"batch"', times=2)
        cancelled = await enqueue(app, "wait")
        await worker.wait_for_output("waiting")
        await app.ajobs("observed").cancel(cancelled)
        await worker.wait_for_output("on_discard")
        assert await stop_and_read_calls(worker) == [
            ("on_discard", "wait", "NoneType", ["around"], True),
            ("on_failure", "batch", 404, ["around"], True, True),
            ("on_failure", "fail", 502, ["around", "task"], True, True),
            ("on_failure", "time_out", "JobTimeoutError", ["around"], True, True),
            ("on_failure", "too_large", "PayloadTooLargeError", ["around"], True, True),
            ("on_retry", "fail", 501, ["around", "task"], True, True),
            ("on_success", "batch", 200, ["around"], True),
            ("on_success", "succeed", 200, ["around"], True),
        ]
        assert server.execute("KEYS", f"*out*{job_ids['succeed']}*")  # What the hook has passed to `ctx.log`.
    log = "\n".join(worker.log)
    assert "Ignoring an exception from Hooks.on_retry" in log
    assert "raise HttpError(500 + ctx.attempt)" in log
    assert "time.sleep(600)\n  echomq.errors.JobTimeoutError" in log


async def test_hooks_run_once_whatever_happens_to_the_process(server: RealServer, tmp_path: Path) -> None:
    async with observe(server, HOOK_TIMEOUT="0.5", GO=str(tmp_path / "go")) as (app, worker):
        for task in ("crash", "crash_in_hook", "hang_in_hook", "wait"):
            await enqueue(app, task)
        pid = pid_in(await worker.wait_for_output("waiting"))
        await worker.wait_for_log("on_success hooks were cut off", times=2)

        # Kill a process that is waiting for the server's answer.
        server.execute("CLIENT", "PAUSE", "10000", "WRITE")
        try:
            (tmp_path / "go").touch()
            await worker.wait_for_output("reserved", times=3)
            os.kill(pid, signal.SIGKILL)
            assert not any('"wait"' in line for line in worker.out)
        finally:
            server.execute("CLIENT", "UNPAUSE")
        await worker.wait_for_output('"wait"')
        assert await stop_and_read_calls(worker) == [
            ("on_failure", "crash", "TaskProcessExitedError", [], False, True),
            ("on_success", "crash_in_hook", 200, ["around"], True),
            ("on_success", "hang_in_hook", 200, ["around"], True),
            ("on_success", "wait", "NoneType", [], False),
        ]


async def test_shutdown_waits_for_a_hook(server: RealServer) -> None:
    async with observe(server) as (app, worker):
        await enqueue(app, "slow_hook")
        await worker.wait_for_output("on_success")
        assert [call[0] for call in await stop_and_read_calls(worker)] == ["finished", "on_success"]
