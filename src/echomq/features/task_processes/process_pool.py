"""The worker's pool of task processes. `task_process.py` is the worker's end of one process.

A job waits in line until any process is free. The pool starts its first process itself, and `scaler.py` decides on the
others. A process imports the job's task if necessary, runs the attempt and returns to the pool.

The standard library's pools cannot kill a single task, and break entirely when one process dies. Here each process has
its own socket and its own Unix session. A crash fails only one attempt. When a job is interrupted, the pool kills the
whole session, including any programs that the task started.

A job that cannot get a process does not lose an attempt. It is *released*, which returns it to the queue now, or
*deferred*, which returns it after a delay.
"""

import asyncio
import contextlib
import math
import os
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextvars import Context
from typing import Any, Final, Protocol

import msgspec

from echomq._failures.remote import rebuild_exception
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.platforms import IS_WINDOWS, describe_unsupported
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.tasks.registry import TaskRegistry
from echomq.engine.worker.attempt.outcome import DeferAction, EndAttempt, ReleaseAction
from echomq.engine.worker.job_table import JobTable, TableField
from echomq.engine.worker.telemetry.log import LOG
from echomq.errors import EchoMQError, InvalidTaskError, TaskProcessExitedError, UsageError
from echomq.features.task_processes import task_process
from echomq.features.task_processes.code_files import CodeFiles
from echomq.features.task_processes.fork_server import ForkClient
from echomq.features.task_processes.ipc import (
    LoadRequest,
    SharedFlag,
    find_task,
)
from echomq.features.task_processes.scaler import Scaler, ScalingOptions
from echomq.features.task_processes.scaling import Cap
from echomq.features.task_processes.subprocesses import (
    Launch,
    available_cpus,
    current_directory,
)
from echomq.features.task_processes.task_process import TaskProcess

_SPAWN_RETRY_DELAY_S: Final = 1.0
"""How long a job keeps its slot after a failed spawn, so that the worker does not defer a whole queue at once."""
_NO_PROCESS_DEFER_MS: Final = 5_000
_MIN_START_PAUSE_S: Final = 5.0
_MAX_START_PAUSE_S: Final = 3600.0
_MAX_OUTAGE_PAUSE_S: Final = 60.0
"""The longest pause if a process has started before, which suggests that the cause will pass."""
_FETCH_PAUSE_S: Final = 1.0
"""After a job gives up waiting for a process, how long the worker only claims jobs for free processes."""
_IS_EXITING_LIFESPANS: Final = SharedFlag.IS_EXITING_LIFESPANS  # A global is faster to look up than a member.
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
        if not task.definition.requires_process:
            continue
        if IS_WINDOWS:
            feature = f"A task process, which task {task.name} needs,"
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


class _StartPause:
    """The pause after failed starts. It doubles each time, because the cause may last, such as a port in use."""

    def __init__(self, max_s: float) -> None:
        self.failures = 0
        self._max_s = max_s
        self._ends_at = -math.inf

    @property
    def is_over(self) -> bool:
        return SYSTEM_CLOCK.monotonic() >= self._ends_at

    def record_failure(self) -> None:
        if self.is_over:  # Processes that were started together count once.
            pause_s = min(_MIN_START_PAUSE_S * 2 ** min(self.failures, 20), self._max_s)
            self._ends_at = SYSTEM_CLOCK.monotonic() + pause_s
            self.failures += 1


