"""The worker's pool of subprocesses for tasks with `executor="process"`. The subprocess side is in `process_main`.

The worker calls `ProcessPool.run` for each such job. The job waits in line if all processes are busy, and then takes an
idle process or starts a new one. The process imports the task if necessary, runs the attempt and returns to the pool.
`TaskProcess` is the worker's end of one process.

The standard library's pools cannot kill a single task, and break entirely when one process dies. Here each process has
its own socket and its own Unix session. A crash fails only one attempt. When a job is interrupted, the pool kills the
whole session, including any programs that the task started.

A job that cannot get a process does not lose an attempt. It is *released*, which returns it to the queue now, or
*deferred*, which returns it after a delay.
"""

import asyncio
import contextlib
import math
import mmap
import os
import signal
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, Self, cast

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import DeadlockError
from echomq._utils.event_loop import run_in_thread
from echomq._utils.framing import FrameBuffer, encode_frame
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.platforms import IS_WINDOWS, describe_unsupported
from echomq._utils.remote_errors import rebuild_exception
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK, ResultWait
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.tasks.definition import TaskKind
from echomq.engine.tasks.registry import TaskRegistry
from echomq.engine.worker.attempt.expiry import StartDeadline
from echomq.engine.worker.attempt.outcome import DeferAction, EndAttempt, ReleaseAction
from echomq.engine.worker.attempt.state import StopReason
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.job_table import JobTable, TableField, create_anonymous_file
from echomq.engine.worker.log import LOG
from echomq.engine.worker.log_delivery import find_rotating_files, warn_about_shared_files
from echomq.engine.worker.stats import TASK_PROCESS_BYTES, private_bytes
from echomq.errors import EchoMQError, InvalidTaskError, TaskProcessExitedError, UsageError
from echomq.features.task_processes import process_main  # Its `INTERRUPT_SIGNAL` cannot be imported on Windows.
from echomq.features.task_processes.debugging import describe_crash
from echomq.features.task_processes.fork_server import UNKNOWN_RETURNCODE, ForkClient, ForkedChild
from echomq.features.task_processes.ipc import (
    SHARED_CRASH_DUMP,
    SHARED_STACK,
    SHARED_STOP_REASON,
    LoadRequest,
    ProcessMessage,
    RunRequest,
    RunResult,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    WaitReport,
    read_shared,
    write_shared,
)
from echomq.features.task_processes.process_main import PROCESS_MARKER, find_task, main
from echomq.features.task_processes.subprocesses import (
    ChildInterpreter,
    Launch,
    available_cpus,
    current_directory,
    kill_session,
)
from echomq.protocol.ids import JobId

_StartHandler = Callable[["TaskProcess"], Awaitable[None]]
_UpdateHandler = Callable[[UpdateRequest], Awaitable[UpdateReply]]

_STARTUP_TIMEOUT_S: Final = 60.0
"""Time allowed for starting a process and importing the task. It does not count toward the task's timeout."""
_SETUP_FACTOR: Final = 4
"""The startup timeout grows by this multiple of the worker's own setup time, and by more if processes share a CPU."""
_EXIT_TIMEOUT_S: Final = 2.0
_GRACEFUL_EXIT_TIMEOUT_S: Final = 5.0
"""Time that an idle process gets for `on_process_stop`, its non-daemon threads and its atexit hooks."""
_EXIT_POLL_INTERVAL_S: Final = 0.005
"""Exits are polled, because no thread may be available to wait for them."""
_LIVENESS_INTERVAL_S: Final = 0.5
_SPAWN_RETRY_DELAY_S: Final = 1.0
"""How long a job keeps its slot after a failed spawn, so that the worker does not defer a whole queue at once."""
_NO_PROCESS_DEFER_MS: Final = 5_000
_STACK_TIMEOUT_S: Final = 1.0
_MIN_MEMORY_PAUSE_S: Final = 1.0
_MAX_MEMORY_PAUSE_S: Final = 10.0
_MEMORY_PAUSE_FACTOR: Final = 20
"""Measuring takes time in proportion to the memory, so the pause after it is this many times as long."""
_FETCH_PAUSE_S: Final = 1.0
"""After a job gives up waiting for a process, how long a full pool stops the claims that look for other tasks' jobs."""
_SHORT_JOB_S: Final = 0.02
"""Process jobs are only prefetched while the latest one took less than this."""

