"""An attempt inherits nothing from other attempts: no Flask context, no decimal context and no working directory."""

import sqlite3
from contextlib import AbstractAsyncContextManager, closing
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobFailedError
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, start_default_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.clean_start:app"


def start(server: RealServer, folder: Path, pushed_by: str, size: int) -> AbstractAsyncContextManager[WorkerCommand]:
    return start_default_worker(
        server.url,
        f"--process-pool-size={size}",
        app=APP,
        CLEAN_START_FOLDER=str(folder),
        CLEAN_START_PUSHED_BY=pushed_by,
    )


@pytest.mark.parametrize("executor", ["default", "thread"])
async def test_rollback_of_one_job_spares_the_payment_of_another(
    server: RealServer, tasks: ModuleType, tmp_path: Path, executor: str
) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.execute("CREATE TABLE payment (id INTEGER PRIMARY KEY)")
        jobs = [await getattr(tasks, f"{name}_{executor}").aenqueue() for name in ("accept", "decline")]
        async with start(server, tmp_path, "import", 2):
            for job in jobs:
                await job.aresult(timeout=WAIT_TIMEOUT_S)
            await (await getattr(tasks, f"decline_{executor}").aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        assert database.execute("SELECT id FROM payment").fetchall() == [(1,)]


@pytest.mark.parametrize("pushed_by", ["import", "lifespan"])
async def test_each_attempt_and_hook_has_its_own_contexts(
    server: RealServer, tasks: ModuleType, tmp_path: Path, pushed_by: str
) -> None:
    # A task with `executor="process"` does not depend on lifespans.
    kinds = ["default", "thread", "async", "batch", *["process"] * (pushed_by == "import")]
    async with start(server, tmp_path, pushed_by, 1) as worker:
        for count in (1, 2):
            for name in (f"inspect_{kind}" for kind in kinds):
                job = await getattr(tasks, name).aenqueue(*[0] * name.endswith("batch"))
                assert await job.aresult(timeout=WAIT_TIMEOUT_S) == [7, None, 0], name
                await worker.wait_for_output(f"torn down {name}", times=count)
                await worker.wait_for_output(f"torn down the hook of {name}", times=count)


async def test_each_attempt_starts_in_the_workers_folder(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    async with start(server, tmp_path, "", 1):
        places = []
        for task in (tasks.wander_default, tasks.wander_process) * 2:
            with pytest.raises(JobFailedError, match="ValueError"):
                await (await task.aenqueue(fails=True)).aresult(timeout=WAIT_TIMEOUT_S)
            places.append(await (await task.aenqueue(fails=False)).aresult(timeout=WAIT_TIMEOUT_S))
    assert set(places) == {(places[0][0], str(ROOT))}
