"""Which lifespans `echomq worker` and `echomq job debug` enter."""

import asyncio
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobFailedError, JobState
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

HOSTED = "tests.faults.runtime.hosted:app"


def debug_job(job_id: str) -> str:
    command = [sys.executable, "-m", "echomq", "job", "debug", job_id, "--app", HOSTED, "--yes"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False)
    return result.stdout + result.stderr


async def test_worker_for_another_queue_loads_no_model(server: RealServer, hosted: ModuleType) -> None:
    mail, routed = await hosted.mail.aenqueue(), await hosted.search.options(queue="mail").aenqueue()
    async with start_worker(server.url, "--queues", "mail", app=HOSTED):
        assert await mail.aresult(timeout=WAIT_TIMEOUT_S) == "loaded []"
        with pytest.raises(JobFailedError, match=r"load_embedder.*search, bulk"):
            await routed.aresult(timeout=WAIT_TIMEOUT_S)
    assert "skipped lifespan load_embedder" in debug_job(routed.job_id)


async def test_wrapped_model_is_loaded_once_for_all_jobs(server: RealServer, hosted: ModuleType) -> None:
    jobs = [await hosted.search.aenqueue() for _ in range(20)]
    assert "loaded ['embedder']" in debug_job(jobs[0].job_id)
    async with start_worker(server.url, "--queues", "search,mail", app=HOSTED):
        assert {await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs} == {"loaded ['embedder']"}


async def test_thread_of_an_async_job_that_has_timed_out_still_counts(
    server: RealServer, hosted: ModuleType, gate: Path
) -> None:
    timed_out, waiting = await hosted.rank_in_thread.aenqueue(str(gate)), await hosted.rank.aenqueue()
    async with start_worker(server.url, "--queues", "rank,mail", app=HOSTED) as worker:
        with pytest.raises(JobFailedError, match="JobTimeoutError"):
            await timed_out.aresult(timeout=WAIT_TIMEOUT_S)
        await (await hosted.mail.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        assert (await waiting.astatus()).state is JobState.PENDING
        await asyncio.to_thread(gate.touch)
        await waiting.aresult(timeout=WAIT_TIMEOUT_S)
    assert any("No task declares queue rnak" in line for line in worker.log)
