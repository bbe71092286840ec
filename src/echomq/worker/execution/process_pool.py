"""The pool of subprocesses that run process tasks. The subprocess side is in `process_main`.

The standard library's pools cannot kill a single task, and break entirely when one process dies. Here each process
has its own socket and its own session. A crash fails one attempt, and interrupting a job kills the session,
including any programs that the task started.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from typing import Any, BinaryIO, Final, Self

import msgspec
import psutil

from echomq._utils.log_throttle import LogThrottle
from echomq.client.results.diagnostics import DEADLOCK_CHECK
from echomq.errors import EXPIRED, DeadlockError, TaskProcessExitedError
from echomq.protocol.ids import JobId
from echomq.tasks.definition import TaskKind
from echomq.tasks.registry import TaskRegistry
from echomq.worker.attempt.outcome import BuryAction, DeferAction, EndAttempt
from echomq.worker.execution.ipc import (
    ProcessMessage,
    RunRequest,
    RunResult,
    RunStarted,
    UpdateReply,
    UpdateRequest,
    WaitReport,
    encode_frame,
    read_frame,
)
from echomq.worker.execution.process_main import PROCESS_MARKER, TIMEOUT_SIGNAL, find_task, main
from echomq.worker.execution.remote_errors import rebuild_exception
from echomq.worker.log import LOG
from echomq.worker.programs import PROGRAMS
from echomq.worker.subprocesses import ChildInterpreter, describe_exit

__all__ = ["ProcessPool", "TaskProcess", "available_cpus", "check_process_tasks", "locate_app"]

_StartHandler = Callable[[Callable[[], None]], None]
_UpdateHandler = Callable[[UpdateRequest], Awaitable[UpdateReply]]

_STARTUP_TIMEOUT_S: Final = 60.0
"""Time allowed for starting a process and importing the task. It does not count toward the task's timeout."""
_EXIT_TIMEOUT_S: Final = 2.0
_GRACEFUL_EXIT_TIMEOUT_S: Final = 3.0
"""Time that an idle process gets for its `on_process_stop` and atexit hooks."""
_EXIT_POLL_INTERVAL_S: Final = 0.005
"""Exits are polled, because no thread may be available to wait for them."""
_LIVENESS_INTERVAL_S: Final = 0.5
_SPAWN_RETRY_DELAY_S: Final = 1.0
"""How long a job keeps its slot after a failed spawn, so that the worker does not defer a whole queue at once."""
_NO_PROCESS_DEFER_MS: Final = 5_000
_MAX_KILL_PASSES: Final = 20
_FETCH_PAUSE_S: Final = 1.0
"""How long a worker with a full pool leaves a mixed queue to other workers after releasing a process job."""
_SHORT_JOB_S: Final = 0.02
"""Process jobs are only prefetched while the latest one took less than this."""

_decode_message: Final = msgspec.msgpack.Decoder(ProcessMessage).decode


class _NotStartedError(TaskProcessExitedError):
    """The process failed before it started the task."""


def available_cpus() -> int:
    """Return the number of CPUs that this process may run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def locate_app(app: object) -> str | None:
    """Return the application's `module:attribute` if the main script holds it, and so may have set it up."""
    main_module = sys.modules["__main__"]
    if getattr(main_module, "__file__", None) is None:
        return None
    return next((f"__main__:{name}" for name, value in vars(main_module).items() if value is app), None)


def check_process_tasks(registry: TaskRegistry) -> None:
    """Raise `InvalidTaskError` if a subprocess would be unable to import one of the process tasks."""
    for task in registry:
        function = task.definition.function
        if task.definition.kind is TaskKind.PROCESS and (module := sys.modules.get(function.__module__)) is not None:
            find_task(module, function.__qualname__, task.name)


