"""A loop over a large CSV file resumes at its row after a deploy or a kill."""

import os
import signal
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType

import pytest

from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, pid_in, start_worker
from tests.faults.task_processes.imports import GATED_ROW, ROWS
from tests.support.output import shown
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.imports:app"


def start(server: RealServer) -> AbstractAsyncContextManager[WorkerCommand]:
    return start_worker(server.url, "--shutdown-timeout", "3600", app=APP, POOLED="1")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "in.csv").write_text("number,email\n" + "".join(f"{n},{n}@example.com\n" for n in range(ROWS)))
    return tmp_path


def read_rows(directory: Path) -> list[int]:
    return [*map(int, (directory / "out").read_text().split())]


@pytest.mark.parametrize(
    ("name", "watches"),
    [
        ("default", False),
        ("coroutine", False),
        pytest.param("thread", False, marks=pytest.mark.extended),
        *(pytest.param(name, True, marks=pytest.mark.extended) for name in ("default", "coroutine", "thread")),
    ],
)
async def test_deploy_repeats_and_skips_no_row(
    server: RealServer, tasks: ModuleType, directory: Path, name: str, *, watches: bool
) -> None:
    job = await getattr(tasks, name).aenqueue(str(directory), watches=watches)
    async with start(server) as worker:
        pid = pid_in(await worker.wait_for_output("waits"))
        assert (pid in children_of(worker.pid)) == (name != "default")
        worker.signal(signal.SIGTERM)
        if not watches:
            await worker.wait_for_log("Shutting down")
            (directory / "gate").touch()
        assert await worker.exit_code() == 0
    assert GATED_ROW <= len(read_rows(directory)) < ROWS

    (directory / "gate").touch()
    async with start(server):
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert read_rows(directory) == [*range(ROWS)]
    assert (await job.astatus()).fraction == 1


@pytest.mark.extended
async def test_kill_repeats_only_the_unsaved_rows_and_replaces_their_output(
    server: RealServer, tasks: ModuleType, directory: Path
) -> None:
    job = await tasks.default.aenqueue(str(directory))
    async with start(server) as worker:
        pid = pid_in(await worker.wait_for_output("waits"))
        saved = int((await job.astatus()).journal.steps[0].value.split()[1])
        os.kill(pid, signal.SIGKILL)
        (directory / "gate").touch()
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert GATED_ROW - saved < 1_000
    assert read_rows(directory) == [*range(GATED_ROW), *range(saved, ROWS)]
    assert shown([chunk async for chunk in job.aoutput()]) == [*range(GATED_ROW - 2, GATED_ROW + 3)]


@pytest.mark.extended
async def test_timeout_interrupts_a_stalled_source_and_keeps_the_position(
    server: RealServer, tasks: ModuleType
) -> None:
    job = await tasks.stalling.aenqueue()
    async with start(server):
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == [3]


@pytest.mark.extended
async def test_shutdown_does_not_wait_for_a_loop_to_skip_its_finished_rows(
    server: RealServer, tasks: ModuleType
) -> None:
    job = await tasks.slow_to_skip.aenqueue()
    async with start(server) as worker:
        await worker.wait_for_output("skips")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert (await job.astatus()).journal.steps[0].value.startswith(b"digest 10000 ")
