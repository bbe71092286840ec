"""The server, the workers and the jobs of a deploy run, and the operations that its steps are made of."""

import itertools
import random
import re
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

from echomq.protocol import StoredState
from echomq.protocol.queries.records import StoredJob
from echomq.workflows import chain, group
from tests.chaos.clients import Worker
from tests.chaos.deploy.application import MAX_MEMORY_BYTES, Application
from tests.chaos.deploy.checker import find_silent_schedules, find_unstarted
from tests.chaos.deploy.events import (
    LIMITED_QUEUE,
    MAX_CRASHES,
    QUEUES,
    RATES,
    RUNTIME_SCHEDULE,
    SCHEDULES,
    TICK_MS,
    Behavior,
    Cancelling,
    Deployed,
    Ended,
    Enqueued,
    Fault,
    FaultBegan,
    FaultEnded,
    Finished,
    Job,
    Kind,
    Retrying,
    Started,
    StartsDue,
    TicksDue,
    TimedOut,
    finish_marker,
    open_history,
)
from tests.support.servers import valkey_server

CONCURRENCY = 4
SHUTDOWN_TIMEOUT_S = 0.5

_LEASE_S = 5
_PATIENCE_S = 45  # Several times the longest wait of a correct run, which is for a lease or a missed wake-up.
_POLL_S = 0.1
_MAX_UNFINISHED = 30
_LOAD_KINDS: Sequence[Kind] = ("default", "default", "thread", "timed", "coroutine", "batch")
_LOAD_BEHAVIORS: Sequence[Behavior] = ("succeed", "succeed", "succeed", "succeed", "flaky", "raise", "fail")
_OPTIONS = {
    "queues": ",".join(QUEUES),
    "concurrency": CONCURRENCY,
    "lease": _LEASE_S,
    "shutdown-timeout": SHUTDOWN_TIMEOUT_S,
    "max-crashes": MAX_CRASHES,
    "max-memory": MAX_MEMORY_BYTES,
}


class AbortedError(Exception):
    """Something did not happen in time, so the remaining steps make no sense. The history says what."""


