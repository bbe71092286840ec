"""The workers and producers of a chaos run."""

import asyncio
import contextlib
import itertools
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Literal

import psutil

from echomq.cli.commands.run import worker as worker_command
from echomq.cli.main import run
from echomq.errors import EchoMQError
from echomq.features.sharding.router_sync import SyncQueueRouter
from echomq.protocol import sizes
from echomq.workflows import Workflow
from tests.chaos.application import FIRST_WITH_STEPS, PAUSED_LANE, Application, Settings
from tests.chaos.history import Accepted, Rejected, Submitted, Submitting
from tests.chaos.outbox import Outbox

_FORK_SERVER = multiprocessing.get_context("forkserver")
_FORK_SERVER.set_forkserver_preload([__name__, "echomq.cli.app", "echomq.supervisor.main"])
_ASYNC_CALLERS = 4
_SYNC_CALLERS = 2
_PAUSE_S = 0.05
_DELAY_S = 0.3
_WORKFLOW_PAUSE_S = 0.15
_STEPS_PAUSE_S = 0.1
_STEPS_DELAY_S = 0.7
"""A job with steps reaches the replicas well before it starts, so a failover can undo its claim and keep the job."""
_CUTS = (1, -2, -1, None)
"""Ends a submission after its first chunk of nodes, before its commit, before its pump, or before any delivery."""


