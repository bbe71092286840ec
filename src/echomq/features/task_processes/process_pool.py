"""The worker's pool of subprocesses for tasks with `executor="process"`. The subprocess side is in `process_main`.

The worker calls `ProcessPool.acquire` for each such job. The job waits in line if all processes are busy, and then
takes an idle process or starts a new one. The process imports the task if necessary, runs the attempt and is released.
`TaskProcess` is the worker's end of one process.

The standard library's pools cannot kill a single task, and break entirely when one process dies. Here each process has
its own socket and its own Unix session. A crash fails only one attempt. When a job is interrupted, the pool kills the
whole session, including any programs that the task started.

A job that cannot get a process does not lose an attempt. It is *released*, which returns it to the queue now, or
*deferred*, which returns it after a delay.
"""

import asyncio
import contextlib
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, Protocol

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import run_in_thread
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.platforms import IS_WINDOWS, describe_unsupported
from echomq._utils.remote_errors import rebuild_exception
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.tasks.definition import TaskKind
from echomq.engine.tasks.registry import TaskRegistry
from echomq.engine.worker.attempt.outcome import DeferAction, EndAttempt
from echomq.engine.worker.job_table import JobTable, TableField
from echomq.engine.worker.log import LOG
from echomq.engine.worker.log_delivery import find_rotating_files, warn_about_shared_files
from echomq.engine.worker.stats import TASK_PROCESS_BYTES, private_bytes
from echomq.errors import EchoMQError, InvalidTaskError, TaskProcessExitedError, UsageError
from echomq.features.task_processes import task_process
from echomq.features.task_processes.fork_server import ForkClient
from echomq.features.task_processes.ipc import (
    LoadRequest,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    find_task,
)
from echomq.features.task_processes.subprocesses import (
    available_cpus,
    current_directory,
)
from echomq.features.task_processes.task_process import TaskProcess

_SPAWN_RETRY_DELAY_S: Final = 1.0
"""How long a job keeps its slot after a failed spawn, so that the worker does not defer a whole queue at once."""
_NO_PROCESS_DEFER_MS: Final = 5_000
_MIN_MEMORY_PAUSE_S: Final = 1.0
_MAX_MEMORY_PAUSE_S: Final = 10.0
_MEMORY_PAUSE_FACTOR: Final = 20
"""Measuring takes time in proportion to the memory, so the pause after it is this many times as long."""
_FETCH_PAUSE_S: Final = 1.0
"""After a job gives up waiting for a process, how long a full pool stops the claims that look for other tasks' jobs."""
_SHORT_JOB_S: Final = 0.02
"""Process jobs are only prefetched while the latest one took less than this."""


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


