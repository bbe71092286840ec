"""A backlog that keeps the CPUs busy does not hold up the `def` jobs of another queue while slots are free."""

import importlib
from pathlib import Path

import pytest

from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_default_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

MODULE = "tests.faults.task_processes.busy_cpu"


@pytest.mark.parametrize("has_async_task", [False, True])
async def test_process_that_starts_for_a_short_job_does_not_go_to_the_backlog(
    server: RealServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_async_task: bool
) -> None:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    tasks, gate = importlib.reload(importlib.import_module(MODULE)), tmp_path / "gate"
    async with (
        tasks.app,
        start_default_worker(
            server.url, "--concurrency=4", app=f"{MODULE}:app", HAS_ASYNC_TASK=str(has_async_task)
        ) as worker,
    ):
        try:
            await tasks.compute.aenqueue_many([(str(gate),)] * 6)
            await worker.wait_for_output("computing", times=2)
            assert await (await tasks.reply.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "hello"
        finally:
            gate.touch()
