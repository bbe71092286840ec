"""`echomq worker --burst` with workflows."""

import importlib

import pytest

from echomq.workflows import chain
from tests.faults.runtime.helpers import start_default_worker
from tests.support.servers import RealServer

MODULE = "tests.faults.runtime.workflow_tasks"


@pytest.mark.slow
async def test_burst_finishes_a_workflow_of_process_tasks(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    tasks = importlib.reload(importlib.import_module(MODULE))
    async with tasks.app:
        handle = await chain(tasks.square.node(2), tasks.sum_squares.node(), tasks.square.node()).aenqueue()
        async with start_default_worker(
            server.url, "--burst", "--process-pool-size", "1", app=f"{MODULE}:app"
        ) as worker:
            assert await worker.exit_code() == 0
        assert await handle.aresult(0) == (0 + 1 + 4 + 9) ** 2