class Waiter(Protocol):
    """A job that needs a process. Unless it is withdrawn, its last call is `on_process` or `on_error`."""

    load: LoadRequest
    """The task that the process must have imported."""

    def on_loading(self) -> None:
        """Learn that the job waits for a process to start or to import its task, and not for other jobs."""

    def on_process(self, process: TaskProcess) -> None:
        """Take a process, which must later be passed to `ProcessPool.release` or `ProcessPool.discard`."""

    def on_error(self, error: BaseException) -> None:
        """Learn that the job gets no process, because none could start or import its task."""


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
        can_run_exclusive: Whether any task process can run the jobs of tasks that name no executor.
        missing_tasks: The names of such tasks that the application of a task process lacks.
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
        self.can_run_exclusive = True
        self.missing_tasks: set[str] = set()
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
        self.busy = 0  # The jobs that have a process, or are getting one.
        self._loop = asyncio.get_running_loop()
        self._fetch_pause: asyncio.TimerHandle | None = None
        self._listeners: list[Callable[[], None]] = []
        self._line: OrderedDict[Waiter, None] = OrderedDict()  # The jobs that wait for a full pool, oldest first.
        self._loading: dict[Waiter, asyncio.Task[TaskProcess]] = {}
        self._is_serving = False
        self._processes: set[TaskProcess] = set()
        self._idle: list[TaskProcess] = []
        self._exiting: dict[asyncio.Task[None], TaskProcess] = {}
        self._is_stopping = self._is_asked_to_stop = self._is_closed = False
        self._log_throttle = LogThrottle()

    @property
    def pids(self) -> list[int]:
        """The ids of the pool's processes."""
        return [process.pid for process in self._processes]

    def resize(self, size: int, *, max_ready: int) -> None:
        """Change the number of processes, and how many are kept ready. Surplus ones exit as soon as they are idle."""
        while self._idle and len(self._processes) > size:
            self._retire(self._idle.pop(0))
        min_size = min(max_ready, size) if self._loads else 0
        if (size, min_size) != (self.size, self._min_size):
            self.size, self._min_size = size, min_size
            self._end_turn(0)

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
        free = self.size - self.busy - len(self._line) - unidentified
        if free > 0:
            return free
        return 0 if only_processes or unidentified or self._fetch_pause is not None else 1

    def acquire(self, waiter: Waiter) -> None:
        """Give a job a process that has imported its task. If an idle process has, that happens before this returns."""
        self._line[waiter] = None
        self._serve()

    def withdraw(self, waiter: Waiter) -> None:
        """Forget a job that is still waiting for a process."""
        if waiter in self._line:  # Usually it has waited too long and is being released, so claim fewer jobs.
            del self._line[waiter]
            self.has_short_jobs = False
            self._fetch_pause = self._fetch_pause or self._loop.call_later(_FETCH_PAUSE_S, self._resume_fetching)
            self._notify_listeners()
        elif (task := self._loading.pop(waiter, None)) is not None:
            task.cancel()

    def release(self, process: TaskProcess) -> None:
        """Take back a process that runs no job, and pass it to the next job unless it has to be replaced."""
        self.has_short_jobs = SYSTEM_CLOCK.monotonic() - process.sent_at < _SHORT_JOB_S
        # An interrupt raises an exception at any point of the task, which may have left the process's state corrupt.
        if process.flags[SharedFlag.IS_INTERRUPTED]:
            self._discard(process)
        elif process.job_count == self._max_jobs or not process.has_standard_streams:
            self._retire(process)
        else:
            self._idle.append(process)
            if self._waiting:
                self._changed.set()
        self._end_turn()

    def discard(self, process: TaskProcess) -> None:
        """Kill a process that a job has acquired."""
        self._discard(process)
        self._end_turn()

    def _end_turn(self, count: int = 1) -> None:
        self.busy -= count
        if self._line:
            self._serve()
        if len(self._processes) < self._min_size:
            self._replenish()
        self._notify_listeners()

    def _serve(self) -> None:
        """Hand processes to the oldest waiters."""
        if self._is_serving:  # A waiter has released its process at once, for example because its job has expired.
            return
        self._is_serving = True
        try:
            while self._line and self.busy < self.size:
                waiter, process = self._line.popitem(last=False)[0], self._pop_idle()
                self.busy += 1
                if process is not None and waiter.load.task_name in process.loaded_tasks:
                    waiter.on_process(process)
                else:
                    self._grow(waiter, process)
        finally:
            self._is_serving = False

    def _grow(self, waiter: Waiter, idle: TaskProcess | None) -> None:
        """Have the `idle` process import a job's task, or else the next process to start."""

        async def load() -> TaskProcess:
            process = idle or await self._wait_for_idle()
            if process is None or waiter.load.task_name not in process.loaded_tasks:
                process = await self._load(waiter.load, process)
            return process

        def hand_over(task: asyncio.Task[TaskProcess]) -> None:
            is_waiting = self._loading.pop(waiter, None) is not None
            if (error := asyncio.CancelledError() if task.cancelled() else task.exception()) is None:
                (waiter.on_process if is_waiting else self.release)(task.result())
                return
            if idle in self._processes:  # The task was cancelled before it began.
                self._idle.append(idle)
            self._end_turn()
            if is_waiting:
                waiter.on_error(error)

        self._loading[waiter] = task = asyncio.create_task(load(), context=Context())
        task.add_done_callback(hand_over, context=Context())
        waiter.on_loading()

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
            await asyncio.wait(
                self._exiting, timeout=task_process.GRACEFUL_EXIT_TIMEOUT_S + task_process.LIVENESS_INTERVAL_S
            )

    def close(self) -> None:
        """Kill and reap all processes. Idempotent."""
        self._is_closed = True
        self._min_size = 0
        self._listeners.clear()
        for task in filter(None, (self._measuring, *self._starting, *self._loading.values())):
            with contextlib.suppress(RuntimeError):  # The event loop is already closed.
                task.cancel()
        for process in (*self._processes, *self._exiting.values()):
            process.close()
        for process in (*self._processes, *self._exiting.values()):
            with contextlib.suppress(subprocess.TimeoutExpired):  # It is blocked in the kernel and will exit later.
                process.wait_finished(task_process.EXIT_TIMEOUT_S)
        self._processes.clear()
        self._idle.clear()

    def _replenish(self) -> None:
        """Start processes until there are `_min_size`. A failed start is not retried until the next job ends."""
        if not self._is_stopping:
            busy = self.busy - self._waiting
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

    async def _wait_for_idle(self) -> TaskProcess | None:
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

    async def _load(self, request: LoadRequest, idle: TaskProcess | None) -> TaskProcess:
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
        if result.is_missing and request.task_name not in self.missing_tasks:
            self.missing_tasks.add(request.task_name)
            message = "Task %s runs in the worker process, one job at a time, because task processes do not register it"
            LOG.warning(message, request.task_name)
        process.loaded_tasks.add(request.task_name)
        warn_about_shared_files(file for file in result.rotating_files if file in find_rotating_files())
        return process

    def _pop_idle(self) -> TaskProcess | None:
        while self._idle:
            process = self._idle.pop()
            if process.is_connected:
                process.has_been_idle = True
                return process
            self._discard(process)
        return None

    async def _spawn(self) -> TaskProcess | None:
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
        if self._is_stopping:
            self.announce_shutdown()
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

    def _discard(self, process: TaskProcess) -> None:
        """Kill a process and reap it in the background."""
        process.forget_request()
        process.close()
        self._remove(process, process.await_finished())

    def _retire(self, process: TaskProcess) -> None:
        """Stop an idle process gracefully in the background."""
        self._remove(process, process.stop())

    def _remove(self, process: TaskProcess, exited: Coroutine[Any, Any, None]) -> None:
        self._processes.discard(process)
        waiter = asyncio.create_task(exited)
        self._exiting[waiter] = process
        waiter.add_done_callback(self._exiting.pop)


async def _refuse_update(_request: UpdateRequest) -> UpdateReply:
    return UpdateReply(error="Cannot update a job after its task has returned.")
