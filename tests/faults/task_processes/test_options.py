"""Options and failures have the same effect in a task process, in an async task and under `echomq.testing`."""

import contextlib
from types import ModuleType
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from echomq import JobFailedError, JobHandle, JobState
from echomq.errors import DecodeError
from echomq.testing import memory_app
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.options:app"


async def describe_end(job: JobHandle[Any]) -> tuple[JobState, int, str]:
    with contextlib.suppress(JobFailedError, DecodeError):
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    status = await job.astatus()
    return status.state, status.attempts, (status.error or "").partition("\n")[0][:200]


async def test_tick_listed_delays_and_removed_timeout_reach_the_task(server: RealServer, tasks: ModuleType) -> None:
    async with start_worker(server.url, "--max-attempts", "2", app=APP, POOLED="1"):
        for task in tasks.reports:
            message = task.options(timeout=None).message()
            await tasks.app.aschedule(task.name, message, cron="0 0 29 2 *", tz=ZoneInfo("Asia/Tokyo"))
            fired = await tasks.app.aschedules("default").run_now(task.name, tick_ms=1_893_423_600_000)
            result = await task.handle(fired.job_id).aresult(timeout=WAIT_TIMEOUT_S)
            assert result == ["2030-01-01T00:00:00+09:00", None, True]
            assert await (await task.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == [None, 60, True]


@pytest.mark.extended
async def test_crash_of_the_worker_leaves_the_listed_attempts(server: RealServer, tasks: ModuleType) -> None:
    async with start_worker(server.url, "--max-attempts", "2", app=APP, POOLED="1"):
        job = await tasks.kill_worker_in_second_attempt.aenqueue()
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == [None, None, True]


async def test_drain_and_eager_mode_end_jobs_as_a_worker_does(server: RealServer, tasks: ModuleType) -> None:
    async with start_worker(server.url, app=APP, POOLED="1"):
        expected = {task.name: await describe_end(await task.aenqueue()) for task in tasks.failing}
    assert expected["large-result-def"][:2] == expected["large-result-async"][:2] == (JobState.DEAD, 1)
    for is_eager in (False, True):
        with memory_app(tasks.app) as test:
            test.eager = is_eager
            jobs = {task.name: await task.aenqueue() for task in tasks.failing}
            await test.adrain(raise_errors=False)
            assert {name: await describe_end(job) for name, job in jobs.items()} == expected
