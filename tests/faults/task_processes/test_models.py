"""Tasks with a timeout that use NumPy, XGBoost and onnxruntime. They need the `models` dependency group."""

import asyncio
from collections.abc import AsyncIterator
from importlib.util import find_spec
from typing import Any

import psutil
import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_worker
from tests.support.servers import RealServer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("xgboost"), reason="needs the models group")]

APP = "tests.faults.task_processes.models:app"


@pytest.fixture
async def app(server: RealServer) -> AsyncIterator[EchoMQ]:
    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as app:
        yield app


async def run_jobs(app: EchoMQ, name: str) -> set[int]:
    """Run 20 jobs, check their results and return the processes that ran them."""
    jobs = await app.task_by_name(name, queue=name).aenqueue_many([()] * 20)
    results: list[Any] = [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs]
    assert {(result["xgboost"], result["onnx"]) for result in results} == {(7, 28)}
    assert len({result["random"] for result in results}) == 20
    return {result["pid"] for result in results}


async def test_timeout_leaves_one_copy_of_the_models(server: RealServer, app: EchoMQ) -> None:
    async with start_worker(server.url, "--queues", "threads", app=APP, LARGE="1") as worker:
        await worker.wait_for_log(") started")
        pids = await run_jobs(app, "threads")
        (process,) = psutil.Process(worker.pid).children(recursive=True)
        (report,) = await app.ainspector().workers()
    assert pids == {process.pid}
    assert report.rss_bytes > 140 * 2**20


async def test_task_processes_have_working_models_and_their_own_random_numbers(server: RealServer, app: EchoMQ) -> None:
    async with start_worker(server.url, "--process-pool-size", "2", app=APP) as worker:
        await worker.wait_for_log(") started")
        pids: set[int] = set()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(pids) < 2:  # The second process starts once jobs keep waiting.
                pids |= await run_jobs(app, "processes")
