"""The worker process leaves large arguments to the task process, and still rejects the invalid ones itself."""

import contextlib
import random
import signal
from types import ModuleType

import pytest

from echomq import EchoMQ, JobFailedError, JobState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.forwarded:app"
LARGE = random.Random(0).randbytes(8_000).hex() + "a" * 20_000


def start(server: RealServer) -> contextlib.AbstractAsyncContextManager[WorkerCommand]:
    return start_worker(server.url, app=APP, POOLED="1", FORWARDED_WORKER="1")


async def test_worker_process_only_decodes_the_arguments_that_it_needs(server: RealServer, tasks: ModuleType) -> None:
    async with start(server) as worker:
        for name, task in tasks.TASKS.items():
            job = await task.aenqueue(tasks.Document(name, LARGE))
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == [len(LARGE), 1]
        job = await tasks.TASKS["default"].aenqueue(tasks.Document("small", "a"))
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == [1, 1]
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    in_worker = {line.split()[1] for line in worker.out if line.endswith("in worker process")}
    assert in_worker == {"limited", "once", "small"}


async def test_invalid_arguments_end_the_same_way_at_any_size(server: RealServer, tasks: ModuleType) -> None:
    endings = []
    async with start(server):
        for text in ("a", LARGE):
            job = await tasks.TASKS["default"].aenqueue(tasks.Document("invalid", text))
            with pytest.raises(JobFailedError, match="not welcome") as caught:
                await job.aresult(timeout=WAIT_TIMEOUT_S)
            endings.append((caught.value.error, caught.value.attempts))
    assert endings[0] == endings[1]


@pytest.mark.parametrize("name", ["default", "thread"])
async def test_large_job_of_another_release_is_deferred_without_an_attempt(
    server: RealServer, tasks: ModuleType, name: str
) -> None:
    async with start(server) as worker, EchoMQ(server.url) as other:
        job = await other.task_by_name(name).aenqueue(document={"name": "a", "text": LARGE}, added_later=1)
        await worker.wait_for_log("added_later")
        status = await job.astatus()
    assert (status.state, status.attempts) == (JobState.DELAYED, 0)


async def test_secret_beside_large_arguments_stays_hidden(server: RealServer, tasks: ModuleType) -> None:
    async with start(server) as worker:
        job = await tasks.leak.aenqueue(tasks.Document("a", LARGE), "hunter2-hunter2")
        with pytest.raises(JobFailedError, match="was refused") as caught:
            await job.aresult(timeout=WAIT_TIMEOUT_S)
        await worker.wait_for_log("was refused")
    assert "hunter2" not in str([caught.value, worker.out, worker.log])
