"""The two versions of the application. It only uses the public API, so that other checkouts can run it too."""

import asyncio
import itertools
import os
import resource
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec

from echomq import BatchItem, Context, EchoMQ, Fail, JobTimeoutError, MisfirePolicy, Unique
from tests.chaos.deploy.events import (
    LIMITED_QUEUE,
    RATES,
    RUNTIME_SCHEDULE,
    SCHEDULES,
    TICK_MS,
    Ended,
    Job,
    Outcome,
    Running,
    Started,
    Ticked,
    finish_marker,
    open_history,
)

MAX_MEMORY_BYTES = 200 << 20

_SHORT_S = 0.02
_POLL_S = 0.1
_LONG = ("hang", "hold", "ignore-cancel", "program", "allocate")
_REPEAT_EVENT = 'for _ in $(seq 6000); do echo "$1" >> "$2" || exit; sleep 0.1; done'
"""A program that records that it is running, so that the checker notices if it outlives its attempt."""


class PlannedError(Exception):
    """The error of a job that is meant to fail."""


class ProgramDiedError(Exception):
    """A signal has ended the program that a job was waiting for."""


class Application:
    """An `EchoMQ` with one task for each kind of job."""

    def __init__(self, url: str, directory: Path, version: int, name: str) -> None:
        self.app = app = EchoMQ(url, queue="main", task_defaults={"backoff": 0.05})
        self._directory = directory
        self._history = open_history(directory)
        self._name = name
        self._attempts = itertools.count()
        app.limits(LIMITED_QUEUE, rate=f"{RATES[version]}/s")

        def sync(ctx: Context, job: Job) -> int:
            return self.run(ctx, job)

        thread = app.task(name="thread", executor="thread")(sync)
        timed = app.task(name="timed", timeout=3600, executor="thread")(sync)
        default = app.task(name="default")(sync)

        @app.task(name="unique", unique=Unique(by=["key"]))
        def unique(ctx: Context, job: Job, key: int) -> int:
            return self.run(ctx, job)

        @app.task(name="coroutine")
        async def coroutine(ctx: Context, job: Job) -> int:
            with self._attempt(ctx, job) as pauses:
                for pause in pauses:
                    await asyncio.sleep(pause)
            return job.number

        @app.batch_task(name="batch", max_size=4, max_wait=0.5)
        def batch(items: list[BatchItem[Job]]) -> None:
            for item in items:
                try:
                    self.run(item.context, item.value)
                except (PlannedError, Fail) as error:
                    item.set_exception(error)

        @app.task(name="parent")
        def parent(ctx: Context, job: Job, child: Job) -> int:
            with self._attempt(ctx, job):
                return int(ctx.wait_for("children", self.task(child).node(child)))

        tasks = (default, thread, timed, unique, coroutine, batch, parent)
        self.tasks: dict[str, Any] = {task.name: task for task in tasks}
        self.tasks["process"] = app.task(name="process", executor="process", queue="processes")(_run_in_process)
        for schedule in (*SCHEDULES[1], RUNTIME_SCHEDULE):  # Deleting a schedule does not delete its task.
            self._define_periodic_task(schedule, SCHEDULES[version].get(schedule))

    def task(self, job: Job) -> Any:
        """Return the task of a job, with its options."""
        timeout = {"timeout": 0.2} if job.behavior == "hang" else {}
        return self.tasks[job.kind].options(queue=job.queue, max_attempts=job.max_attempts, **timeout)

    def run(self, ctx: Context, job: Job) -> int:
        with self._attempt(ctx, job) as pauses:
            for pause in pauses:
                time.sleep(pause)
        return job.number

    def _define_periodic_task(self, name: str, queue: str | None) -> None:
        """Define a task, and declare its schedule if it has a queue in this version."""

        @self.app.task(name=name, queue=queue or "other")
        def tick(ctx: Context) -> None:
            stored = self.app.jobs(ctx.queue).get_job(ctx.job_id)
            if tick_ms := getattr(stored, "tick_ms", None):  # The server may just have lost the job.
                self._history.append(Ticked(name, ctx.queue, tick_ms, str(ctx.job_id)))

        self.tasks[name] = tick
        if queue:
            misfire = MisfirePolicy.all() if name == "steady" else MisfirePolicy.once()
            self.app.every(TICK_MS / 1000, offset=0, misfire=misfire)(tick)

    @contextmanager
    def _attempt(self, ctx: Context, job: Job) -> Iterator[Iterator[float]]:
        """Record an attempt. The caller sleeps for each of the pauses, in the way of its executor."""
        attempt = f"{os.getpid()}-{next(self._attempts)}"
        self._history.append(Started(job.number, attempt, self._name, ctx.retries))
        outcome: Outcome = "suspended"  # By `wait_for`.
        try:
            with ExitStack() as stack:
                yield self._behave(ctx, job, attempt, stack)
            outcome = "returned"
        except asyncio.CancelledError, InterruptedError, ProgramDiedError:
            outcome = "interrupted"
            raise
        except Fail:
            outcome = "failed"
            raise
        except Exception, JobTimeoutError:
            outcome = "raised"
            raise
        finally:
            self._history.append(Ended(attempt, outcome))

    def _behave(self, ctx: Context, job: Job, attempt: str, stack: ExitStack) -> Iterator[float]:
        if job.behavior == "crash":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.raise_signal(signal.SIGSEGV)
        if (job.kind, job.behavior) == ("thread", "hang"):
            event = msgspec.json.encode(Running(attempt))
            subprocess.run(["sh", "-c", _REPEAT_EVENT, "sh", event, self._history.path], check=True)
        program = None
        if job.behavior == "program":
            program = stack.enter_context(subprocess.Popen(["sleep", "600"]))
            stack.callback(program.kill)
        _memory = b"x" * (MAX_MEMORY_BYTES if job.behavior == "allocate" else 0)
        yield _SHORT_S
        while job.behavior in _LONG and not finish_marker(self._directory, job.number).exists():
            self._history.append(Running(attempt))
            if program and program.poll() is not None:
                raise ProgramDiedError(program.returncode)
            if job.behavior not in ("hang", "ignore-cancel") and ctx.cancelled:
                raise InterruptedError(ctx.cancelled)
            yield _POLL_S
        if job.behavior == "fail":
            raise Fail("meant to fail")
        if job.behavior == "raise" or (job.behavior == "flaky" and ctx.retries == 0):
            raise PlannedError


def _run_in_process(ctx: Context, job: Job) -> int:
    from tests.chaos.deploy.worker_app import application  # noqa: PLC0415 - only exists in a worker

    return application.run(ctx, job)
