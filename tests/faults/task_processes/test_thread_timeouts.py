"""Under `echomq worker`, a timeout leaves a task with `executor="thread"` where it is, and stops it there."""

from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobFailedError
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, pid_in, start_worker
from tests.support.servers import RealServer, free_port

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.threaded:app"


async def run_varied_tasks(server: RealServer, module: ModuleType, seconds: str) -> dict[str, list[Any]]:
    calls: dict[str, list[tuple[object, ...]]] = {
        "count": [()] * 20,
        "draw": [()] * 20,
        "meet": [()] * 2,
        "use_helper": [()],
        "use_lifespan": [()],
        "use_steps": [()],
        "use_batch": [("a",), ("b",)],
        "describe_process": [()],
    }
    results = {}
    async with start_worker(server.url, app=APP, TIMEOUT=seconds, PORT=str(free_port())):
        for name, arguments in calls.items():
            jobs = await getattr(module, name).aenqueue_many(arguments)
            results[name] = sorted([await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs])
    return results


async def test_generous_timeout_changes_nothing(server: RealServer, tasks: ModuleType) -> None:
    untimed = await run_varied_tasks(server, tasks, "0")
    server.execute("FLUSHALL")
    assert await run_varied_tasks(server, tasks, "3600") == untimed
    assert untimed["count"] == list(range(20))
    assert len(set(untimed["draw"])) == 20
    assert untimed["describe_process"] == [(True, False, ["a", "b", "step"])]


async def test_polling_task_cleans_up_and_is_retried(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    job = await tasks.poll_under_lock.aenqueue(str(tmp_path / "lock"))
    async with start_worker(server.url, app=APP) as worker:
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == "done"
        await worker.wait_for_job_log("JobTimeoutError", job.job_id)
    assert sum(") started" in line for line in worker.log) == 1


async def test_jobs_keep_starting_while_a_blocked_thread_gets_its_process_replaced(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "slow import"
    async with start_worker(server.url, app=APP, IMPORT_GATE=str(gate)) as worker:
        await worker.wait_for_log(") started")
        gate.touch()
        job = await tasks.receive.options(max_attempts=2).aenqueue()
        for attempt in (1, 2):
            stuck_pid = pid_in(await worker.wait_for_output("receiving", times=attempt))
            gate.touch()
            await worker.wait_for_output("importing", times=attempt + 1)
            assert await (await tasks.get_pid.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == stuck_pid
            gate.unlink()
        with pytest.raises(JobFailedError, match=r'JobTimeoutError.*executor="process"'):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert sum("receiving" in line for line in worker.out) == 2
    assert not any("has to run alone" in line for line in worker.log)


async def test_blocked_thread_is_replaced_when_processes_cannot_overlap(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.receive.options(max_attempts=1).aenqueue()
    async with start_worker(server.url, "--max-draining", "0", app=APP):
        with pytest.raises(JobFailedError, match="was replaced"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)


@pytest.mark.skipif(find_spec("pandas") is None, reason="needs the models group")
async def test_timeout_in_an_import_or_a_library_leaves_the_process_usable(
    server: RealServer, tasks: ModuleType
) -> None:
    async with start_worker(server.url, app=APP) as worker:
        for task in (tasks.use_pandas.options(timeout=1), tasks.compute_in_a_library):
            with pytest.raises(JobFailedError, match="JobTimeoutError"):
                await (await task.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        assert await (await tasks.use_pandas.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == 3
    assert sum(") started" in line for line in worker.log) == 1


async def test_import_that_never_ends_gets_its_process_replaced(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    (module := tmp_path / "endless.py").write_text("import time\nwhile True: time.sleep(0.01)")
    async with start_worker(server.url, app=APP):
        with pytest.raises(JobFailedError, match="was replaced"):
            await (await tasks.import_module.aenqueue(str(module))).aresult(timeout=WAIT_TIMEOUT_S)