class Worker:
    """An `echomq worker` command: a supervisor and its worker process.

    Importing echomq takes more CPU time than the rest of a run, so the supervisor is forked from a process that already
    has. The worker process starts as it always does.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        arguments: Sequence[str],
        environment: dict[str, str],
        *,
        source: Path | None = None,
    ) -> None:
        """Start the command. `source` is a directory with another `echomq` package to run it from."""
        self.name = name
        self.log = directory / f"{name}.log"
        self._process = _FORK_SERVER.Process(
            target=_run_worker_command, args=(self.log, arguments, environment, source)
        )
        self._process.start()

    @property
    def is_alive(self) -> bool:
        return self._process.is_alive()

    def processes(self, *, recursive: bool = False) -> list[psutil.Process]:
        """Return the supervisor, followed by its children or all of its descendants."""
        with contextlib.suppress(psutil.NoSuchProcess):
            if self.is_alive:
                supervisor = psutil.Process(self._process.pid)
                return [supervisor, *supervisor.children(recursive)]
        return []

    def send_signal(self, number: signal.Signals, *, tree: bool = True) -> None:
        """Signal every process, as if it had happened to their machine, or only the supervisor."""
        for process in self.processes(recursive=True)[: None if tree else 1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        self._process.join()


def _run_worker_command(log: Path, arguments: Sequence[str], environment: dict[str, str], source: Path | None) -> None:
    log_fd = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    for fd in (1, 2):
        os.dup2(log_fd, fd)
    for name in [name for name in os.environ if name.startswith("ECHOMQ_")]:
        del os.environ[name]
    os.environ.update(environment)
    sys.argv = ["echomq", "worker", *arguments]
    if source:
        os.environ["PYTHONPATH"] = ":".join(filter(None, [str(source.absolute()), environment.get("PYTHONPATH")]))
        os.execv(sys.executable, [sys.executable, "-m", *sys.argv])
    vars(worker_command)["exec_interpreter"] = lambda name, kwargs: os._exit(resolve_name(name)(**kwargs))
    run()


class KilledProducer:
    """A process that begins several submissions, and is killed when each has reached a different point."""

    def __init__(self, settings: Settings, numbers: Iterator[int]) -> None:
        self._process = _FORK_SERVER.Process(target=_submit_and_die, args=(settings, [next(numbers) for _ in _CUTS]))
        self._process.start()

    def wait(self) -> None:
        self._process.join(120)
        assert self._process.exitcode == -signal.SIGKILL, f"the producer's exit code is {self._process.exitcode}"

    def kill(self) -> None:
        self._process.kill()
        self._process.join()


def _submit_and_die(settings: Settings, numbers: Sequence[int]) -> None:
    application, local = Application(settings), threading.local()
    end = threading.Barrier(len(_CUTS), action=lambda: os.kill(os.getpid(), signal.SIGKILL))
    send = SyncQueueRouter.run_until_failure

    def send_part(self: SyncQueueRouter, calls: Sequence[Any]) -> None:
        assert len(calls) > 3, "each node must be drafted by a call of its own"
        send(self, calls[: local.cut])
        end.wait()

    def submit(number: int, cut: int | None) -> None:
        local.cut = cut
        shape, workflow = application.workflow(number)
        application.history.append(Submitting(number, shape, commits=cut in (-1, None), at=time.time()))
        try:
            with contextlib.suppress(EchoMQError):
                workflow.enqueue(name=str(number))
            end.wait()
        finally:
            end.abort()

    logging.disable()
    vars(sizes)["MAX_BATCH_SIZE"] = 1
    SyncQueueRouter.run_until_failure = send_part  # type: ignore[assignment, method-assign]
    threads = [threading.Thread(target=submit, args=pair) for pair in zip(numbers, _CUTS, strict=True)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


class Producer:
    """Enqueues from several callers until it is stopped.

    The sync and the async one enqueue single, batched, delayed and laned jobs, and workflows. The former adds jobs with
    steps. The third kind commits jobs to the outbox.
    """

    def __init__(
        self,
        settings: Settings,
        queues: Sequence[str],
        numbers: Iterator[int],
        workflow_numbers: Iterator[int],
        *,
        kind: Literal["sync", "async", "outbox"],
    ) -> None:
        self.name = settings.name
        self._application = Application(settings)
        self._queues = queues
        self._numbers = numbers
        self._workflow_numbers = workflow_numbers
        self.is_active = threading.Event()
        self.is_active.set()
        self._stopping = threading.Event()
        self._stopping_workflows = threading.Event()
        self._crashes: list[BaseException] = []
        plain = [partial(self._produce_sync, caller) for caller in range(_SYNC_CALLERS)]
        callers: dict[str, list[Callable[[], None]]] = {
            "sync": [*plain, self._submit_sync, self._produce_steps],
            "async": [lambda: asyncio.run(self._produce_concurrently())],
            "outbox": [self._commit],
        }
        self._threads = [threading.Thread(target=self._run, args=(caller,), daemon=True) for caller in callers[kind]]
        for thread in self._threads:
            thread.start()

    def stop_workflows(self) -> None:
        """Stop the work that takes longest to drain: workflows, steps and the outbox."""
        self._stopping_workflows.set()

    def stop(self) -> None:
        self.stop_workflows()
        self._stopping.set()

    def close(self) -> None:
        """Wait for the calls in progress, and raise any error that was not an `EchoMQError`."""
        self.stop()
        for thread in self._threads:
            thread.join(120)
            assert not thread.is_alive(), f"an enqueue call of {self.name} hangs"
        if self._crashes:
            raise self._crashes.pop()

    def _run(self, caller: Callable[[], None]) -> None:
        try:
            with self._application.app:
                caller()
        except BaseException as error:
            self._crashes.append(error)

    async def _produce_concurrently(self) -> None:
        async with self._application.app:
            await asyncio.gather(self._submit(), *map(self._produce, range(_ASYNC_CALLERS)))

    async def _produce(self, caller: int) -> None:
        for task, numbers, details in self._calls(caller):
            await self._wait_until_active()
            with self._recording(numbers, **details):
                await (task.aenqueue(*numbers) if len(numbers) == 1 else task.aenqueue_many(zip(numbers)))
            await asyncio.sleep(_PAUSE_S)

    async def _wait_until_active(self) -> None:
        if not self.is_active.is_set():
            await asyncio.to_thread(self.is_active.wait)

    def _produce_sync(self, caller: int) -> None:
        for task, numbers, details in self._calls(caller):
            self.is_active.wait()
            with self._recording(numbers, **details):
                task.enqueue(*numbers) if len(numbers) == 1 else task.enqueue_many(zip(numbers))
            time.sleep(_PAUSE_S)

    def _produce_steps(self) -> None:
        queues = self._application.settings.workflow_queues
        for number in itertools.count(FIRST_WITH_STEPS):
            task = self._application.tasks_with_steps[number % 2]
            self.is_active.wait()
            with self._recording([number], delay_s=_STEPS_DELAY_S):
                task.options(queue=queues[number // 2 % len(queues)], delay=_STEPS_DELAY_S).enqueue(number, time.time())
            if self._stopping_workflows.wait(_STEPS_PAUSE_S):
                return

    def _commit(self) -> None:
        outbox = Outbox(Path(self._application.settings.directory))
        outbox.install(self._application.app)
        for queue in itertools.cycle(self._queues):
            number, task = next(self._numbers), self._application.tasks[1].options(queue=queue, lane=PAUSED_LANE)
            self.is_active.wait()
            with self._recording([number], is_paused=True, uses_outbox=True), outbox.engine.begin():
                task.enqueue(number)
            if self._stopping_workflows.wait(_PAUSE_S):
                return

    async def _submit(self) -> None:
        while not self._stopping_workflows.is_set():
            await self._wait_until_active()
            with self._submitting() as (name, workflow):
                await workflow.aenqueue(name=name)
            await asyncio.sleep(_WORKFLOW_PAUSE_S)

    def _submit_sync(self) -> None:
        while not self._stopping_workflows.is_set():
            self.is_active.wait()
            with self._submitting() as (name, workflow):
                workflow.enqueue(name=name)
            self._stopping_workflows.wait(_WORKFLOW_PAUSE_S)

    @contextlib.contextmanager
    def _submitting(self) -> Iterator[tuple[str, Workflow[Any]]]:
        history, number = self._application.history, next(self._workflow_numbers)
        shape, workflow = self._application.workflow(number)
        history.append(Submitting(number, shape, at=time.time()))
        with contextlib.suppress(EchoMQError):
            yield str(number), workflow
            history.append(Submitted(number, at=time.time()))

    def _calls(self, step: int) -> Iterator[tuple[Any, list[int], dict[str, Any]]]:
        """Yield a task, its arguments and fields of `Accepted`. The periods are coprime, so all combinations occur."""
        while not self._stopping.is_set():
            step += 1
            delay_s = _DELAY_S if step % 11 == 0 else 0.0
            is_paused = step % 17 % 4 == 0
            task = self._application.tasks[step % 2].options(
                queue=self._queues[step % len(self._queues)],
                lane=PAUSED_LANE if is_paused else f"tenant-{step % 13}" if step % 7 < 3 else None,
                delay=delay_s or None,
            )
            numbers = [next(self._numbers) for _ in range(4 if step % 5 == 0 else 1)]
            yield task, numbers, {"delay_s": delay_s, "is_paused": is_paused}

    @contextlib.contextmanager
    def _recording(self, numbers: list[int], **details: Any) -> Iterator[None]:
        history, submitted_at = self._application.history, time.time()
        try:
            yield
        except EchoMQError as error:
            history.append(*(Rejected(number, self.name, repr(error), at=time.time()) for number in numbers))
        else:
            history.append(*(Accepted(n, self.name, submitted_at, **details, at=time.time()) for n in numbers))


@contextlib.contextmanager
def producer_log(path: Path) -> Iterator[None]:
    """Write this process's echomq log to a file for the duration of the block."""
    logger = logging.getLogger("echomq")
    with contextlib.closing(logging.FileHandler(path)) as handler:
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(threadName)s %(message)s"))
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)