class ProcessPool:
    """Runs jobs in up to `size` subprocesses, which are started on demand and reused.

    A process is replaced after `max_jobs` jobs, and if a job times out, leaves it above `max_memory_bytes` or closes
    one of its standard streams. It imports `app_target`, a `module:attribute`, before any task.

    Attributes:
        has_short_jobs: Whether the latest job was short enough for others to be prefetched.
    """

    def __init__(
        self,
        size: int,
        *,
        app_target: str | None = None,
        max_jobs: int | None = None,
        max_memory_bytes: int | None = None,
    ) -> None:
        self.size = size
        self.has_short_jobs = False
        self._app_target = app_target
        self._max_jobs = max_jobs
        self._max_memory_bytes = max_memory_bytes
        self._demand = 0  # The jobs that are running or waiting for a process.
        self._loop = asyncio.get_running_loop()
        self._fetch_pause: asyncio.TimerHandle | None = None
        self._listeners: list[Callable[[], None]] = []
        self._capacity = asyncio.Semaphore(size)
        self._processes: set[TaskProcess] = set()
        self._idle: list[TaskProcess] = []
        self._exiting: dict[asyncio.Task[None], TaskProcess] = {}
        self._is_closed = False
        self._log_throttle = LogThrottle()

    @property
    def pids(self) -> list[int]:
        """The ids of the pool's processes."""
        return [process.pid for process in self._processes]

    def add_listener(self, callback: Callable[[], None]) -> None:
        """Register a function to call whenever `fetch_limit` may have increased."""
        self._listeners.append(callback)

    def fetch_limit(self, unidentified: int, *, only_processes: bool) -> int:
        """Return how many jobs to claim from a queue that has process tasks.

        Args:
            unidentified: The number of claimed jobs that may turn out to need a process.
            only_processes: Whether the queue has no other tasks. If it has, they must not starve behind a full pool.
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
        start_deadline: float | None = None,
        on_acquired: Callable[[], None] | None = None,
    ) -> bytes | None:
        """Run one attempt and return its encoded result. Cancelling this call kills the process.

        Args:
            request: The attempt to run.
            on_started: Called when the process is about to call the task, with a function that raises
                `JobTimeoutError` in it.
            on_update: Handles the task's progress, log lines and checkpoints.
            start_deadline: The event loop time at which the job expires if it is still waiting for a process.
            on_acquired: Called when the job no longer has to wait for other jobs.

        Raises:
            EndAttempt: The task raised an exception, the job expired, or no process could be started.
            TaskProcessExitedError: The process died or corrupted its socket.
        """
        self._demand += 1
        try:
            await self._acquire(start_deadline)
            try:
                if on_acquired is not None:
                    on_acquired()
                return await self._run_in_any(request, on_started, on_update)
            finally:
                self._capacity.release()
        finally:
            self._demand -= 1
            self._notify_listeners()

    def _resume_fetching(self) -> None:
        self._fetch_pause = None
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for callback in self._listeners:
            callback()

    async def _acquire(self, expires_at: float | None) -> None:
        try:
            async with contextlib.nullcontext() if expires_at is None else asyncio.timeout_at(expires_at):
                await self._capacity.acquire()
        except TimeoutError:
            raise EndAttempt(BuryAction(f"{EXPIRED}: no task process became available in time")) from None
        except asyncio.CancelledError:  # Usually because the job has waited too long, and is being released.
            self.has_short_jobs = False
            self._fetch_pause = self._fetch_pause or self._loop.call_later(_FETCH_PAUSE_S, self._resume_fetching)
            raise

    async def _run_in_any(
        self, request: RunRequest, on_started: _StartHandler, on_update: _UpdateHandler
    ) -> bytes | None:
        if (process := self._pop_idle()) is not None:
            with contextlib.suppress(_NotStartedError):  # It broke while idle, which is not this job's fault.
                return await self._run_in(process, request, on_started, on_update)
        process = await self._spawn() or self._pop_idle()
        if process is None:  # Another worker may have the resources to run the job.
            raise EndAttempt(DeferAction(_NO_PROCESS_DEFER_MS))
        return await self._run_in(process, request, on_started, on_update)

    async def stop_idle(self) -> None:
        """Let the idle processes exit gracefully, and wait a bounded time for them."""
        while self._idle:
            self._retire(self._idle.pop())
        if self._exiting:
            await asyncio.wait(self._exiting, timeout=_GRACEFUL_EXIT_TIMEOUT_S)

    def close(self) -> None:
        """Kill and reap all processes. Idempotent."""
        self._is_closed = True
        self._listeners.clear()
        for process in (*self._processes, *self._exiting.values()):
            process.close()
        for process in (*self._processes, *self._exiting.values()):
            with contextlib.suppress(subprocess.TimeoutExpired):  # It is blocked in the kernel and will exit later.
                process.wait_finished(_EXIT_TIMEOUT_S)
        self._processes.clear()
        self._idle.clear()

    async def _run_in(
        self, process: "TaskProcess", request: RunRequest, on_started: _StartHandler, on_update: _UpdateHandler
    ) -> bytes | None:
        sent_at = time.monotonic()
        try:
            result = await process.run(request, on_started, on_update)
        except BaseException:
            self._discard(process)
            raise
        self.has_short_jobs = time.monotonic() - sent_at < _SHORT_JOB_S
        if process.was_interrupted:  # The exception may have left anything half done, including running programs.
            self._discard(process)
        elif process.job_count == self._max_jobs:
            self._retire(process)
        elif (problem := self._reason_to_replace(result)) is None:
            self._idle.append(process)
        else:
            LOG.warning("Replacing task process %d after job %s: %s", process.pid, request.job_id, problem)
            self._retire(process)
        if result.failure is None:
            return result.value
        if result.has_ended_program:
            PROGRAMS.record_end()
        raise EndAttempt(result.failure, None if result.error is None else rebuild_exception(result.error))

    def _reason_to_replace(self, result: RunResult) -> str | None:
        if not result.has_standard_streams:
            return "the task closed a standard stream"
        if self._max_memory_bytes is not None and result.rss_bytes > self._max_memory_bytes:
            return f"memory usage of {result.rss_bytes} bytes exceeds the limit of {self._max_memory_bytes}"
        return None

    def _pop_idle(self) -> "TaskProcess | None":
        while self._idle:
            process = self._idle.pop()
            if process.is_alive:
                return process
            self._discard(process)
        return None

    async def _spawn(self) -> "TaskProcess | None":
        """Start a process. If the system refuses, return None after a delay."""
        if self._is_closed:
            raise asyncio.CancelledError("the worker has stopped")
        try:
            process = await TaskProcess.start(self._app_target, reports_memory=self._max_memory_bytes is not None)
        except OSError as error:
            if self._log_throttle.should_log(str(error)):
                LOG.error(
                    "Failed to start a task process: %s. Jobs that need one are deferred without using an"
                    " attempt. Check the limits on open files, processes and memory (`ulimit -a`).",
                    error,
                )
            await asyncio.sleep(_SPAWN_RETRY_DELAY_S)
            return None
        self._log_throttle.reset()
        self._processes.add(process)
        return process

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


class TaskProcess:
    """One subprocess and the worker's end of its socket."""

    def __init__(
        self,
        popen: subprocess.Popen[bytes],
        liveness_pipe: BinaryIO,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._popen = popen
        self._liveness_pipe = liveness_pipe
        self._reader = reader
        self._writer = writer
        self._run_id = 0
        self._startup_deadline: float | None = None  # Set until the process has responded to a request.
        self._loop = asyncio.get_running_loop()
        self._monitor = self._loop.call_later(_LIVENESS_INTERVAL_S, self._check_liveness, context=Context())
        self.was_interrupted = False

    @classmethod
    async def start(cls, app_target: str | None, *, reports_memory: bool) -> Self:
        """Start a process. Raises `OSError` if the system is out of resources."""
        main_module = sys.modules["__main__"]
        kwargs = {
            "app_target": app_target,
            "reports_memory": reports_memory,
            "main_file": getattr(main_module, "__file__", None),
            "main_package": getattr(main_module, "__package__", None),
        }
        child = ChildInterpreter(main, PROCESS_MARKER, kwargs)
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(child.socket)
            on_failure.enter_context(child.liveness_pipe)
            on_failure.callback(child.popen.wait, _EXIT_TIMEOUT_S)
            on_failure.callback(child.popen.kill)
            reader, writer = await asyncio.open_connection(sock=child.socket)
            on_failure.pop_all()
        return cls(child.popen, child.liveness_pipe, reader, writer)

    @property
    def job_count(self) -> int:
        """The number of jobs that the process has been given."""
        return self._run_id

    @property
    def pid(self) -> int:
        """The process id, which is also the session id."""
        return self._popen.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process is running. Avoids reaping it if possible, so that its session can still be killed."""
        if self._popen.returncode is None and hasattr(os, "waitid"):
            with contextlib.suppress(ChildProcessError):  # Other code has already reaped it.
                return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        return self._popen.poll() is None

    async def run(self, request: RunRequest, on_started: _StartHandler, on_update: _UpdateHandler) -> RunResult:
        """Run one attempt. If this raises, the process must not be reused."""
        error_type: type[TaskProcessExitedError] = _NotStartedError
        self._run_id += 1
        self._startup_deadline = time.monotonic() + _STARTUP_TIMEOUT_S
        try:
            self._send(msgspec.structs.replace(request, run_id=self._run_id))
            message = await self._receive()
            self._startup_deadline = None
            while not isinstance(message, RunResult):
                if isinstance(message, RunStarted):
                    error_type = TaskProcessExitedError
                    on_started(self._interrupt)
                elif isinstance(message, WaitReport):
                    self._send(await _check_deadlock(message))
                else:
                    self._send(await on_update(message))
                message = await self._receive()
        except TimeoutError as error:
            raise TaskProcessExitedError(f"it did not import the task within {_STARTUP_TIMEOUT_S:g}s") from error
        except (OSError, EOFError) as error:
            raise error_type(await self._explain_disconnect()) from error
        except (ValueError, msgspec.DecodeError) as error:
            raise error_type("it wrote invalid data to the worker's IPC socket") from error
        return message

    def close(self) -> None:
        """Kill the session and close the socket."""
        self._monitor.cancel()
        self._kill()
        self._liveness_pipe.close()
        with contextlib.suppress(RuntimeError):  # The event loop is already closed.
            self._writer.close()

    async def stop(self) -> None:
        """Ask an idle process to exit, kill whatever is left of its session after a timeout, and reap it."""
        deadline = time.monotonic() + _GRACEFUL_EXIT_TIMEOUT_S
        try:
            with contextlib.suppress(OSError, RuntimeError):  # The socket is already closed.
                self._writer.write_eof()
            while self.is_alive and time.monotonic() < deadline:  # noqa: ASYNC110 - see `wait`
                await asyncio.sleep(_EXIT_POLL_INTERVAL_S)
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

    def _interrupt(self) -> None:
        self.was_interrupted = True
        if self._popen.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, TIMEOUT_SIGNAL)

    def _kill(self) -> None:
        if self._popen.returncode is None:  # Once it is reaped, its id may belong to another process.
            _kill_session(self.pid)

    def _send(self, message: RunRequest | UpdateReply) -> None:
        self._writer.write(encode_frame(message))  # Needs no flow control, because each message has to be answered.

    async def _receive(self) -> ProcessMessage:
        message: ProcessMessage = _decode_message(await read_frame(self._reader))
        if message.run_id != self._run_id:
            raise ValueError(f"expected a message for run {self._run_id}, got run {message.run_id}")
        return message

    def _check_liveness(self) -> None:
        """Make sure that reads end if the process hangs on startup, or exits while a fork keeps the socket open."""
        if not self.is_alive:
            self._kill()  # Killing the forks closes the socket without losing buffered messages.
            # A fork that has left the session survives that, so also close this end.
            self._monitor = self._loop.call_later(_LIVENESS_INTERVAL_S, self._writer.transport.abort)
        elif self._startup_deadline is not None and time.monotonic() > self._startup_deadline:
            self._reader.set_exception(TimeoutError())
        else:
            self._monitor = self._loop.call_later(_LIVENESS_INTERVAL_S, self._check_liveness)

    async def _explain_disconnect(self) -> str:
        """Wait for the process to exit, kill the rest of its session and describe the exit status."""
        deadline = time.monotonic() + _EXIT_TIMEOUT_S
        while self.is_alive:
            if time.monotonic() > deadline:
                return "it closed the worker's IPC socket"
            await asyncio.sleep(_EXIT_POLL_INTERVAL_S)
        self._kill()
        returncode = self._popen.wait()
        hint = " (possibly out of memory)" if returncode == -signal.SIGKILL else ""
        return f"it {describe_exit(returncode)}{hint}"


async def _check_deadlock(report: WaitReport) -> UpdateReply:
    try:
        if (deadlock_check := DEADLOCK_CHECK.get()) is not None:
            await deadlock_check.acheck(report.queue, JobId.parse(report.job_id))
    except DeadlockError as error:
        return UpdateReply(exhausted_resource=error.resource)
    return UpdateReply()


def _kill_session(leader: int) -> None:
    """Kill every process in a session. `killpg` alone would miss children in their own process groups."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)
    killed = {leader}
    for _ in range(_MAX_KILL_PASSES):  # A process can start another one just before it dies.
        survivors = _session_members(leader) - killed
        if not survivors:
            return
        for pid in survivors:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        killed |= survivors


def _session_members(leader: int) -> set[int]:
    try:
        pids = psutil.pids()
    except OSError:  # /proc is not mounted, or the worker is out of file descriptors.
        return set()
    return {pid for pid in pids if _session_id(pid) == leader}


def _session_id(pid: int) -> int | None:
    try:
        return os.getsid(pid)
    except OSError:  # The process has exited.
        return None
