"""What a worker that hosts a model needs while it starts: the index of each process, and a place in the listings."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType

import pytest

from echomq import EchoMQ, Worker
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.admin.workers.control import ControlOutcome
from echomq.features.admin.workers.grouping import count_slots, merge_processes
from echomq.protocol.keys import workers_key
from echomq.testing import memory_app
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, start_worker
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.workers import eventually, fast_options, running_worker

pytestmark = pytest.mark.slow

APP = "tests.faults.runtime.loading:app"
INDEX = "ECHOMQ_PROCESS_INDEX"


def indexes(command: WorkerCommand, place: str) -> dict[int, int]:
    """Return the index that each process has printed in a place, by pid."""
    return {int(words[1]): int(words[-1]) for words in map(str.split, command.out) if words[:1] == [place]}


class TestProcessIndex:
    @pytest.mark.parametrize("flags", [(), ("--preload",)])
    async def test_replacements_and_task_processes_keep_it(
        self, server: RealServer, loading: ModuleType, gate: Path, flags: tuple[str, ...]
    ) -> None:
        flags += ("--processes", "2", "--process-pool-size", "2", "--concurrency", "2")
        async with start_worker(server.url, *flags, app=APP, SHOWS_IMPORT="1", ECHOMQ_PROCESS_INDEX="7") as command:
            await command.wait_for_log(") started", times=2)
            first = indexes(command, "lifespan")
            assert sorted(first.values()) == [0, 0, 1, 1]  # Each worker process comes before its task process.
            assert "--preload" in flags or first.items() <= indexes(command, "import").items()

            jobs = [await loading.hold.aenqueue(str(gate)) for _ in range(2)]
            await command.wait_for_output("task ", times=2)
            assert sorted(indexes(command, "task").values()) == [0, 1]
            await asyncio.to_thread(gate.touch)
            await asyncio.gather(*(job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs))

            os.kill(max(first, key=first.__getitem__), signal.SIGTERM)
            await command.wait_for_output("lifespan ", times=6)
            assert sorted(indexes(command, "lifespan").values()) == [0, 0, 1, 1, 1, 1]

    @pytest.mark.parametrize("command", ["worker {app} --single-process --burst", "job debug {job} --yes --app {app}"])
    async def test_is_zero_without_a_supervisor(self, loading: ModuleType, command: str) -> None:
        job = await loading.embed.aenqueue()
        arguments = [sys.executable, "-m", "echomq", *command.format(app=APP, job=job.job_id).split()]
        environ = {**os.environ, INDEX: "7", "SHOWS_IMPORT": "1"}
        output = await asyncio.to_thread(subprocess.check_output, arguments, cwd=ROOT, env=environ, text=True)
        assert [line[-1] for line in output.splitlines() if "has index" in line] == ["0", "0"]

    async def test_is_zero_in_this_process(self, loading: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv(INDEX, "7")
        async with running_worker(Worker(loading.app, "default", options=fast_options())):
            assert await (await loading.embed.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == "0"

        monkeypatch.setenv(INDEX, "7")
        with memory_app(loading.app) as test:
            job = await loading.embed.aenqueue()
            await test.adrain()
            assert await job.aresult(timeout=0) == "0"


def start_loading(server: RealServer, directory: Path, *flags: str) -> AbstractAsyncContextManager[WorkerCommand]:
    """Start a worker whose first process stays in its lifespan until the file `0` is deleted."""
    (directory / "0").touch()
    flags += ("--queues", "default", "--report-interval", "0.2")
    return start_worker(server.url, *flags, app=APP, LOADING=str(directory))


async def wait_for_states(app: EchoMQ, *states: str) -> list[WorkerInfo]:
    found: list[WorkerInfo] = []

    async def matches() -> bool:
        found[:] = sorted(await app.ainspector().workers(), key=lambda worker: worker.state)
        return tuple(worker.state for worker in found) == states

    await eventually(matches)
    return found


class TestStarting:
    async def test_is_listed_without_slots_and_applies_a_pause_before_it_fetches(
        self, server: RealServer, loading: ModuleType, tmp_path: Path
    ) -> None:
        app, job = loading.app, await loading.embed.aenqueue()
        async with start_loading(server, tmp_path):
            (starting,) = await wait_for_states(app, "starting")
            assert count_slots([starting]) == 0
            assert [(each.code, each.is_problem) for each in await app.ainspector().health("default")] == [
                ("workers_starting", False)
            ]
            assert "workers_starting" in [reason.code for reason in await app.ainspector().why(job.job_id)]
            assert await app.aworkers().pause(starting, timeout=0.2) == {starting.id: ControlOutcome.PENDING}

            (tmp_path / "0").unlink()
            (paused,) = await wait_for_states(app, "paused")
            assert paused.id == starting.id
            assert (await app.ainspector().queue_info("default")).completed == 0

    async def test_request_does_not_wait_for_a_starting_sibling(
        self, server: RealServer, loading: ModuleType, tmp_path: Path
    ) -> None:
        async with start_loading(server, tmp_path, "--processes", "2"):
            found = await wait_for_states(loading.app, "running", "starting")
            assert count_slots(merge_processes(found)) == 10
            outcomes = await loading.app.aworkers().pause(found, timeout=WAIT_TIMEOUT_S)
            assert list(outcomes.values()) == [ControlOutcome.APPLIED] * 2

    @pytest.mark.parametrize("ending", ["failure", "signal"])
    async def test_aborted_start_leaves_no_entry_that_looks_like_a_kill(
        self, server: RealServer, loading: ModuleType, tmp_path: Path, ending: str
    ) -> None:
        async def is_removed() -> bool:  # An entry that has only expired would stay in this set.
            return not execute(server, "ZCARD", workers_key(None))

        async with start_loading(server, tmp_path) as command:
            await wait_for_states(loading.app, "starting")
            if ending == "failure":
                (tmp_path / "0").rename(tmp_path / "fail")
            else:
                os.kill(command.pid, signal.SIGTERM)
            await eventually(is_removed)