class Fleet:
    """Everything runs in the caller's thread: while it waits, short jobs are enqueued and finished ones recorded.

    Attributes:
        workers: The commands that are meant to be running.
        version: The version of the application that new workers get.
        has_load: Whether to enqueue jobs while waiting.
    """

    def __init__(self, stack: ExitStack, directory: Path, seed: int, module: str | None, source: Path | None) -> None:
        self.history = open_history(directory)
        self.server = stack.enter_context(valkey_server(*(["--loadmodule", module] if module else []), exclusive=True))
        stack.callback(shutil.copy, self.server.directory / "server.log", directory)
        self.workers: list[Worker] = []
        self.version = 1
        self.has_load = False
        self._stack, self._directory, self._source = stack, directory, source
        self._application = Application(self.server.url, directory, self.version, "driver")
        self._app = stack.enter_context(self._application.app)
        self._rng = random.Random(f"load {seed}")  # Not the steps' generator, because its use depends on timing.
        self._numbers, self._worker_numbers = itertools.count(1), itertools.count(1)
        self._ids: dict[Job, str] = {}
        self._unfinished: set[Job] = set()
        self._dead: set[Job] = set()
        self._last_nodes: set[int] = set()
        finish_marker(directory, 0).parent.mkdir()

    # Workers and the server

    def start_worker(self) -> None:
        name = f"worker-{next(self._worker_numbers)}-v{self.version}"
        settings = {"URL": self.server.url, "DIRECTORY": self._directory, "VERSION": self.version, "NAME": name}
        environment = {f"CHAOS_{key}": str(value) for key, value in settings.items()}
        arguments = ["tests.chaos.deploy.worker_app:app", *(f"--{key}={value}" for key, value in _OPTIONS.items())]
        self.workers.append(Worker(name, self._directory, arguments, environment, source=self._source))
        self._stack.callback(self.workers[-1].kill)

    def started_pids(self, worker: Worker) -> set[int]:
        """Return the worker processes that a command has ever brought up."""
        log = worker.log.read_text() if worker.log.exists() else ""
        return {int(pid) for pid in re.findall(r"\(pid (\d+)\) started", log)}

    def wait_for_workers(self) -> None:
        """Wait until each command has one worker process, which has started."""

        def is_steady(worker: Worker) -> bool:
            processes = worker.processes()[1:]
            return len(processes) == 1 and processes[0].pid in self.started_pids(worker)

        self.wait(lambda: all(map(is_steady, self.workers)), "the workers to start")

    def remove_worker(self, worker: Worker) -> None:
        self.wait(lambda: not worker.is_alive, f"{worker.name} to exit")
        self.workers.remove(worker)

    @contextmanager
    def fault(self, fault: Fault, workers: Sequence[Worker]) -> Iterator[None]:
        self.history.append(FaultBegan(fault, tuple(worker.name for worker in workers)))
        yield
        self.history.append(FaultEnded())

    def restart_server(self) -> None:
        with self.fault("restart", self.workers):
            self.server.kill()
            self.server.start()
        self._unfinished.clear()
        self._last_nodes.clear()

    def create_runtime_schedule(self) -> None:
        message = self._application.tasks[RUNTIME_SCHEDULE].message()
        self._app.schedule(RUNTIME_SCHEDULE, message, every=TICK_MS / 1000)

    def expect_declarations(self) -> None:
        """Wait until the limit and the schedules of the current version are in effect."""

        def read_rate() -> float | None:
            rate = self._app.jobs(LIMITED_QUEUE).get_limits().rate
            return rate.count if rate else None

        has_limit = self.poll(lambda: read_rate() == RATES[self.version])
        self.history.append(Deployed(self.version, RATES[self.version] if has_limit else read_rate()))
        for _ in range(8):  # More than the limit lets start at once.
            self.enqueue(self._rng.choice(["default", "thread", "coroutine"]), queue=LIMITED_QUEUE)
        # Late enough for a schedule that should have stopped to show itself.
        due = TicksDue((*SCHEDULES[self.version], RUNTIME_SCHEDULE), time.time() + 2 * TICK_MS / 1000)
        self._expect(due, lambda: not find_silent_schedules(self.history.read(), due))

    # Jobs

    def enqueue(self, kind: Kind, behavior: Behavior = "succeed", **fields: Any) -> Job:
        fields.setdefault("queue", "processes" if kind == "process" else "main")
        job = Job(next(self._numbers), kind, behavior, **fields)
        self._send(job)
        return job

    def let_finish(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            finish_marker(self._directory, job.number).touch()

    def cancel(self, job: Job) -> None:
        self.history.append(Cancelling(job.number))
        self._app.jobs(job.queue).cancel(self._ids[job])

    def retry_dead(self, jobs: Iterable[Job]) -> None:
        for job in self._dead.intersection(jobs):
            self.history.append(Retrying(job.number))
            self._app.jobs(job.queue).reprocess(self._ids[job], reset_attempts=True)
            self._dead.remove(job)
            self._unfinished.add(job)

    def expect_starts(self, jobs: Sequence[Job]) -> dict[Job, Worker]:
        """Wait until jobs have started, and return where."""
        due = StartsDue(tuple(job.number for job in jobs))
        self._expect(due, lambda: not find_unstarted(self.history.read(), due))
        names = {event.job: event.worker for event in self.history.read() if isinstance(event, Started)}
        return {job: worker for job in jobs for worker in self.workers if worker.name == names[job.number]}

    def wait_for_jobs(self, jobs: Sequence[Job]) -> None:
        self.wait(lambda: self._unfinished.isdisjoint(jobs), f"jobs {[job.number for job in jobs]} to finish")

    def drain(self) -> None:
        """Stop the load and wait for every job and workflow. The checker reports those that do not finish."""

        def is_drained() -> bool:
            events = self.history.read()
            returned = {event.attempt for event in events if isinstance(event, Ended) and event.outcome == "returned"}
            done = {event.job for event in events if isinstance(event, Started) and event.attempt in returned}
            return not self._unfinished and self._last_nodes <= done

        self.has_load = False
        self.poll(is_drained)

    def unfinished_jobs(self) -> list[Job]:
        return sorted(self._unfinished, key=lambda job: job.number)

    # Waiting

    def poll(self, condition: Callable[[], object], timeout_s: float = _PATIENCE_S) -> bool:
        """Keep the load going until a condition holds, and return whether it did in time."""
        for _ in range(round(timeout_s / _POLL_S)):  # Counts rounds, so a slow machine gets more time.
            if condition():
                return True
            if self.has_load and len(self._unfinished) < _MAX_UNFINISHED:
                self._add_load()
            time.sleep(_POLL_S)
            self._record_finished()
        return False

    def pause(self, seconds: float) -> None:
        self.poll(lambda: False, seconds)

    def wait(self, condition: Callable[[], object], description: str) -> None:
        if not self.poll(condition):
            self._abort(description)

    def _expect(self, due: StartsDue | TicksDue, condition: Callable[[], object]) -> None:
        is_met = self.poll(condition)
        self.history.append(due)
        if not is_met:
            self._abort(type(due).__name__)

    def _abort(self, description: str) -> NoReturn:
        self.history.append(TimedOut(description))
        self.history.read()
        with suppress(OSError):
            statuses = [
                f"{job}: {self._application.task(job).handle(self._ids[job]).status()}\n"
                for job in self.unfinished_jobs()
            ]
            (self._directory / "unfinished.txt").write_text("".join(statuses))
        raise AbortedError

    def _record_finished(self) -> None:
        for queue in QUEUES:
            jobs = [job for job in self._unfinished if job.queue == queue]
            rows = self._app.jobs(queue).get_jobs([self._ids[job] for job in jobs]) if jobs else []
            for job, row in zip(jobs, rows, strict=True):
                if not isinstance(row, StoredJob):
                    self.history.append(Finished(job.number))
                elif row.state is StoredState.DEAD:
                    self.history.append(
                        Finished(job.number, (row.last_error or "").partition("\n")[0], row.attempts - row.uncounted)
                    )
                    self._dead.add(job)
                else:
                    continue
                self._unfinished.remove(job)

    def _send(self, job: Job, *arguments: object) -> None:
        handle = self._application.task(job).enqueue(job, *arguments)
        if handle.is_new:
            self._ids[job] = str(handle.job_id)
            self._unfinished.add(job)
            self.history.append(Enqueued(job, self._ids[job]))

    def _add_load(self) -> None:
        rng = self._rng

        def create(kind: Kind, behaviors: Sequence[Behavior] = ("succeed",), **fields: Any) -> Job:
            return Job(next(self._numbers), kind, rng.choice(behaviors), rng.choice(QUEUES[:2]), **fields)

        choice = rng.random()
        if choice < 0.7:
            job = create(rng.choice(_LOAD_KINDS), _LOAD_BEHAVIORS, max_attempts=rng.randint(1, 3))
            self._send(job)
            if rng.random() < 0.1:
                self.cancel(job)
        elif choice < 0.85:
            key = rng.randrange(2)
            for _ in range(2):
                self._send(Job(next(self._numbers), "unique", rng.choice(["succeed", "flaky"]), key=key), key)
        elif choice < 0.93:
            child = create("default", ["succeed", "raise", "fail"], max_attempts=1)
            self.history.append(Enqueued(child))
            self._send(create("parent", max_attempts=3), child)
        else:
            first = create("thread", ["succeed", "flaky"])
            middle = [create(kind, after=(first.number,)) for kind in ("default", "coroutine")]
            last = create("coroutine", after=tuple(job.number for job in middle))
            self._send_workflow(first, middle, last)

    def _send_workflow(self, first: Job, middle: Sequence[Job], last: Job) -> None:
        def node(job: Job) -> Any:
            return self._application.task(job).node(job)

        self.history.append(*(Enqueued(job) for job in (first, *middle, last)))
        chain(node(first), group(*map(node, middle)), node(last)).enqueue()
        self._last_nodes.add(last.number)
