"""The worker processes of one command share its slots, and each job goes to the one that can run it best."""

import asyncio
import os
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.faults.runtime.helpers import WorkerCommand, children_of, pid_in, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

OPEN = "/"  # A gate that exists.


@asynccontextmanager
async def start_two(
    server: RealServer,
    queues: str,
    *flags: str,
    freezes: bool = False,
) -> AsyncIterator[WorkerCommand]:
    flags = ("--processes=2", f"--queues={queues}", *flags)
    environ: dict[str, Any] = {"ECHOMQ_PROCESS_POOL_SIZE": "3"} | ({} if freezes else {"NEVER_FROZEN": "1"})
    async with start_worker(server.url, *flags, app="tests.faults.runtime.spread:app", **environ) as worker:
        await worker.wait_for_log(") started", times=2)
        yield worker


def peak(worker: WorkerCommand, begin: str, end: str) -> int:
    return max(accumulate(line.startswith(begin) - line.startswith(end) for line in worker.out))


def count_by_process(worker: WorkerCommand, event: str) -> list[int]:
    return sorted(Counter(pid_in(line) for line in worker.out if line.startswith(event)).values())


@pytest.mark.parametrize(("queues", "count", "most"), [("default", 10, 7), ("default,bulk", 4, 3)])
async def test_jobs_that_arrive_together_are_spread(
    server: RealServer, spread: ModuleType, gate: Path, *, queues: str, count: int, most: int
) -> None:
    async with start_two(server, queues) as worker:
        await spread.compute.aenqueue_many([(str(gate),)] * count)
        await worker.wait_for_output("computing", times=count)
        assert max(count_by_process(worker, "computing")) <= most


@pytest.mark.parametrize(
    ("task", "queues", "flag", "total"),
    [
        ("wait", "default", "--concurrency=1", 1),
        ("wait", "default", "--concurrency=5", 5),
        ("export", "default,bulk", "--queue-concurrency=bulk=1", 1),
        ("render", "video", "--concurrency=10", 3),
    ],
)
async def test_limits_are_totals_for_the_command(
    server: RealServer, spread: ModuleType, gate: Path, *, task: str, queues: str, flag: str, total: int
) -> None:
    async with start_two(server, queues, flag) as worker:
        await getattr(spread, task).aenqueue_many([(str(gate),)] * 100)
        await worker.wait_for_output("began", times=total)
        await asyncio.to_thread(gate.touch)
        await worker.wait_for_output("ended", times=100)
        assert peak(worker, "began", "ended") == total


@pytest.mark.parametrize("concurrency", [1, 10])
async def test_process_without_task_processes_strands_no_job(
    server: RealServer, spread: ModuleType, concurrency: int
) -> None:
    tasks = [spread.convert, spread.upload, spread.upload, spread.convert] * 5
    flags = ("--process-pool-size=1", f"--concurrency={concurrency}", "--poll-interval=600")
    async with start_two(server, "mixed", *flags) as worker:
        for count, task in enumerate(tasks, start=1):
            await task.aenqueue(OPEN)
            await worker.wait_for_output("ended", times=count)
        for task in tasks * 3:
            await task.aenqueue(OPEN)
        await worker.wait_for_output("ended", times=4 * len(tasks))
        assert peak(worker, "began process", "ended process") == 1
        assert peak(worker, "began", "ended") <= concurrency


async def test_process_job_from_another_queue_reaches_the_only_task_process(
    server: RealServer, spread: ModuleType, gate: Path
) -> None:
    async with start_two(server, "default", "--process-pool-size=1") as worker:
        await spread.compute.aenqueue(str(gate))  # If the process with the pool gets it, it leaves jobs to the other.
        await worker.wait_for_output("computing")
        for count in range(1, 11):
            await asyncio.sleep(0.1)
            await spread.convert.options(queue="default").aenqueue(OPEN)
            await worker.wait_for_output("ended", times=count)


async def test_thread_jobs_pass_those_that_wait_for_the_only_task_process(
    server: RealServer, spread: ModuleType, gate: Path
) -> None:
    async with start_two(server, "mixed", "--process-pool-size=1", "--poll-interval=600", freezes=True) as worker:
        await spread.convert.aenqueue_many([(str(gate),)] * 3)
        await spread.upload.aenqueue_many([(OPEN,)] * 3)
        await worker.wait_for_output("ended thread", times=3)
        await asyncio.to_thread(gate.touch)
        await worker.wait_for_output("ended process", times=3)


async def test_slots_and_connections_move_to_a_new_sibling(
    server: RealServer, spread: ModuleType, tmp_path: Path
) -> None:
    async with start_two(server, "default") as worker:
        killed = children_of(worker.pid)[0]
        await spread.wait.aenqueue_many([(str(tmp_path / "first"),)] * 10)
        await worker.wait_for_output("began", times=10)
        os.kill(killed, signal.SIGKILL)
        await worker.wait_for_output("began", times=15)  # The survivor takes over the jobs and the slots.
        await worker.wait_for_log(") started", times=3)
        worker.out[:] = [line for line in worker.out if pid_in(line) != killed]
        (tmp_path / "first").touch()
        await worker.wait_for_output("ended", times=10)

        await spread.wait.aenqueue_many([(str(tmp_path / "second"),)] * 10)
        await worker.wait_for_output("began", times=20)
        assert Counter(map(pid_in, [line for line in worker.out if "began" in line][10:])).most_common(1)[0][1] <= 7
        assert peak(worker, "opened", "closed") == 10


async def test_frozen_sibling_keeps_only_the_slots_of_its_jobs(
    server: RealServer, spread: ModuleType, gate: Path
) -> None:
    async with start_two(server, "default", "--poll-interval=600", freezes=True) as worker:
        await spread.wait.aenqueue(str(gate))
        os.kill(pid_in(await worker.wait_for_output("began")), signal.SIGSTOP)
        await spread.wait.aenqueue_many([(str(gate),)] * 20)
        await worker.wait_for_output("began", times=10)
        await asyncio.to_thread(gate.touch)
        await worker.wait_for_output("ended", times=20)
        assert peak(worker, "began", "ended") == 10


async def test_deadlock_across_processes_is_broken(server: RealServer, spread: ModuleType, gate: Path) -> None:
    async with start_two(server, "default", "--concurrency=2") as worker:
        await spread.wait_for_another.aenqueue_many([(str(gate),)] * 2)
        await worker.wait_for_output("began", times=2)
        assert count_by_process(worker, "began") == [1, 1]
        await asyncio.to_thread(gate.touch)
        await worker.wait_for_log("slot (concurrency=2) of this worker")
        await worker.wait_for_output("ended", times=4)