_decode_message: Final = msgspec.msgpack.Decoder(ProcessMessage).decode


def locate_app(app: object) -> str | None:
    """Return the application's `module:attribute` if the main script holds it, and so may have set it up."""
    main_module = sys.modules["__main__"]
    if getattr(main_module, "__file__", None) is None:
        return None
    return next((f"__main__:{name}" for name, value in vars(main_module).items() if value is app), None)


def check_process_tasks(registry: TaskRegistry) -> None:
    """Raise `InvalidTaskError` if a subprocess would be unable to import a process task, or `UsageError` on Windows."""
    for task in registry:
        if task.definition.kind is not TaskKind.PROCESS:
            continue
        if IS_WINDOWS:
            feature = f'executor="process", which task {task.name} uses,'
            raise UsageError(describe_unsupported(feature, "pass use_subprocesses=False to run it in a thread"))
        function = task.definition.function
        if (module := sys.modules.get(function.__module__)) is not None:
            find_task(module, function.__qualname__, task.name)


class ProcessPool:
    """Runs jobs in up to `size` subprocesses, which are reused. Without `start`, they are started on demand.

    A process is replaced after `max_jobs` jobs, and if a job is interrupted or closes a standard stream.

    Args:
        size: The maximum number of processes.
        app_target: The application that a fresh interpreter imports, as `module:attribute`.
        fork_server: With `--preload`, forks processes that already have the application. If the server cannot fork,
            the pool starts a fresh interpreter.
        setup_s: How long the import and the start hooks took in the worker. It extends the startup timeout.
        max_jobs: The number of jobs after which a process is replaced.
        on_directory_lost: Called when a process cannot start because the working directory has been deleted, and no
            new directory has taken its place.
        job_table: Shows whether the supervisor is replacing this worker process. During a replacement, an import that
            fails defers its job instead of failing the attempt.

    Attributes:
        has_short_jobs: Whether the latest job was short enough for others to be prefetched.
    """

    def __init__(
        self,
        size: int,
        *,
        app_target: str | None = None,
        fork_server: ForkClient | None = None,
        setup_s: float = 0.0,
        max_jobs: int | None = None,
        on_directory_lost: Callable[[], None] | None = None,
        job_table: JobTable | None = None,
    ) -> None:
        self.size = size
        self.has_short_jobs = False
        self._app_target = app_target
        self._fork_server = fork_server
        self._setup_s = setup_s * max(1, size / available_cpus())
        self._max_jobs = max_jobs
        self._directory = current_directory()
        self._on_directory_lost = on_directory_lost
        self._job_table = job_table
        self._min_size = 0  # How many processes are kept ready, even without jobs.
        self._loads: Sequence[LoadRequest] = ()  # The tasks that those processes import in advance.
        # The processes that are being started to reach `_min_size`, and not for a particular job.
        self._starting: set[asyncio.Task[Exception | None]] = set()
        self._waiting = 0  # The jobs that are waiting for one of the `_starting` processes.
        self._changed = asyncio.Event()
        self._measuring: asyncio.Task[None] | None = None
        self._demand = 0  # The jobs that are running or waiting for a process.
        self._loop = asyncio.get_running_loop()
        self._fetch_pause: asyncio.TimerHandle | None = None
        self._listeners: list[Callable[[], None]] = []
        # One future for each job that waits because the pool is full, oldest first. It resolves at that job's turn.
        self._line: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._processes: set[TaskProcess] = set()
        self._idle: list[TaskProcess] = []
        self._exiting: dict[asyncio.Task[None], TaskProcess] = {}
        self._is_stopping = self._is_asked_to_stop = self._is_closed = False
        self._log_throttle = LogThrottle()

    @property
    def pids(self) -> list[int]:
        """The ids of the pool's processes."""
        return [process.pid for process in self._processes]

    @property
    def busy(self) -> int:
        """The number of jobs that have a process, or are getting one."""
        return self._demand - len(self._line)

    def resize(self, size: int, *, max_ready: int) -> None:
        """Change the number of processes, and how many are kept ready. Surplus ones exit as soon as they are idle."""
        while self._idle and len(self._processes) > size:
            self._retire(self._idle.pop(0))
        min_size = min(max_ready, size) if self._loads else 0
        if (size, min_size) != (self.size, self._min_size):
            self.size, self._min_size = size, min_size
            self._pass_turns()
            self._replenish()

    async def start(self, count: int, loads: Sequence[LoadRequest]) -> None:
        """Keep `count` processes ready to run these tasks. Returns when they are, or when a shutdown begins.

        Raises:
            EchoMQError: A process failed to start or to import the application.
        """
        self._min_size, self._loads = min(count, self.size), loads
        self._replenish()
        starting = list(self._starting)
        while self._starting and not self._is_stopping:
            await self._wait_for_change()
            if error := next(filter(None, (task.result() for task in starting if task.done())), None):
                raise EchoMQError(
                    f"{error}. Each task process imports the application again, so move what can only be done once,"
                    " such as listening on a port, to a lifespan, and pass --processes 1."
                )
        await self._measure_memory()

    async def read_stacks(self) -> dict[str, str]:
        """Return the stacks of the running jobs by job id. Can be awaited in any thread."""
        busy = [process for process in self._processes.copy() if process.job_count and process not in self._idle]
        replies = await asyncio.gather(*(process.read_stack() for process in busy))
        return {job_id: stack for job_id, _, stack in (reply.partition("\n") for reply in replies)}

    def add_listener(self, callback: Callable[[], None]) -> None:
        """Register a function to call whenever `fetch_limit` may have increased."""
        self._listeners.append(callback)

    def fetch_limit(self, unidentified: int, *, only_processes: bool) -> int:
        """Return how many jobs to claim from a queue that has process tasks.

        The task of a job is only known after the claim. If the pool is full and the queue also has other tasks, the
        worker still claims one job at a time, so that the jobs of those tasks do not starve.

        Args:
            unidentified: The number of claimed jobs whose task is not known yet, and which may need a process.
            only_processes: Whether all tasks of the queue are process tasks.
        """
        free = self.size - self._demand - unidentified
        if free > 0:
            return free
        return 0 if only_processes or unidentified or self._fetch_pause is not None else 1

    async def run(
        self,
        request: RunRequest,
        *,
        on_started: _StartHandler,
        on_update: _UpdateHandler,
        start_deadline: StartDeadline | None = None,
        on_acquired: Callable[[], None] | None = None,
        on_result: Callable[[RunResult], None] | None = None,
    ) -> RunResult:
        """Run one attempt and return its result. Cancelling this call kills the process.

        Args:
            request: The attempt to run.
            on_started: Awaited once a process has imported the task, just before the request to call it. Receives
                the process.
            on_update: Handles the task's progress, output and checkpoints.
            start_deadline: When the job expires if it is still waiting for a process.
            on_acquired: Called when the job no longer has to wait for other jobs.
            on_result: Called with the process's result, even if that is a failure.

        Raises:
            EndAttempt: The task raised an exception, the job expired, or no process could run it.
            TaskProcessExitedError: The process died or corrupted its socket.
            EchoMQError: The process could not import the task.
        """
        turn = process = None
        self._demand += 1
        try:
            if self._demand > self.size:
                self._line[turn := self._loop.create_future()] = None
                await (turn if start_deadline is None else _wait_or_expire(turn, start_deadline))
            if on_acquired is not None:
                on_acquired()
            idle = self._pop_idle() or await self._wait_for_idle()
            if idle is None or request.task_name not in idle.loaded_tasks:
                assert request.load is not None
                idle = await self._load(request.load, idle)
            process = idle
            process.flags[SharedFlag.IS_STOPPING] = self._is_stopping
            process.flags[SharedFlag.IS_ASKED_TO_STOP] = self._is_asked_to_stop
            try:
                await on_started(process)
            # The attempt has ended before it used the process, for example because the job has expired. Keep the
            # process, or every job might expire while a new process starts.
            except EndAttempt:
                process = None
                self._idle.append(idle)
                self._changed.set()
                raise
            process.job_count += 1
            sent_at = SYSTEM_CLOCK.monotonic()
            result = await process.exchange(msgspec.structs.replace(request, load=None), on_update)
            self.has_short_jobs = SYSTEM_CLOCK.monotonic() - sent_at < _SHORT_JOB_S
            if on_result is not None:
                on_result(result)
        except BaseException:
            if process is not None:
                self._discard(process)
            raise
        else:
            self._put_back(process, request, result)
        finally:
            self._leave(turn)
            self._replenish()
        return result

    def _leave(self, turn: asyncio.Future[None] | None) -> None:
        """Take a job out of the line, or pass its turn to the next one."""
        self._demand -= 1
        # The job never got its turn. Usually it has waited too long and is being released, so claim fewer jobs.
        if turn is not None and turn in self._line:
            del self._line[turn]
            self.has_short_jobs = False
            self._fetch_pause = self._fetch_pause or self._loop.call_later(_FETCH_PAUSE_S, self._resume_fetching)
        self._pass_turns()

    def _pass_turns(self) -> None:
        while self._line and self.busy < self.size:
            # A job whose wait was cancelled is about to call `_leave`, which passes the turn on.
            if not (following := self._line.popitem(last=False)[0]).cancelled():
                following.set_result(None)
        self._notify_listeners()

    def _resume_fetching(self) -> None:
        self._fetch_pause = None
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for callback in self._listeners:
            callback()

    def announce_shutdown(self, *, is_requested: bool = False) -> None:
        """Tell the task processes of the shutdown. If the shutdown was requested, set their `Context.stopping`."""
        self._is_stopping = True
        self._is_asked_to_stop |= is_requested
        self._changed.set()
        for process in self._processes:
            process.flags[SharedFlag.IS_STOPPING] = True
            process.flags[SharedFlag.IS_ASKED_TO_STOP] = self._is_asked_to_stop

    async def stop_idle(self) -> None:
        """Let the idle processes exit gracefully, and wait a bounded time for them."""
        self._min_size = 0
        for task in self._starting:
            task.cancel()
        await asyncio.gather(*self._starting, return_exceptions=True)
        while self._idle:
            self._retire(self._idle.pop())
        if self._exiting:
            await asyncio.wait(self._exiting, timeout=_GRACEFUL_EXIT_TIMEOUT_S + _LIVENESS_INTERVAL_S)

    def close(self) -> None:
        """Kill and reap all processes. Idempotent."""
        self._is_closed = True
        self._min_size = 0
        self._listeners.clear()
        for task in filter(None, (self._measuring, *self._starting)):
            with contextlib.suppress(RuntimeError):  # The event loop is already closed.
                task.cancel()
        for process in (*self._processes, *self._exiting.values()):
            process.close()
        for process in (*self._processes, *self._exiting.values()):
            with contextlib.suppress(subprocess.TimeoutExpired):  # It is blocked in the kernel and will exit later.
                process.wait_finished(_EXIT_TIMEOUT_S)
        self._processes.clear()
        self._idle.clear()

    def _replenish(self) -> None:
        """Start processes until there are `_min_size`. A failed start is not retried until the next job ends."""
        if not self._is_stopping:
            busy = self._demand - self._waiting
            for _ in range(self._min_size - busy - len(self._idle) - len(self._starting)):
                task = asyncio.create_task(self._add_idle(), context=Context())
                self._starting.add(task)
                task.add_done_callback(self._starting.discard)
                task.add_done_callback(lambda _: self._changed.set())

    async def _add_idle(self) -> Exception | None:
        """Start a process and have it import the tasks. Returns the error if that fails."""
        process = None
        try:
            for load in self._loads:
                process = await self._load(load, process)
        except EndAttempt:  # `_spawn` has logged it.
            return OSError("The system refused to start a task process")
        except EchoMQError as error:
            LOG.error("Failed to start a task process: %s", error, exc_info=error.__cause__)
            return error
        assert process is not None
        # Jobs take from the end of the list, and should prefer a process that has run jobs and has warmer caches.
        self._idle.insert(0, process)
        return None

    async def _wait_for_idle(self) -> "TaskProcess | None":
        """Return the first process that is ready, or None if the caller has to start one."""
        self._waiting += 1
        try:
            while (process := self._pop_idle()) is None and self._waiting <= len(self._starting):
                await self._wait_for_change()
        finally:
            self._waiting -= 1
        return process

    async def _wait_for_change(self) -> None:
        """Wait until a process has become idle or failed to start, or a shutdown begins."""
        self._changed.clear()
        await self._changed.wait()

    async def _load(self, request: LoadRequest, idle: "TaskProcess | None") -> "TaskProcess":
        """Have the `idle` process import the task, or a new process if that is None, and return the process."""
        process = idle or await self._spawn() or self._pop_idle()
        if process is None:  # Another worker may have the resources to run the job.
            raise EndAttempt(DeferAction(_NO_PROCESS_DEFER_MS, cause=DeferCause(DeferReason.NO_PROCESS)))
        try:
            result = await process.exchange(request, _refuse_update)
        except BaseException as error:
            self._discard(process)
            if not (process.has_been_idle and isinstance(error, TaskProcessExitedError)):
                raise
            # A reused process has died. An earlier job may have broken it, so try again with a new process.
            return await self._load(request, None)
        if result.error is not None:
            # Do not reuse the process, because a second import would find half of the modules loaded.
            self._retire(process)
            if self._job_table is not None and self._job_table[TableField.IS_BEING_REPLACED]:
                # A deployment has changed the files in place, and may have broken them.
                waiting_for = DeferCause(DeferReason.NO_PROCESS, "the new release cannot be imported")
                raise EndAttempt(DeferAction(_NO_PROCESS_DEFER_MS, cause=waiting_for))
            if isinstance(cause := rebuild_exception(result.error), InvalidTaskError):
                raise cause
            raise EchoMQError(f"The import failed in a task process: {type(cause).__name__}: {cause!s:.500}") from cause
        process.loaded_tasks.add(request.task_name)
        warn_about_shared_files(file for file in result.rotating_files if file in find_rotating_files())
        return process

    def _put_back(self, process: "TaskProcess", request: RunRequest, result: RunResult) -> None:
        """Keep a process for the next job, or replace it. Then raise `EndAttempt` if the result is a failure."""
        # An interrupt raises an exception at any point of the task, which may have left the process's state corrupt.
        if process.flags[SharedFlag.IS_INTERRUPTED]:
            self._discard(process)
        elif process.job_count == self._max_jobs:
            self._retire(process)
        elif result.has_standard_streams:
            self._idle.append(process)
            self._changed.set()
        else:
            LOG.warning(
                "Replacing task process %d after job %s: the task closed a standard stream", process.pid, request.job_id
            )
            self._retire(process)
        if result.failure is not None:
            # A subprocess of the task has ended. `PROGRAMS` checks whether a shutdown signal explains the failure.
            if result.has_ended_program:
                PROGRAMS.record_end()
            raise EndAttempt(result.failure, result.error)

    def _pop_idle(self) -> "TaskProcess | None":
        while self._idle:
            process = self._idle.pop()
            if process.is_connected:
                process.has_been_idle = True
                return process
            self._discard(process)
        return None

    async def _spawn(self) -> "TaskProcess | None":
        """Start a process. If the system refuses, return None after a delay."""
        while len(self._exiting) > self.size:  # Slow exits must not let processes accumulate.
            await asyncio.wait(self._exiting, return_when=asyncio.FIRST_COMPLETED)
        if self._is_closed:
            raise asyncio.CancelledError("the worker has stopped")
        # Normally the process inherits the working directory. If a deployment has deleted that directory, use its path,
        # where a new directory may be by now.
        cwd = None if current_directory() else self._directory
        try:
            process = await TaskProcess.start(
                self._app_target, fork_server=self._fork_server, setup_s=self._setup_s, cwd=cwd
            )
        except OSError as error:
            hint = "Check the limits on open files, processes and memory (`ulimit -a`)."
            if cwd is not None and error.filename == cwd:
                hint = "The working directory has been deleted."
                if self._on_directory_lost is not None:
                    self._on_directory_lost()
            if self._log_throttle.should_log(str(error)):
                LOG.error(
                    "Failed to start a task process: %s. Jobs that need one are deferred without using an attempt. %s",
                    error,
                    hint,
                )
            await asyncio.sleep(_SPAWN_RETRY_DELAY_S)
            return None
        self._log_throttle.reset()
        self._processes.add(process)
        self._measuring = self._measuring or asyncio.create_task(self._keep_measuring(), context=Context())
        return process

    async def _keep_measuring(self) -> None:
        while True:
            started_at = SYSTEM_CLOCK.monotonic()
            await self._measure_memory()
            pause_s = (SYSTEM_CLOCK.monotonic() - started_at) * _MEMORY_PAUSE_FACTOR
            await asyncio.sleep(min(max(_MIN_MEMORY_PAUSE_S, pause_s), _MAX_MEMORY_PAUSE_S))

    async def _measure_memory(self) -> None:
        try:
            sizes = await run_in_thread(partial(private_bytes, self.pids))
        except RuntimeError:  # The system cannot start another thread.
            return
        TASK_PROCESS_BYTES.update((pid, sizes[pid]) for pid in self.pids if pid in sizes)

    def _discard(self, process: "TaskProcess") -> None:
        """Kill a process and reap it in the background."""
        process.close()
        self._remove(process, process.await_finished())

    def _retire(self, process: "TaskProcess") -> None:
        """Stop an idle process gracefully in the background."""
        self._remove(process, process.stop())

    def _remove(self, process: "TaskProcess", exited: Coroutine[Any, Any, None]) -> None:
        self._processes.discard(process)
        waiter = asyncio.create_task(exited)
        self._exiting[waiter] = process
        waiter.add_done_callback(self._exiting.pop)


