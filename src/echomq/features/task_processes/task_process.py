"""The worker's end of one task process. The pool is in `process_pool`, and the subprocess side in `process_main`."""

import asyncio
import contextlib
import math
import mmap
import os
import select
import signal
import sys
from collections.abc import Coroutine
from contextvars import Context, copy_context
from typing import Any, Final, Protocol, Self, cast

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import DeadlockError
from echomq._utils.framing import FrameBuffer, encode_frame
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK, ResultWait
from echomq.engine.worker.attempt.outcome import EndAttempt, ReleaseAction
from echomq.engine.worker.attempt.state import StopReason
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.job_table import create_anonymous_file
from echomq.engine.worker.telemetry.log import LOG
from echomq.engine.worker.telemetry.stats import TASK_PROCESS_BYTES
from echomq.errors import TaskProcessExitedError
from echomq.features.task_processes import ipc  # Its `INTERRUPT_SIGNAL` cannot be imported on Windows.
from echomq.features.task_processes.debugging import describe_crash
from echomq.features.task_processes.fork_server import UNKNOWN_RETURNCODE, ForkClient, ForkedChild
from echomq.features.task_processes.ipc import (
    MAX_REQUEST_BYTES,
    PROCESS_MARKER,
    SHARED_CRASH_DUMP,
    SHARED_STACK,
    SHARED_STOP_REASON,
    LoadRequest,
    ProcessMessage,
    Request,
    RunRequest,
    RunResult,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    WaitReport,
    clear_notices,
    read_shared,
    write_shared,
)
from echomq.features.task_processes.subprocesses import (
    ChildInterpreter,
    Launch,
    kill_session,
)
from echomq.protocol.ids import JobId

_STARTUP_TIMEOUT_S: Final = 60.0
"""Time allowed for starting a process and importing the task. It does not count toward the task's timeout."""
_SETUP_FACTOR: Final = 4
"""The startup timeout grows by this multiple of the worker's own setup time, and by more if processes share a CPU."""
EXIT_TIMEOUT_S: Final = 2.0
GRACEFUL_EXIT_TIMEOUT_S: Final = 5.0
"""Time that an idle process gets for `on_process_stop`, its non-daemon threads and its atexit hooks."""
LIFESPAN_EXIT_TIMEOUT_S: Final = 20.0
"""The extra time for a process that is still exiting its lifespans by then."""
_EXIT_POLL_INTERVAL_S: Final = 0.005
"""Exits are polled, because no thread may be available to wait for them."""
LIVENESS_INTERVAL_S: Final = 0.5
_STACK_TIMEOUT_S: Final = 1.0

_decode_message: Final = msgspec.msgpack.Decoder(ProcessMessage).decode


class Receiver(Protocol):
    """Handles what a task process sends in answer to one request. Its last call is `on_result` or `on_error`."""

    context: Context
    """The context variables for `on_update` and for deadlock checks."""

    def on_result(self, result: RunResult) -> None:
        """Take the result. The process can accept its next request."""

    def on_error(self, error: BaseException) -> None:
        """Learn that no result will arrive. The process has to be discarded."""

    async def on_update(self, request: UpdateRequest) -> UpdateReply:
        """Carry out the task's progress, output or step."""


class _Exchange:
    """The `Receiver` of a request that is awaited."""

    def __init__(self) -> None:
        self.context = copy_context()
        self.outcome: asyncio.Future[RunResult] = asyncio.get_running_loop().create_future()

    def on_result(self, result: RunResult) -> None:
        if not self.outcome.done():
            self.outcome.set_result(result)

    def on_error(self, error: BaseException) -> None:
        if not self.outcome.done():
            self.outcome.set_exception(error)

    async def on_update(self, request: UpdateRequest) -> UpdateReply:
        return UpdateReply(error="Cannot update a job after its task has returned.")


