"""An application that each test writes itself, and a default worker for it."""

import asyncio
import contextlib
import os
import textwrap
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from echomq import EchoMQ, JobHandle
from echomq.features.admin.workers.activity import WorkerInfo
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, start_default_worker
from tests.support.workers import eventually

HEAD = """\
import atexit, contextlib, logging, os, random, signal, socket, subprocess, sys, threading, time
from collections.abc import Iterator
from pathlib import Path
from echomq import EchoMQ
app = EchoMQ(task_defaults={"max_attempts": 1})
os.write(1, b"importing\\n")
"""
FIRST_LINE = HEAD.count("\n") + 1
TAIL = """
@app.task(name="evaluate")
def evaluate(expression: str):
    return eval(expression)

@app.task(name="evaluate_once", reuse_process=False)
def evaluate_once(expression: str):
    return eval(expression)
"""
GPU = "from echomq.features.task_processes import machine; machine.GPU_DEVICES = (os.path.abspath('gpu'),)\n"
"""Has a file stand in for the device of a GPU."""


class Project:
    def __init__(self, folder: Path, app: EchoMQ, url: str) -> None:
        self.folder, self.app, self.url = folder, app, url

    def write(self, code: str = "", *, name: str = "shop.py", tail: str = TAIL) -> None:
        (self.folder / name).write_text(HEAD + textwrap.dedent(code).lstrip("\n") + "\n" + tail)

    def launch(self, *flags: str, **environ: Any) -> contextlib.AbstractAsyncContextManager[WorkerCommand]:
        path = [str(self.folder), environ.pop("PYTHONPATH", ""), os.environ.get("PYTHONPATH")]
        environ |= {"PYTHONPATH": os.pathsep.join(filter(None, path)), "PYTHONDONTWRITEBYTECODE": "1"}
        return start_default_worker(self.url, *flags, app="shop:app", cwd=self.folder, **environ)

    @contextlib.asynccontextmanager
    async def start(self, code: str | None = "", *flags: str, **environ: Any) -> AsyncIterator[WorkerCommand]:
        if code is not None:
            self.write(code)
        async with self.launch(*flags, **environ) as worker:
            await worker.wait_for_log(") started")
            yield worker

    async def enqueue(self, *args: object, task: str = "evaluate") -> JobHandle[Any]:
        return await self.app.task_by_name(task).aenqueue(*args)

    async def run(self, *args: object, task: str = "evaluate") -> Any:
        return await (await self.enqueue(*args, task=task)).aresult(timeout=WAIT_TIMEOUT_S)

    async def run_in_new_processes(self, expression: str) -> list[Any]:
        return [await self.run(expression, task="evaluate_once") for _ in range(2)]

    async def run_together(self, count: int, *, gap_s: float = 0) -> list[int]:
        """Run jobs that each wait until all have started, and return their pids."""
        meeting = self.folder / f"meeting-{len([*self.folder.glob('meeting-*')])}"
        meeting.mkdir()
        arrive = f"Path({str(meeting)!r}, str(os.getpid())).touch()"
        wait = f"[time.sleep(0.02) for _ in iter(lambda: len(os.listdir({str(meeting)!r})), {count})]"
        jobs = []
        for _ in range(count):
            jobs.append(await self.enqueue(f"({arrive}, {wait}, os.getpid())[2]"))
            await asyncio.sleep(gap_s)
        return [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs]

    async def report(self) -> WorkerInfo:
        async def is_running() -> bool:
            workers[:] = await self.app.ainspector().workers()
            return [worker.state for worker in workers] == ["running"]

        workers: list[WorkerInfo] = []
        await eventually(is_running)
        return workers[0]


def count_imports(worker: WorkerCommand) -> int:
    return worker.out.count("importing")