class TaskProcess(asyncio.Protocol):
    """One subprocess and the worker's end of its socket.

    Attributes:
        flags: The memory that holds each `SharedFlag`.
        loaded_tasks: The names of the tasks that it has imported.
        job_count: The number of jobs that it has been given.
        has_been_idle: Whether it was taken from the idle list. If such a process dies, its current job need not be
            the cause.
    """

    def __init__(self, child: ChildInterpreter | ForkedChild, flags: mmap.mmap, setup_s: float) -> None:
        self.flags = flags
        self.loaded_tasks: set[str] = set()
        self.job_count = 0
        self.has_been_idle = False
        self._popen = child.popen
        self._liveness_pipe = child.liveness_pipe
        self._loop = asyncio.get_running_loop()
        self._frames = FrameBuffer()
        self._waiter: asyncio.Future[None] | None = None
        self._error: Exception | None = None  # Why no more messages will arrive.
        self._run_id = 0
        self._extra_startup_s = round(_SETUP_FACTOR * setup_s)
        self._startup_deadline = math.inf
        self._is_importing = False

    @classmethod
    async def start(
        cls, app_target: str | None, *, fork_server: ForkClient | None, setup_s: float, cwd: str | None
    ) -> Self:
        """Start a process. Raises `OSError` if the system is out of resources."""
        main_module = sys.modules["__main__"]
        kwargs = {
            "app_target": app_target,
            "main_file": getattr(main_module, "__file__", None),
            "main_package": getattr(main_module, "__package__", None),
        }
        with contextlib.ExitStack() as stack:
            flags_fd = create_anonymous_file("echomq-task-process")
            stack.callback(os.close, flags_fd)
            os.ftruncate(flags_fd, SHARED_CRASH_DUMP.stop)
            flags = mmap.mmap(flags_fd, 0)
            forked = None if fork_server is None else await fork_server.fork_task_process(flags_fd)
            child = forked or ChildInterpreter(
                f"{main.__module__}:main",
                PROCESS_MARKER,
                {**kwargs, "flags_fd": flags_fd},
                pass_fds=[flags_fd],
                launch=Launch(cwd=cwd),
            )
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(child.socket)
            on_failure.enter_context(child.liveness_pipe)
            on_failure.callback(child.popen.wait, _EXIT_TIMEOUT_S)
            on_failure.callback(child.popen.kill)
            _, process = await asyncio.get_running_loop().create_connection(
                lambda: cls(child, flags, setup_s), sock=child.socket
            )
            on_failure.pop_all()
        return process

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start monitoring the process."""
        self._transport = cast("asyncio.Transport", transport)
        self._monitor = self._loop.call_later(_LIVENESS_INTERVAL_S, self._check_liveness, context=Context())

    def data_received(self, data: bytes) -> None:
        """Pass the data to `exchange`."""
        self._frames.feed(data)
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        """Make `exchange` fail once it has read the remaining messages."""
        self._error = self._error or exc or EOFError()
        self._wake()

    @property
    def is_connected(self) -> bool:
        """Whether the socket is still open."""
        return not self._transport.is_closing()

    @property
    def pid(self) -> int:
        """The process id, which is also the session id."""
        return self._popen.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process is running. Avoids reaping it if possible, so that its session can still be killed."""
        if self._popen.returncode is None and hasattr(os, "waitid"):
            with contextlib.suppress(ChildProcessError):  # It was forked, or other code has already reaped it.
                return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        return self._popen.poll() is None

    async def exchange(self, request: LoadRequest | RunRequest, on_update: _UpdateHandler) -> RunResult:
        """Send a request, and answer messages until the result arrives. If this raises, discard the process."""
        self._run_id += 1
        self._is_importing = isinstance(request, LoadRequest)
        self.flags[SharedFlag.HAS_READ_REQUEST] = False
        self._startup_deadline = SYSTEM_CLOCK.monotonic() + _STARTUP_TIMEOUT_S + self._extra_startup_s
        try:
            self._send(msgspec.structs.replace(request, run_id=self._run_id))
            while True:
                while (message := self._pop_message()) is None:
                    self._waiter = self._loop.create_future()
                    await self._waiter
                if isinstance(message, RunResult):
                    self._is_importing = False
                    return message
                self._send(await (_check_deadlock(message) if isinstance(message, WaitReport) else on_update(message)))
        except (OSError, EOFError, ValueError, msgspec.DecodeError) as error:
            problem = await self._explain(error)
            if not self._is_importing and self.has_been_idle and not self.flags[SharedFlag.HAS_READ_REQUEST]:
                raise EndAttempt(ReleaseAction()) from None  # It broke while idle, which is not this job's fault.
            raise TaskProcessExitedError(problem, was_killed=self._popen.returncode == -signal.SIGKILL) from error

    def close(self) -> None:
        """Kill the session and close the socket."""
        TASK_PROCESS_BYTES.pop(self.pid, None)
        self._monitor.cancel()
        self._kill()
        self._liveness_pipe.close()
        with contextlib.suppress(RuntimeError):  # The event loop is already closed.
            self._transport.close()

    async def stop(self) -> None:
        """Ask an idle process to exit, kill whatever is left of its session after a timeout, and reap it."""
        try:
            with contextlib.suppress(OSError, RuntimeError):  # The socket is already closed.
                self._transport.write_eof()
            if not await self._exits_within(_GRACEFUL_EXIT_TIMEOUT_S):
                LOG.warning(
                    "Killing task process %d: a non-daemon thread or an exit hook is still running after %gs",
                    self.pid,
                    _GRACEFUL_EXIT_TIMEOUT_S,
                )
        finally:
            self.close()
        await self.await_finished()

    def wait_finished(self, timeout: float) -> None:
        """Wait for the process to exit, and reap it.

        Raises `subprocess.TimeoutExpired` after `timeout` seconds.
        """
        self._popen.wait(timeout)

    async def await_finished(self) -> None:
        """Asynchronous version of `wait_finished`."""
        while self._popen.poll() is None:  # noqa: ASYNC110 - there is no portable exit notification
            await asyncio.sleep(_EXIT_POLL_INTERVAL_S)

    def interrupt(self, reason: StopReason) -> None:
        """Ask the process to stop its running job, as for a timeout or a cancellation. Implements `JobProcess`."""
        if not self.flags[SharedFlag.IS_INTERRUPTED]:
            write_shared(self.flags, SHARED_STOP_REASON, f"{reason.event} {reason.message}")
            self.flags[SharedFlag.IS_INTERRUPTED] = True
            self._signal(process_main.INTERRUPT_SIGNAL)

    async def read_stack(self) -> str:
        """Return the contents of `SHARED_STACK`, or nothing if native code keeps the process from responding."""
        self.flags[SharedFlag.WANTS_STACK] = True
        self._signal(signal.SIGUSR1)
        deadline = SYSTEM_CLOCK.monotonic() + _STACK_TIMEOUT_S
        while self.flags[SharedFlag.WANTS_STACK]:
            if SYSTEM_CLOCK.monotonic() > deadline:
                return ""
            await asyncio.sleep(_EXIT_POLL_INTERVAL_S)
        return read_shared(self.flags, SHARED_STACK)

    def _signal(self, signum: int) -> None:
        if self._popen.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)

    async def _exits_within(self, seconds: float) -> bool:
        deadline = SYSTEM_CLOCK.monotonic() + seconds
        while self.is_alive and SYSTEM_CLOCK.monotonic() < deadline:  # noqa: ASYNC110 - see `await_finished`
            await asyncio.sleep(_EXIT_POLL_INTERVAL_S)
        return not self.is_alive

    def _kill(self) -> None:
        if self._popen.returncode is None:  # Once it is reaped, its id may belong to another process.
            kill_session(self.pid)

    def _send(self, message: LoadRequest | RunRequest | UpdateReply) -> None:
        if not self._transport.is_closing():
            self._transport.write(encode_frame(message))  # Needs no flow control, because the two sides take turns.

    def _pop_message(self) -> ProcessMessage | None:
        """Return the next message if it has arrived. Raise if it is invalid or never will."""
        if (body := self._frames.pop()) is None:
            if self._error is not None:
                raise self._error
            return None
        message: ProcessMessage = _decode_message(body)
        if message.run_id != self._run_id:
            raise ValueError(f"expected a message for run {self._run_id}, got run {message.run_id}")
        return message

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _check_liveness(self) -> None:
        """Make sure that reads end if the process hangs on startup, or exits while a fork keeps the socket open."""
        is_starting = self._is_importing or not self.flags[SharedFlag.HAS_READ_REQUEST]
        if not self.is_alive:
            # A fork that the task has made may hold the socket open. Killing the session closes the socket without
            # losing buffered messages.
            self._kill()
            # A fork that has left the session survives that, so also close this end.
            self._monitor = self._loop.call_later(_LIVENESS_INTERVAL_S, self._transport.abort)
        elif is_starting and SYSTEM_CLOCK.monotonic() > self._startup_deadline:
            self.connection_lost(TimeoutError())
        else:
            self._monitor = self._loop.call_later(_LIVENESS_INTERVAL_S, self._check_liveness)

    async def _explain(self, error: Exception) -> str:
        """Describe why an exchange failed. After a disconnect, wait for the exit and kill the rest of the session."""
        if isinstance(error, TimeoutError):
            return f"it did not start the task within {_STARTUP_TIMEOUT_S + self._extra_startup_s:g}s"
        if not isinstance(error, OSError | EOFError):
            return "it wrote invalid data to the worker's IPC socket"
        if not await self._exits_within(_EXIT_TIMEOUT_S):
            return "it closed the worker's IPC socket"
        self._kill()
        # A shutdown signal may have killed the process, which the worker does not count as the job's fault. `PROGRAMS`
        # only sees this process's own children by itself, and a fork is a child of the fork server.
        PROGRAMS.record_end()
        if (returncode := self._popen.wait()) == UNKNOWN_RETURNCODE:
            return "it exited"
        return f"it {describe_crash(returncode, read_shared(self.flags, SHARED_CRASH_DUMP))}"


async def _wait_or_expire(turn: asyncio.Future[None], deadline: StartDeadline) -> None:
    try:
        async with asyncio.timeout(deadline.remaining_s()):
            await turn
    except TimeoutError:
        raise EndAttempt(deadline.action("no task process became available in time")) from None


async def _refuse_update(_request: UpdateRequest) -> UpdateReply:
    return UpdateReply(error="Cannot update a job after its task has returned.")


async def _check_deadlock(report: WaitReport) -> UpdateReply:
    try:
        if (deadlock_check := DEADLOCK_CHECK.get()) is not None:
            wait = ResultWait(report.queue, JobId.parse(report.job_id), report.started_at, report.deadline)
            await deadlock_check.acheck(wait)
    except DeadlockError as error:
        return UpdateReply(exhausted_resource=error.resource, is_lane_deadlock=error.is_lane)
    return UpdateReply()