class TaskProcess(asyncio.Protocol):
    """One subprocess and the worker's end of its socket.

    Attributes:
        flags: The memory that holds each `SharedFlag`.
        loaded_tasks: The names of the tasks that it has imported.
        job_count: The number of jobs that it has been given.
        has_been_idle: Whether it was taken from the idle list. If such a process dies, its current job need not be
            the cause.
        has_standard_streams: False once a task has closed stdin, stdout or stderr.
        sent_at: The monotonic time of the latest request.
        task_name: The task of its latest job.
        needs_check: Whether the pool's scaler wants to measure the process before its next job.
        has_inherited_app: Whether it is a fork of the imported application.
        cpu_time: The CPU time of its latest job, in seconds.
        is_spent: Whether it has been sent a job that must be its last.
    """

    def __init__(self, child: ChildInterpreter | ForkedChild, flags: mmap.mmap, setup_s: float) -> None:
        self.flags = flags
        self.loaded_tasks: set[str] = set()
        self.job_count = 0
        self.has_been_idle = False
        self.has_standard_streams = True
        self.sent_at = -math.inf
        self.task_name = ""
        self.needs_check = True
        self.has_inherited_app = False
        self.cpu_time = 0.0
        self.is_spent = False
        self._popen = child.popen
        self._liveness_pipe = child.liveness_pipe
        self._loop = asyncio.get_running_loop()
        self._frames = FrameBuffer()
        self._receiver: Receiver | None = None  # Set while a request has no result yet.
        self._handling: asyncio.Task[None] | None = None  # Answers an update or explains a failure. Messages wait.
        self._error: Exception | None = None  # Why no more messages will arrive.
        self._run_id = 0
        self._extra_startup_s = round(_SETUP_FACTOR * setup_s)
        self._is_importing = False

    @classmethod
    async def start(
        cls, app_target: str | None, *, fork_server: ForkClient | None, setup_s: float, launch: Launch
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
            forked = None if fork_server is None else await fork_server.fork_task_process(flags_fd, launch)
            has_application = bool(forked and fork_server and fork_server.has_application)
            child = forked or ChildInterpreter(
                f"{__package__}.child.process_main:main",
                PROCESS_MARKER,
                {**kwargs, "flags_fd": flags_fd},
                pass_fds=[flags_fd],
                launch=launch,
            )
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(child.socket)
            on_failure.enter_context(child.liveness_pipe)
            on_failure.callback(child.popen.wait, EXIT_TIMEOUT_S)
            on_failure.callback(child.popen.kill)
            _, process = await asyncio.get_running_loop().create_connection(
                lambda: cls(child, flags, setup_s), sock=child.socket
            )
            on_failure.pop_all()
        process.has_inherited_app = has_application
        return process

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start monitoring the process."""
        self._transport = cast("asyncio.Transport", transport)
        self._monitor = self._loop.call_later(LIVENESS_INTERVAL_S, self._check_liveness, context=Context())

    def data_received(self, data: bytes) -> None:
        """Pass the next message to the receiver once it is complete."""
        if self._receiver is None:  # Nothing was requested, so a thread or a fork of an earlier job has written this.
            self._transport.abort()
        else:
            self._frames.feed(data)
            self._deliver()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the request once the remaining messages have been delivered."""
        self._error = self._error or exc or EOFError()
        self._deliver()

    @property
    def is_connected(self) -> bool:
        """Whether the socket is still open."""
        return not self._transport.is_closing()

    @property
    def waits_for_worker(self) -> bool:
        """Whether the process has no request, or has sent something or gone without the event loop noticing yet."""
        if self._receiver is None or not self.is_connected:
            return True
        poller = select.poll()
        poller.register(self._transport.get_extra_info("socket"), select.POLLIN)
        return bool(poller.poll(0))

    @property
    def pid(self) -> int:
        """The process id, which is also the session id."""
        return self._popen.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process is running. Avoids reaping it if possible, so that its session can still be killed."""
        if self._popen.returncode is None:
            with contextlib.suppress(ChildProcessError):  # It was forked, or other code has already reaped it.
                return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        return self._popen.poll() is None

    def send(self, request: Request, receiver: Receiver) -> None:
        """Send a request, whose answers go to `receiver`. Raises `ValueError` if the request is too large."""
        self._run_id += 1
        self.flags[SharedFlag.HAS_READ_REQUEST] = self.flags[SharedFlag.IS_IN_STEP] = False
        clear_notices(self.flags)
        self._write(msgspec.structs.replace(request, run_id=self._run_id))
        self._receiver, self.sent_at = receiver, SYSTEM_CLOCK.monotonic()
        if self._error is not None:
            self._deliver()

    async def exchange(self, request: LoadRequest | RunRequest) -> RunResult:
        """Send a request, and answer messages until the result arrives. If this raises, discard the process."""
        self._is_importing = isinstance(request, LoadRequest)
        self.send(request, receiver := _Exchange())
        result = await receiver.outcome
        self._is_importing = False
        return result

    def forget_request(self) -> None:
        """Make no more calls to the receiver of the current request."""
        self._receiver = None
        if self._handling is not None:
            self._handling.cancel()

    def close(self) -> None:
        """Kill the session and close the socket."""
        TASK_PROCESS_BYTES.pop(self.pid, None)
        self._monitor.cancel()
        self._kill()
        with contextlib.suppress(RuntimeError):  # The event loop is already closed.
            self._transport.close()

    async def stop(self) -> None:
        """Ask an idle process to exit, kill whatever is left of its session after a timeout, and reap it."""
        try:
            with contextlib.suppress(OSError, RuntimeError):  # The socket is already closed.
                self._transport.write_eof()
            timeout_s = GRACEFUL_EXIT_TIMEOUT_S
            if not await self._exits_within(timeout_s) and self.flags[SharedFlag.IS_EXITING_LIFESPANS]:
                timeout_s += LIFESPAN_EXIT_TIMEOUT_S
                await self._exits_within(LIFESPAN_EXIT_TIMEOUT_S)
            if self.is_alive:
                LOG.warning(
                    "Killing task process %d: a non-daemon thread or an exit hook is still running after %gs",
                    self.pid,
                    timeout_s,
                )
        finally:
            self.close()
        await self.await_finished()

    def wait_finished(self, timeout: float) -> None:
        """Wait for the process to exit, and reap it.

        Raises `subprocess.TimeoutExpired` after `timeout` seconds.
        """
        with contextlib.closing(self._liveness_pipe):  # Any sooner, the kernel would kill what `kill_session` spares.
            self._popen.wait(timeout)

    async def await_finished(self) -> None:
        """Asynchronous version of `wait_finished`."""
        with contextlib.closing(self._liveness_pipe):
            while self._popen.poll() is None:  # noqa: ASYNC110 - there is no portable exit notification
                await asyncio.sleep(_EXIT_POLL_INTERVAL_S)

    def interrupt(self, reason: StopReason) -> None:
        """Ask the process to stop its running job, as for a timeout or a cancellation. Implements `JobProcess`."""
        if not self.flags[SharedFlag.IS_INTERRUPTED]:
            write_shared(self.flags, SHARED_STOP_REASON, f"{reason.event} {reason.message}")
            self.flags[SharedFlag.IS_INTERRUPTED] = True
            self._signal(ipc.INTERRUPT_SIGNAL)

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

    def _write(self, message: Request | UpdateReply) -> None:
        if not self._transport.is_closing():
            # This needs no flow control, because the two sides take turns.
            self._transport.write(encode_frame(message, MAX_REQUEST_BYTES))

    def _deliver(self) -> None:
        """Handle the next message if it has arrived, or the failure if it is invalid or never will arrive."""
        if (receiver := self._receiver) is None or self._handling is not None:
            return
        try:
            if (body := self._frames.pop()) is None:
                if self._error is not None:
                    self._handle(self._fail(self._error), receiver)
                return
            message: ProcessMessage = _decode_message(body)
        except (ValueError, msgspec.DecodeError) as error:
            self._handle(self._fail(error), receiver)
            return
        if message.run_id != self._run_id:
            mismatch = ValueError(f"expected a message for run {self._run_id}, got run {message.run_id}")
            self._handle(self._fail(mismatch), receiver)
        elif isinstance(message, RunResult):
            self._receiver, self.has_standard_streams = None, message.has_standard_streams
            receiver.on_result(message)
        else:
            self._handle(self._answer(message, receiver), receiver)

    def _handle(self, work: Coroutine[Any, Any, None], receiver: Receiver) -> None:
        """Run `work` before the next message is delivered. If it raises, the request ends with that exception."""

        def resume(task: asyncio.Task[None]) -> None:
            self._handling = None
            if (error := asyncio.CancelledError() if task.cancelled() else task.exception()) is None:
                self._deliver()
            elif self._receiver is receiver:
                self._receiver = None
                # The message of a crash has the task's stack. The traceback would only show this module.
                receiver.on_error(error.with_traceback(None) if type(error) is TaskProcessExitedError else error)

        self._handling = asyncio.Task(work, loop=self._loop, context=receiver.context.copy())
        self._handling.add_done_callback(resume)

    async def _answer(self, message: UpdateRequest | WaitReport, receiver: Receiver) -> None:
        reply = await (_check_deadlock(message) if isinstance(message, WaitReport) else receiver.on_update(message))
        self._write(msgspec.structs.replace(reply, number=message.number))

    async def _fail(self, error: Exception) -> None:
        """Raise the exception that ends a request whose process has died or corrupted its socket."""
        problem = await self._explain(error)
        if not self._is_importing and self.has_been_idle and not self.flags[SharedFlag.HAS_READ_REQUEST]:
            # It broke while idle, which is not this job's fault. A process that is alive may still read the job.
            raise EndAttempt(ReleaseAction(unread=not self.is_alive))
        cause = error if isinstance(error, ValueError | msgspec.DecodeError) else None  # Says what was invalid.
        raise TaskProcessExitedError(problem, was_killed=self._popen.returncode == -signal.SIGKILL) from cause

    def _check_liveness(self) -> None:
        """Make sure that reads end if the process hangs on startup, or exits while a fork keeps the socket open."""
        is_starting = self._receiver is not None and (self._is_importing or not self.flags[SharedFlag.HAS_READ_REQUEST])
        if not self.is_alive:
            # A fork that the task has made may hold the socket open. Killing the session closes the socket without
            # losing buffered messages.
            self._kill()
            # A fork that has left the session survives that, so also close this end.
            self._monitor = self._loop.call_later(LIVENESS_INTERVAL_S, self._transport.abort)
        elif is_starting and SYSTEM_CLOCK.monotonic() > self.sent_at + _STARTUP_TIMEOUT_S + self._extra_startup_s:
            self.connection_lost(TimeoutError())
        else:
            self._monitor = self._loop.call_later(LIVENESS_INTERVAL_S, self._check_liveness)

    async def _explain(self, error: Exception) -> str:
        """Describe why a request failed. After a disconnect, wait for the exit and kill the rest of the session."""
        if isinstance(error, TimeoutError):
            return f"it did not start the task within {_STARTUP_TIMEOUT_S + self._extra_startup_s:g}s"
        if not isinstance(error, OSError | EOFError):
            return "it wrote invalid data to the worker's IPC socket"
        if not await self._exits_within(EXIT_TIMEOUT_S):
            return "it closed the worker's IPC socket"
        self._kill()
        # A shutdown signal may have killed the process, which the worker does not count as the job's fault. `PROGRAMS`
        # only sees this process's own children by itself, and a fork is a child of the fork server.
        PROGRAMS.record_end()
        if (returncode := self._popen.wait()) == UNKNOWN_RETURNCODE:
            return "it exited"
        return f"it {describe_crash(returncode, read_shared(self.flags, SHARED_CRASH_DUMP))}"


async def _check_deadlock(report: WaitReport) -> UpdateReply:
    try:
        if (deadlock_check := DEADLOCK_CHECK.get()) is not None:
            wait = ResultWait(report.queue, JobId.parse(report.job_id), report.started_at, report.deadline)
            await deadlock_check.acheck(wait)
    except DeadlockError as error:
        return UpdateReply(exhausted_resource=error.resource, is_lane_deadlock=error.is_lane)
    return UpdateReply()