class ProcessPool:
    """Runs jobs in up to `size` subprocesses, which are started on demand and reused.

    A process is replaced after `max_jobs` jobs, and if a job is interrupted, closes a standard stream or belongs to a
    task with `reuse_process=False`.

    Args:
        size: The maximum number of processes.
        app_target: The application that a fresh interpreter imports, as `module:attribute`.
        fork_server: The template, or the server of `--preload`. If it cannot fork, the pool starts a fresh interpreter.
        setup_s: How long the import and the start hooks took in the worker. It extends the startup timeout.
        max_jobs: The number of jobs after which a process is replaced.
        on_directory_lost: Called when a process cannot start because the working directory has been deleted, and no
            new directory has taken its place.
        job_table: Shows whether the supervisor is replacing this worker process, and asks for that.
        code: The release that every process has to run. By default, a process imports whatever is on disk.
        environ: The variables from before the import, which a process that imports the application needs as they were.
        options: The other limits of the pool's growth.

    Attributes:
        idle: The processes that are ready and have no job. Jobs take the last one, which has the warmest caches.
        busy: The number of jobs that have a process.
        has_short_jobs: Whether the latest job was short enough for others to be prefetched.
        can_run_exclusive: Whether any task process can run the tasks that can fall back to the worker process.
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
        code: CodeFiles | None = None,
        environ: Mapping[str, str] | None = None,
        options: ScalingOptions | None = None,
    ) -> None:
        self.size = size
        self.has_short_jobs = False
        self.can_run_exclusive = True
        self.missing_tasks: set[str] = set()
        self._app_target = app_target
        self._fork_server = fork_server
        self._setup_s = setup_s * max(1, size / available_cpus())
        self._max_jobs = max_jobs
        self._environ = environ or {}
        self._directory = current_directory()
        self._on_directory_lost = on_directory_lost
        self._job_table = job_table
        self.code, self._checks_code = code or CodeFiles(), code is not None
        self._scaler = Scaler(self, options or ScalingOptions(), job_table)
        self._loads: Sequence[LoadRequest] = ()  # What each new process imports. With any, one process is kept ready.
        self._expected_bytes: int | None = None
        self._starting: set[asyncio.Task[BaseException | None]] = set()
        self._changed = asyncio.Event()  # Set when a start has ended, or a shutdown begins.
        self._growth_pause = _StartPause(_MAX_START_PAUSE_S)
        self._exclusive_pause = _StartPause(_MAX_START_PAUSE_S)  # Until the next try to regain `can_run_exclusive`.
        self.busy = 0
        self._loop = asyncio.get_running_loop()
        self._fetch_pause: asyncio.TimerHandle | None = None
        self._listeners: list[Callable[[], None]] = []
        # The jobs that wait for a process, oldest first. The value tells whether `on_loading` has been called.
        self._line: OrderedDict[Waiter, bool] = OrderedDict()
        self._loading: dict[Waiter, asyncio.Task[TaskProcess]] = {}
        self._is_serving = False
        self._processes: set[TaskProcess] = set()
        self.idle: list[TaskProcess] = []
        self._exiting: dict[asyncio.Task[None], TaskProcess] = {}
        self._is_stopping = self._is_asked_to_stop = self._is_closed = False
        self._log_throttle = LogThrottle()

    @property
    def pids(self) -> list[int]:
        """The ids of the pool's processes."""
        return [process.pid for process in self._processes]

    @property
    def count(self) -> int:
        """The number of processes, including those that are starting."""
        return self.busy + len(self.idle) + len(self._starting)

    @property
    def waiting_tasks(self) -> list[str]:
        """The task of each job in the line."""
        return [waiter.load.task_name for waiter in self._line]

    @property
    def may_grow(self) -> bool:
        """Whether a further process may be started. False during a shutdown, and for a while after a failed start."""
        return not self._is_stopping and self._growth_pause.is_over

    @property
    def forks_application(self) -> bool:
        """Whether a new process inherits the imported application, and so starts at once."""
        return self._fork_server is not None and self._fork_server.has_application

    @property
    def unreachable(self) -> int:
        """How many of its `size` processes the pool cannot start, even if all of its jobs only wait."""
        if self._scaler.is_withholding:  # The idle processes are of no use to the jobs that wait.
            return max(0, self.size - max(1, self.busy))
        is_capped = not self._growth_pause.is_over or self._scaler.cap not in (None, Cap.CPUS)
        return max(0, self.size - max(1, self.count)) if is_capped else 0

    def resize(self, size: int) -> None:
        """Change the upper bound. Surplus processes exit as soon as they are idle."""
        if size != self.size:
            self.size = size
            self._trim()
            self._end_turn(0)

    async def start(self, loads: Sequence[LoadRequest], *, expected_bytes: int | None = None) -> None:
        """Keep one process ready to run these tasks. Returns when it is, or when a shutdown begins.

        If no process can run the tasks that can fall back, this clears `can_run_exclusive`.

        Args:
            loads: The tasks, which every later process imports too.
            expected_bytes: The size of the first process. By default, it is assumed to be as large as this process.

        Raises:
            EchoMQError: A task with `executor="process"` needs a process, which failed to start or to import it.
        """
        self._loads, self._expected_bytes = loads, expected_bytes
        self._scaler.start()
        if any(load.has_fallback for load in loads) and (reason := await self._scaler.explain_no_room(expected_bytes)):
            LOG.warning("Not starting a task process: %s.", reason)
            self._stop_exclusive()
        self._replenish()
        while self._starting and not self._is_stopping:
            (task,), is_required = self._starting, not any(load.has_fallback for load in self._current_loads())
            self._changed.clear()
            await self._changed.wait()
            if is_required and task.done() and (error := task.result()) is not None and not self.code.is_outdated:
                raise EchoMQError(
                    f"{'The system refused to start a task process' if isinstance(error, EndAttempt) else error}."
                    " Move what can only be done once, such as listening on a port, to a lifespan with `queues`."
                )
        await self._scaler.measure()

    async def add(self, count: int) -> None:
        """Start further processes for the jobs in the line, and wait until each is ready or has failed."""
        count = min(count, self.size - self.count) if self.may_grow else 0
        if count > 0 and (loads := self._current_loads()):
            await asyncio.wait([self._start_process(loads) for _ in range(count)])

    @contextlib.contextmanager
    def put_first(self, task_name: str) -> Iterator[None]:
        """Keep the oldest waiting job of a task first in line. Release the job if it gets no process meanwhile."""
        waiter = next(each for each in self._line if each.load.task_name == task_name)
        self._line[waiter] = True
        self._line.move_to_end(waiter, last=False)
        waiter.on_loading()
        try:
            yield
        finally:
            if waiter in self._line and not self._is_closed:
                del self._line[waiter]
                waiter.on_error(EndAttempt(ReleaseAction()))

    def give_up(self, process: TaskProcess) -> None:
        """Let an idle process exit without a replacement."""
        self.idle.remove(process)
        self._retire(process)

    async def shrink(self) -> None:
        """Give up all idle processes but one, and wait a bounded time for their memory to be free."""
        await self._stop_surplus(keep=1)

    async def maintain(self) -> None:
        """Try again what has failed, and free the memory that a worker which is stopping has no use for."""
        if self._is_stopping:
            while self.idle:
                self.give_up(self.idle[-1])
            return
        if self._line:
            self._grow()
        if self.busy:  # A pause or a cap may have ended, and the running jobs may take hours.
            self._notify_listeners()
        if not (self.can_run_exclusive or self._starting) and self.size and self._exclusive_pause.is_over:  # noqa: SIM102
            # The cause may have been an outage, or the memory of the worker process that this one has replaced.
            if await self._scaler.explain_no_room(self._expected_bytes) is None and not self._is_stopping:
                self._start_process(self._loads)

    async def read_stacks(self) -> dict[str, str]:
        """Return the stacks of the running jobs by job id. Can be awaited in any thread."""
        busy = [process for process in self._processes.copy() if process.job_count and process not in self.idle]
        replies = await asyncio.gather(*(process.read_stack() for process in busy))
        return {job_id: stack for job_id, _, stack in (reply.partition("\n") for reply in replies)}

    def add_listener(self, callback: Callable[[], None]) -> None:
        """Register a function to call whenever `fetch_limit` may have increased."""
        self._listeners.append(callback)

    def fetch_limit(self, unidentified: int, *, only_processes: bool) -> int:
        """Return how many jobs to claim from a queue whose jobs may need a process.

        A pool that can grow claims a few more jobs than it has processes, to learn whether it should.

        The task of a job is only known after the claim. If the pool is full and the queue also has other tasks, the
        worker still claims one job at a time, so that the jobs of those tasks do not starve.

        Args:
            unidentified: The number of claimed jobs whose task is not known yet, and which may need a process.
            only_processes: Whether all jobs of the queue need a process.
        """
        capacity = ready = self.busy + len(self.idle)
        if ready < self.size and self._fetch_pause is None and (not self._growth_pause.failures or self.may_grow):
            capacity += self._scaler.lookahead(ready, has_short_jobs=self.has_short_jobs)
        free = min(capacity or 1, self.size) - self.busy - len(self._line) - unidentified
        if free > 0:
            return free
        return 0 if only_processes or unidentified or self._fetch_pause is not None else 1

    def acquire(self, waiter: Waiter) -> None:
        """Give a job a process that has imported its task. If an idle process has, that happens before this returns."""
        self._line[waiter] = False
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
        is_spent = process.flags[SharedFlag.IS_INTERRUPTED] or process.is_spent or not process.has_standard_streams
        if (process.needs_check and not self._scaler.check(process)) or self.busy > self.size:
            self._retire(process)
        elif is_spent or process.job_count == self._max_jobs:
            self._retire(process)
            if self.may_grow and self.count <= self.size and (loads := self._current_loads()):
                self._start_process(loads)
        else:
            self.idle.append(process)
        self._end_turn()

    def discard(self, process: TaskProcess) -> None:
        """Kill a process that a job has acquired."""
        self._discard(process)
        self._end_turn()

    def _end_turn(self, count: int = 1) -> None:
        self.busy -= count
        if self._line:
            self._serve()
        if not self._processes:
            self._replenish()
        self._notify_listeners()

    def _serve(self) -> None:
        """Hand processes to the oldest waiters."""
        if self._is_serving:  # A waiter has released its process at once, for example because its job has expired.
            return
        self._is_serving = True
        try:
            while self._line and self.idle:
                if next(iter(self._line)).load.task_name not in self._scaler.light_tasks and not self._match():
                    break
                if (process := self._pop_idle()) is None:
                    continue
                waiter = self._line.popitem(last=False)[0]
                self.busy += 1
                process.task_name = name = waiter.load.task_name
                if name in process.loaded_tasks:
                    waiter.on_process(process)
                else:
                    self._load_for(waiter, process)
            if self._line:
                self._grow()
        finally:
            self._is_serving = False

    def _match(self) -> bool:
        """Make the oldest job that may have an idle process the next to get that process. False if there is none."""
        refused = set()
        for waiter in self._line:
            if (name := waiter.load.task_name) in refused:
                continue
            if (process := self._scaler.assign(name)) is not None:
                self._line.move_to_end(waiter, last=False)
                self.idle.remove(process)
                self.idle.append(process)
                return True
            refused.add(name)
        return False

    def offer_idle(self) -> None:
        """Hand idle processes to the jobs that the scaler has held back, as far as it allows that by now."""
        self._end_turn(0)

    def _grow(self) -> None:
        """Respond to jobs that have to wait."""
        if self.idle:
            self._scaler.watch_held_jobs()
            return
        if self.busy:
            if self.busy < self.size:
                self._scaler.watch_line()
            return
        self._replenish()
        if self._starting and not self._line[oldest := next(iter(self._line))]:
            self._line[oldest] = True
            oldest.on_loading()

    def _load_for(self, waiter: Waiter, process: TaskProcess) -> None:
        """Have a process import the task of the job that it was given."""

        def hand_over(task: asyncio.Task[TaskProcess]) -> None:
            is_waiting = self._loading.pop(waiter, None) is not None
            if (error := asyncio.CancelledError() if task.cancelled() else task.exception()) is None:
                (waiter.on_process if is_waiting else self.release)(process)
                return
            if process in self._processes:  # The task was cancelled before it began.
                self.idle.append(process)
            if is_waiting and isinstance(error, TaskProcessExitedError):
                # An earlier job may have broken the process. A new process shows whether the import is at fault.
                self._line[waiter], is_waiting = True, False
                self._line.move_to_end(waiter, last=False)
            elif is_waiting and waiter.load.has_fallback and isinstance(error, EchoMQError | EndAttempt):
                self._record_failed_start(error, self._exclusive_pause)
                self._stop_exclusive(waiter.load)
                error = EndAttempt(ReleaseAction())
            self._end_turn()
            if is_waiting:
                waiter.on_error(error)

        self._loading[waiter] = task = asyncio.create_task(self._load(waiter.load, process), context=Context())
        task.add_done_callback(hand_over, context=Context())
        waiter.on_loading()

    def _resume_fetching(self) -> None:
        if self._fetch_pause is not None:
            self._fetch_pause.cancel()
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
        self._is_stopping = True
        await self._stop_surplus(keep=0)

    async def _stop_surplus(self, *, keep: int) -> None:
        starting = list(self._starting)[0 if self.idle else keep :]
        for task in starting:
            task.cancel()
        await asyncio.gather(*starting, return_exceptions=True)
        while len(self.idle) > keep:
            self.give_up(self.idle[0])
        if self._exiting:
            await asyncio.wait(
                self._exiting, timeout=task_process.GRACEFUL_EXIT_TIMEOUT_S + task_process.LIVENESS_INTERVAL_S
            )
        if slow := [task for task, each in self._exiting.items() if each.flags[SharedFlag.IS_EXITING_LIFESPANS]]:
            await asyncio.wait(slow, timeout=task_process.LIFESPAN_EXIT_TIMEOUT_S)

    def close(self) -> None:
        """Kill and reap all processes. Idempotent."""
        self._is_closed = self._is_stopping = True
        self._scaler.close()
        self._listeners.clear()
        for task in (*self._starting, *self._loading.values()):
            with contextlib.suppress(RuntimeError):  # The event loop is already closed.
                task.cancel()
        for process in (*self._processes, *self._exiting.values()):
            process.close()
        for process in (*self._processes, *self._exiting.values()):
            with contextlib.suppress(subprocess.TimeoutExpired):  # It is blocked in the kernel and will exit later.
                process.wait_finished(task_process.EXIT_TIMEOUT_S)
        self._processes.clear()
        self.idle.clear()

    def _current_loads(self) -> list[LoadRequest]:
        """Return what a new process imports: the known tasks that it can run, and that of the oldest waiting job."""
        loads = [load for load in self._loads if self.can_run_exclusive or not load.has_fallback]
        if self._line and (oldest := next(iter(self._line)).load).task_name not in {each.task_name for each in loads}:
            loads.append(oldest)
        return loads

    def _replenish(self) -> None:
        """Start a process if there is none, and one is needed."""
        is_allowed = self.size and not self._is_closed and (self._line or not self._is_stopping)
        if is_allowed and not self.count and (loads := self._current_loads()):
            self._start_process(loads)

    def _trim(self) -> None:
        while self.idle and self.busy + len(self.idle) > self.size:
            self.give_up(self.idle[0])

    def _start_process(self, loads: Sequence[LoadRequest]) -> asyncio.Task[BaseException | None]:
        def forget(task: asyncio.Task[BaseException | None]) -> None:
            self._starting.discard(task)
            self._changed.set()

        self._starting.add(task := asyncio.create_task(self._add_idle(loads), context=Context()))
        task.add_done_callback(forget)
        return task

    async def _add_idle(self, loads: Sequence[LoadRequest]) -> BaseException | None:
        """Start a process and have it import the tasks. Returns the error if that fails."""
        try:
            process = await self._spawn()
            # A fork of the application loads any further task within a millisecond, and there may be hundreds.
            first = next((waiter.load for waiter in self._line), loads[-1])
            for load in [first] if process.has_inherited_app else loads:
                await self._load(load, process)
        except (EchoMQError, EndAttempt) as error:
            self._starting.discard(asyncio.current_task())
            self._handle_failed_start(error, loads)
            return error
        self._starting.discard(asyncio.current_task())
        if any(load.has_fallback for load in loads):
            if not self.can_run_exclusive:
                LOG.info("A task process has started, so `def` tasks run in task processes again")
            self.can_run_exclusive = True
            self._exclusive_pause = _StartPause(_MAX_OUTAGE_PAUSE_S)
        self._growth_pause = _StartPause(_MAX_OUTAGE_PAUSE_S)
        self._scaler.add(process)
        self.idle.insert(0, process)
        self._trim()
        self._serve()
        self._resume_fetching()
        return None

    def _handle_failed_start(self, error: BaseException, loads: Sequence[LoadRequest]) -> None:
        """Stop growing for a while. The waiting jobs are only affected if no other process is going to run them."""
        exclusive = [load for load in loads if load.has_fallback]
        ends_exclusive = exclusive and not (self.count and self.can_run_exclusive)
        self._record_failed_start(error, self._exclusive_pause if ends_exclusive else self._growth_pause)
        if self.count:
            return
        if exclusive:
            self._stop_exclusive(exclusive[-1])
            self._replenish()
        elif self._line and (oldest := next(iter(self._line))).load.task_name in {load.task_name for load in loads}:
            del self._line[oldest]
            oldest.on_error(self._spare_attempt(oldest.load, error))
        self._serve()
        self._notify_listeners()

    def _spare_attempt(self, load: LoadRequest, error: BaseException) -> BaseException:
        """Return the outcome of a job with `executor="process"`, for which no process is left and none could start."""
        if self._job_table is None:
            return error
        if self.code.is_outdated and not self._job_table[TableField.WANTS_REPLACEMENT]:
            LOG.info("Replacing this worker process, because task %s needs a task process", load.task_name)
            self._job_table[TableField.WANTS_REPLACEMENT] = True
        has_worked = any(each.task_name == load.task_name for each in self._loads)
        is_spared = has_worked or self._job_table[TableField.IS_BEING_REPLACED]
        return defer_for_process("the import has failed") if is_spared and not isinstance(error, EndAttempt) else error

    def _record_failed_start(self, error: BaseException, pause: _StartPause) -> None:
        if isinstance(error, EchoMQError) and not pause.failures:  # An `EndAttempt` has been logged.
            outcome = f". The pool stays at {ready} of {self.size}" if (ready := self.busy + len(self.idle)) else ""
            LOG.error("Failed to start a task process: %s%s", error, outcome, exc_info=error.__cause__)
        pause.record_failure()

    def _stop_exclusive(self, failed: LoadRequest | None = None) -> None:
        """Run the tasks with a fallback in the worker process, until `maintain` gets a process for them."""
        if failed is not None and not any(load.has_fallback for load in self._loads):
            self._loads = [*self._loads, failed]
        self.can_run_exclusive = False
        self._scaler.start()  # It calls `maintain`. If no task declares a queue of this worker, `start` was not called.
        for waiter in [each for each in self._line if each.load.has_fallback]:
            del self._line[waiter]
            waiter.on_error(EndAttempt(ReleaseAction()))
        self._notify_listeners()

    async def _load(self, request: LoadRequest, process: TaskProcess) -> TaskProcess:
        """Have a process import a task, and return the process. If this raises, the process has left the pool."""
        if self._checks_code and not process.loaded_tasks:
            states = self.code.states_for_fork() if process.has_inherited_app else self.code.states
            request = msgspec.structs.replace(request, expected_files=states)
        try:
            result = await process.exchange(request)
        except BaseException:
            self._discard(process)
            raise
        if request.expected_files is not None:
            is_replaced = self._is_stopping or bool(self._job_table and self._job_table[TableField.IS_BEING_REPLACED])
            self.code.record_check(result.changed_file, is_being_replaced=is_replaced)
        if result.changed_file is not None:
            self._retire(process)
            if self._line and not any(waiter.load.has_fallback for waiter in self._line):
                await asyncio.sleep(_SPAWN_RETRY_DELAY_S)
            raise defer_for_process("the worker's files have changed")
        if result.error is not None:
            # Do not reuse the process, because a second import would find half of the modules loaded.
            self._retire(process)
            if isinstance(cause := rebuild_exception(result.error), InvalidTaskError):
                raise cause
            problem = f"{type(cause).__name__}: {cause!s:.500}"
            raise EchoMQError(f"The import or a lifespan failed in a task process: {problem}") from cause
        if process.flags[_IS_EXITING_LIFESPANS]:
            self._retire(process)
            raise EchoMQError("A lifespan has failed in the background")
        if result.is_missing and request.task_name not in self.missing_tasks:
            self.missing_tasks.add(request.task_name)
            message = "Task %s runs in the worker process, one job at a time, because task processes do not register it"
            LOG.warning(message, request.task_name)
        process.loaded_tasks.add(request.task_name)
        self.code.add(result.imported_files or {})
        return process

    def _pop_idle(self) -> TaskProcess | None:
        """Take the last idle process. Returns None if that process is broken."""
        process = self.idle.pop()
        if not process.is_connected:
            self._discard(process)
        elif process.flags[_IS_EXITING_LIFESPANS]:  # A lifespan has failed.
            self._retire(process)
        else:
            process.has_been_idle = True
            return process
        return None

    async def _spawn(self) -> TaskProcess:
        """Start a process. If the system refuses, raise `EndAttempt` after a delay."""
        while len(self._exiting) > self.size:  # Slow exits must not let processes accumulate.
            await asyncio.wait(self._exiting, return_when=asyncio.FIRST_COMPLETED)
        if self._is_closed:
            raise asyncio.CancelledError("the worker has stopped")
        # Normally the process inherits the working directory. If a deployment has deleted that directory, use its path,
        # where a new directory may be by now.
        cwd = None if current_directory() else self._directory
        launch = Launch({**os.environ, **self._environ}, cwd)
        try:
            process = await TaskProcess.start(
                self._app_target, fork_server=self._fork_server, setup_s=self._setup_s, launch=launch
            )
        except OSError as error:
            hint = "Check the limits on open files, processes and memory (`ulimit -a`)."
            if cwd is not None and error.filename == cwd:
                hint = "The working directory has been deleted."
                if self._on_directory_lost is not None:
                    self._on_directory_lost()
            if self._log_throttle.should_log(str(error)):
                LOG.error("Failed to start a task process: %s. No job loses an attempt. %s", error, hint)
            await asyncio.sleep(_SPAWN_RETRY_DELAY_S)
            # Another worker may have the resources to run the job.
            raise defer_for_process() from None
        self._log_throttle.reset()
        self._processes.add(process)
        if self._is_stopping:
            self.announce_shutdown()
        return process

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
        self._scaler.remove(process)
        waiter = asyncio.create_task(exited)
        self._exiting[waiter] = process
        waiter.add_done_callback(self._exiting.pop)


def defer_for_process(*detail: str) -> EndAttempt:
    """Return the exception that defers a job which can get no task process here."""
    return EndAttempt(DeferAction(_NO_PROCESS_DEFER_MS, cause=DeferCause(DeferReason.NO_PROCESS, *detail)))
