"""Runs echomq's pool and task processes in a simulation, in which only the operating system is replaced.

A task process is a thread of its worker's `Process`, so it shares that worker's faults, as in one container. It has its
own copy of the application, and so its own connections.
"""

import asyncio
import mmap
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

from echomq import EchoMQ
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.telemetry.stats import MemoryUse
from echomq.features.task_processes import scaler
from echomq.features.task_processes.child import attempt, kept_attempts, lifespans, process_main
from echomq.features.task_processes.child.channel import WorkerChannel
from echomq.features.task_processes.child.loading import TaskCache
from echomq.features.task_processes.ipc import INTERRUPT_SIGNAL, SHARED_CRASH_DUMP
from echomq.features.task_processes.task_process import TaskProcess
from echomq.wiring import worker
from tests.simulator.world.kernel import Thread, WaitQueue, current_thread
from tests.simulator.world.network import EventLoop, Network

_START_S = 0.05
_SIZE = 50 * 2**20
_MACHINE = SimpleNamespace(  # It has memory to spare, and its jobs only wait.
    available_memory=lambda _: None,
    count_spare_files=lambda: None,
    list_children=dict,
    list_descendants=lambda *_: [],
    resident_bytes=lambda _: _SIZE,
    is_computing=lambda *_: False,
    find_gpu=lambda _: None,
    cpu_wait_s=lambda _: 0.0,
)


class _Child:
    """One task process. Stands for its `Popen`, for its end of the socket and for the worker's transport."""

    def __init__(self, create_app: Callable[[], EchoMQ], on_kill: Callable[[Thread], None]) -> None:
        parent = current_thread()
        self.flags = mmap.mmap(-1, SHARED_CRASH_DUMP.stop)
        self.returncode: int | None = None
        self.on_interrupt: Callable[[], object] = lambda: None
        self._create_app, self._on_kill = create_app, on_kill
        self._loop = asyncio.get_running_loop()
        self._input, self._has_ended_input, self._is_closing = b"", False, False
        self._readers = WaitQueue()
        self.thread = parent.kernel.spawn(parent.process, self._main, is_daemon=True)
        self.pid = 1_000_000 + self.thread.ident
        self.worker_end = _SimulatedTaskProcess(self)
        self.worker_end.connection_made(cast("asyncio.Transport", self))

    def _main(self) -> None:
        self.thread.block(_START_S)
        app = self._create_app()
        loader = SimpleNamespace(load_app=lambda: app, load=import_module)
        process_main.serve(WorkerChannel(cast("Any", self), self.flags), TaskCache(cast("Any", loader)))
        self._exit(0)

    def _exit(self, returncode: int) -> None:
        self.returncode = returncode
        self._call_worker(self.close)

    def _call_worker(self, callback: Callable[..., object], *args: object) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *args)

    # The process

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, _timeout: float | None = None) -> int | None:
        return self.returncode

    def kill(self) -> None:
        if self.returncode is None:
            self.thread.kill()
            self._on_kill(self.thread)
            self._exit(-signal.SIGKILL)

    # Its end of the socket

    def recv(self, _size: int) -> bytes:
        self._readers.wait_for(lambda: self._input or self._has_ended_input, None)
        data, self._input = self._input, b""
        return data

    def sendall(self, data: bytes) -> None:
        self._call_worker(self._deliver, bytes(data))

    # The worker's end

    def _deliver(self, data: bytes) -> None:
        if not self._is_closing:
            self.worker_end.data_received(data)

    def write(self, data: bytes) -> None:
        self._input += data
        self._readers.notify_all()

    def write_eof(self) -> None:
        self._has_ended_input = True
        self._readers.notify_all()

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._call_worker(self.worker_end.connection_lost, None)

    abort = close


class _SimulatedTaskProcess(TaskProcess):
    def __init__(self, child: _Child) -> None:
        pipe = SimpleNamespace(close=lambda: None)
        super().__init__(cast("Any", SimpleNamespace(popen=child, liveness_pipe=pipe)), child.flags, 0)
        self._child = child

    def __hash__(self) -> int:  # The pool keeps its processes in sets.
        return self._child.pid

    @property
    def is_alive(self) -> bool:
        return self._child.returncode is None

    @property
    def waits_for_worker(self) -> bool:
        return False

    def _kill(self) -> None:
        self._child.kill()

    def _signal(self, signum: int) -> None:
        """Unlike a stop in a thread, a signal also ends a blocking call."""
        if signum == INTERRUPT_SIGNAL and self.is_alive:
            self._child.on_interrupt()
            self._child.thread.wake()


class _HookThread:
    """Stands for a `ThreadPoolExecutor`, whose threads the interpreter would try to join at its exit."""

    def __init__(self, *_args: object, **_kwargs: object) -> None:
        pass

    def submit(self, function: Callable[..., object], *args: object) -> Future[object]:
        future, parent = Future[object](), current_thread()
        parent.kernel.spawn(parent.process, lambda: future.set_result(function(*args)), is_daemon=True)
        return future


@contextmanager
def simulated_task_processes(
    network: Network, create_app: Callable[[], EchoMQ], on_kill: Callable[[Thread], None]
) -> Iterator[None]:
    """Replace the system calls. `create_app` is called in each new task process, and `on_kill` gets its thread."""
    children: dict[Thread, _Child] = {}

    async def start(*_args: object, **_kwargs: object) -> TaskProcess:
        child = _Child(create_app, on_kill)
        children[child.thread] = child
        return child.worker_end

    @contextmanager
    def guard_signals(job: ActiveJob, flags: mmap.mmap) -> Iterator[None]:
        child = children[current_thread()]
        child.on_interrupt = partial(copy_context().run, attempt._receive_interrupt, job, flags)
        try:
            attempt._receive_interrupt(job, flags)
            yield
        finally:
            child.on_interrupt = lambda: None

    cpu = SimpleNamespace(programs=0, start=float, lap=float)
    folder = SimpleNamespace(remember=lambda: None, restore=lambda: None)
    with ExitStack() as stack:
        for owner, replacements in (
            (TaskProcess, {"start": start}),
            (worker, {"check_process_tasks": lambda _: None}),  # These processes need not import their tasks.
            (scaler, {"machine": _MACHINE, "read_memory": lambda _: MemoryUse(_SIZE, _SIZE, _SIZE)}),
            (scaler, {"available_cpus": lambda: 2, "TASK_PROCESS_BYTES": {}}),
            (lifespans, {"new_event_loop": lambda: EventLoop(network)}),
            (kept_attempts, {"ThreadPoolExecutor": _HookThread}),
            (attempt, {"_SignalGuard": guard_signals}),
            (attempt, {"reaped_usage": int, "has_zombie": bool, "_report_commits": lambda *_: None}),
            (process_main, {"_CpuMeter": lambda: cpu, "allocated_bytes": int, "_WorkingDirectory": lambda: folder}),
        ):
            stack.enter_context(patch.multiple(owner, **replacements))
        yield
