"""The entry point of a task process, which runs the jobs of `executor="process"` tasks one at a time for its worker.

The worker's `ProcessPool` starts the process. It is a fresh interpreter, or with `--preload` a fork that already has
the application. `main` answers two requests on a socket: a `LoadRequest` imports a task, and a `RunRequest` runs one
attempt. The worker keeps the lease and acknowledges the job. This process encodes the result and applies the retry
policy, so that arbitrary objects never cross the process boundary.

The two processes also share a little memory, called `flags`. To stop a job, the worker writes the reason there and
sends `INTERRUPT_SIGNAL`.

When the worker dies, the process kills its own process group, so programs started by a task do not outlive the worker.
"""

import asyncio
import contextlib
import importlib
import importlib.util
import mmap
import operator
import os
import signal
import socket
import sys
import threading
from contextvars import copy_context
from types import ModuleType
from typing import Any, Final, NamedTuple

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.errors import DeadlockError
from echomq._utils.framing import FrameBuffer, encode_frame
from echomq._utils.remote_errors import ExceptionInfo, capture_exception
from echomq._utils.signals import CONTROL_SIGNALS, STACK_SIGNALS, handle_signals, ignore_signal, unblock_signals
from echomq.engine.session.connections import mark_worker_process
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK, ResultWait
from echomq.engine.session.session import keep_sessions_open
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.middleware import MiddlewareStack
from echomq.engine.tasks.retry import Backoff, unwrap_step_error
from echomq.engine.worker.attempt.outcome import BuryAction, ReleaseAction, RetryDefaults, action_for_error
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.execution.hooks import ProcessHooks
from echomq.engine.worker.execution.invoke import MiddlewareChain, TaskResolver
from echomq.engine.worker.execution.programs import has_zombie, reaped_usage
from echomq.engine.worker.job import CURRENT_JOB, ActiveJob
from echomq.engine.worker.log import finish_logging_setup, log_stack
from echomq.engine.worker.log_delivery import find_rotating_files, guard_streams
from echomq.engine.worker.sentry import enter_scope
from echomq.engine.worker.stats import TRIM_THRESHOLD_BYTES, allocated_bytes, trim_memory
from echomq.engine.worker.tracebacks import clear_locals, format_thread_stack, user_traceback
from echomq.errors import InvalidResultError, InvalidTaskError, JobTimeoutError, UnknownTaskError
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.task_api.task import Task, backend_of
from echomq.features.task_processes.context import IpcContextBackend
from echomq.features.task_processes.debugging import dump_stack_on_crash, explain_breakpoints
from echomq.features.task_processes.ipc import (
    SHARED_CRASH_DUMP,
    SHARED_STACK,
    SHARED_STOP_REASON,
    TASK_PROCESS_HOOKS,
    LoadRequest,
    RunRequest,
    RunResult,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    WaitReport,
    read_shared,
    write_shared,
)
from echomq.features.task_processes.subprocesses import (
    SETUP_HOOK_VARIABLE,
    default_signals_in_forks,
    exit_with_parent,
    kill_own_group,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token

PROCESS_MARKER: Final = "echomq-process"
"""A command-line argument that identifies task processes that are not forks, for example in `ps`."""

MAIN_MODULE_NAME: Final = "__mp_main__"
"""The name under which the worker's main script is imported, so that its `__main__` block does not run."""

if sys.platform != "win32":
    import resource

    INTERRUPT_SIGNAL: Final = signal.SIGURG
    """Sent by the worker after it has set `SharedFlag.IS_INTERRUPTED`. Operators have no reason to send it."""

    _CPU_TIMERS: Final = {signal.SIGVTALRM: signal.ITIMER_VIRTUAL, signal.SIGPROF: signal.ITIMER_PROF}
    _RESTORED_SIGNALS: Final = (*_CPU_TIMERS, INTERRUPT_SIGNAL, *CONTROL_SIGNALS, signal.SIGALRM, signal.SIGCHLD)

_MIN_GROWTH_CPU_S: Final = 0.002
"""A job that has used less CPU time cannot have filled much memory, so the size of the process is not even read."""

_HAS_ENTERED_MAIN: Final = threading.Event()

_decode_request: Final = msgspec.msgpack.Decoder(LoadRequest | RunRequest).decode
# `signal.getsignal` tries to convert each handler to an enum, which is too slow to do for every job.
_get_signal_handler: Final[Any] = getattr(sys.modules.get("_signal"), "getsignal", signal.getsignal)


def main(
    socket_fd: int,
    liveness_fd: int,
    *,
    flags_fd: int,
    app_target: str | None,
    main_file: str | None = None,
    main_package: str | None = None,
) -> None:
    """Serve run requests until the worker closes the socket.

    Args:
        socket_fd: The socket connected to the worker.
        liveness_fd: The read end of a pipe that the worker keeps open and never writes to.
        flags_fd: The file that holds each `SharedFlag`.
        app_target: The application to import before any task, as `module:attribute`.
        main_file: The path of the worker's main script.
        main_package: The package of the worker's main script.
    """
    _HAS_ENTERED_MAIN.set()
    os.set_inheritable(socket_fd, False)  # noqa: FBT003 - positional-only
    exit_with_parent(liveness_fd)
    # Shutdown signals may reach this process too, but the worker decides how long a job gets to finish.
    handle_signals([*CONTROL_SIGNALS, INTERRUPT_SIGNAL], ignore_signal)
    flags = mmap.mmap(flags_fd, 0)
    # A crash dump is written at the file's current offset, so point that at the dump's part of the shared memory.
    os.lseek(flags_fd, SHARED_CRASH_DUMP.start, os.SEEK_SET)
    dump_stack_on_crash(flags_fd)
    explain_breakpoints()
    handle_signals(STACK_SIGNALS, lambda _: _report_stack(flags))
    unblock_signals()
    mark_worker_process()
    _run_setup_hook()
    keep_sessions_open()  # A task that uses `with app:` must not close the app for the next task.
    with socket.socket(fileno=socket_fd) as sock, default_signals_in_forks(), guard_streams():
        sock.settimeout(None)  # The application may have set a default.
        channel = _WorkerChannel(sock, flags)
        # When a task waits for another job's result, ask the worker whether that wait is a deadlock.
        DEADLOCK_CHECK.set(channel)
        tasks = _TaskCache(ModuleLoader(main_file, main_package, app_target))
        # The usual size of the process, against which `_trim_if_grown` measures growth.
        normal_bytes = 0
        while (request := channel.receive_request()) is not None:
            cpu_before = _read_cpu_time()
            result = _load(request, tasks) if isinstance(request, LoadRequest) else _run(request, channel, tasks)
            if channel.is_fork:  # The task forked and both sides returned. Only the parent reports.
                os._exit(0)
            result.cpu_time = cpu_time = _read_cpu_time() - cpu_before
            if isinstance(request, LoadRequest):
                normal_bytes = allocated_bytes()
            elif cpu_time >= _MIN_GROWTH_CPU_S:
                normal_bytes = _trim_if_grown(normal_bytes)
            try:
                channel.send_result(result)
            except ValueError as error:
                too_large = InvalidResultError(request.task_name, f"returned a result that is too large: {error}")
                failure, info = BuryAction(str(too_large)), _capture(too_large)
                channel.send_result(RunResult(request.run_id, failure=failure, error=info, cpu_time=cpu_time))
            # Free the payload and the result now, because the wait for the next job may be long.
            del request, result
        for started in tasks.hooks.values():
            started.stop()


def is_task_process() -> bool:
    """Return whether the current process is a task process."""
    return _HAS_ENTERED_MAIN.is_set()


def find_task(module: ModuleType, qualname: str, name: str) -> Task[..., object]:
    """Find a task in a module by its function's qualified name or by its task name, or raise `InvalidTaskError`."""
    target: object = module
    for attribute in qualname.split("."):
        target = getattr(target, attribute, None)
    if isinstance(target, Task) and target.name == name:
        return target
    for value in vars(module).values():
        if isinstance(value, Task) and value.name == name:
            return value
    raise InvalidTaskError(
        name, f"a process task must be defined at module level, but it was not found in {module.__name__}"
    )


class _LoadedTask(NamedTuple):
    task: Task[..., object]
    resolver: TaskResolver
    middleware: MiddlewareChain


class _TaskCache:
    """The tasks that the worker has had this process import.

    Attributes:
        loaded: The tasks, by name.
        hooks: The process hooks that have been started.
        retry_defaults: The worker's retry settings. Set by `load`.
    """

    retry_defaults: RetryDefaults

    def __init__(self, loader: "ModuleLoader") -> None:
        self.loaded: dict[str, _LoadedTask] = {}
        self.hooks: dict[MiddlewareStack, ProcessHooks] = {}
        self._loader = loader

    def load(self, request: LoadRequest) -> None:
        self.retry_defaults = request.retry_defaults
        task = self._loader.load_task(request)
        _load_middleware(task, request.middleware, self._loader)
        middleware = backend_of(task).middleware
        if middleware not in self.hooks:
            self.hooks[middleware] = ProcessHooks(middleware)
            self.hooks[middleware].start()
            finish_logging_setup()
        registry = MutableTaskRegistry()
        registry.add(task)
        resolver = TaskResolver(registry, LifespanResources())
        self.loaded[request.task_name] = _LoadedTask(task, resolver, MiddlewareChain(middleware))


def _report_stack(flags: mmap.mmap) -> None:
    """Pass the running job's stack to the worker if that has asked for it, and otherwise log it."""
    job, stack = CURRENT_JOB.get(None), format_thread_stack(threading.get_ident())
    if flags[SharedFlag.WANTS_STACK]:
        write_shared(flags, SHARED_STACK, "" if job is None else f"{job.job_id}\n{stack}")
        flags[SharedFlag.WANTS_STACK] = False
    elif job is not None:
        log_stack(job, stack)


def _read_cpu_time() -> float:
    """Return the CPU seconds of all threads of this process, and of the programs that it has waited for."""
    own, programs = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
    return own.ru_utime + own.ru_stime + programs.ru_utime + programs.ru_stime


def _trim_if_grown(normal_bytes: int) -> int:
    """Return freed memory to the system if the process has outgrown its normal size, and return the new normal size."""
    if (size := allocated_bytes()) - normal_bytes < TRIM_THRESHOLD_BYTES:
        return min(normal_bytes, size)
    trim_memory()
    return allocated_bytes()


def _load(request: LoadRequest, tasks: _TaskCache) -> RunResult:
    try:
        tasks.load(request)
    except BaseException as error:
        return RunResult(request.run_id, error=_capture(error))
    return RunResult(request.run_id, rotating_files=tuple(find_rotating_files()))


def _run(request: RunRequest, channel: "_WorkerChannel", tasks: _TaskCache) -> RunResult:
    """Run one attempt. If the task raises, choose what the worker should do with the job, such as a retry."""
    # Later jobs see the context variables that the imports have set, but not those of this job.
    variables, usage, loaded = copy_context(), reaped_usage(), tasks.loaded[request.task_name]
    policy = loaded.task.definition.policy
    errors: list[BaseException] = []
    try:
        return variables.run(_call_task, loaded, request, channel, tasks.retry_defaults.backoff)
    except BaseException as error:
        errors.append(error)
        job = variables.get(CURRENT_JOB)
        # The task ended because the worker stopped it, and not for a timeout, so this is not a failure of the task.
        if job is not None and job.stop_event not in (None, Event.TIME_OUT) and job.has_obeyed_stop(error):
            return RunResult(request.run_id, failure=ReleaseAction())
        # The counts of the earlier attempts. Prefer the job's copy, because the task's steps can reset the counts.
        earlier = (job or request).earlier
        action = variables.run(
            action_for_error,
            error,
            policy,
            tasks.retry_defaults,
            attempt=request.token - earlier.uncounted,
            rng=SYSTEM_RANDOM,
            rate_limits=earlier.rate_limits,
        )
        # Tell the worker if a subprocess of the task has ended. A shutdown signal may have killed that subprocess, and
        # so caused the failure.
        has_ended_program = reaped_usage() != usage or has_zombie()
        cause = unwrap_step_error(error)
        info = None if cause is None else _capture(cause)
        del cause  # Avoids a reference cycle, because its traceback refers to this frame.
        return RunResult(request.run_id, failure=action, error=info, has_ended_program=has_ended_program)
    finally:
        # Free the local variables that the tracebacks hold. The hooks that see the error run in the worker process.
        if (job := variables.get(CURRENT_JOB)) is not None and (job.raised is not None or job.attachments):
            errors += job.take_errors()
        if errors:
            clear_locals(errors)


def _load_middleware(task: Task[..., object], expected: dict[str, str], loader: "ModuleLoader") -> None:
    """Import the modules that add the worker's middleware, so that a task never runs without its hooks."""
    for name, module in expected.items():
        if module and name not in backend_of(task).middleware.origins(*TASK_PROCESS_HOOKS):
            loader.load(module)
        if name not in backend_of(task).middleware.origins(*TASK_PROCESS_HOOKS):
            raise InvalidTaskError(
                task.name,
                f"its subprocess does not have the middleware {name}. Call `app.add_middleware` at import time,"
                ' not in a lifespan or under `if __name__ == "__main__":`.',
            )


def _capture(error: BaseException) -> ExceptionInfo:
    return capture_exception(error, lambda raised: user_traceback(raised.__traceback__))


def _call_task(loaded: _LoadedTask, request: RunRequest, channel: "_WorkerChannel", backoff: Backoff) -> RunResult:
    task, resolver, middleware = loaded
    job = ActiveJob(
        JobId.from_server(request.job_id.encode()),
        Token(request.token),
        request.payload,
        request.lane,
        queue=request.queue,
        tick=request.tick,
        earlier=request.earlier,
        max_attempts=request.max_attempts,
        checkpoint_data=request.checkpoint,
        thread_id=threading.get_ident(),
        started_at=SYSTEM_CLOCK.monotonic(),
    )
    CURRENT_JOB.set(job)
    enter_scope(job)  # Decoding can run the application's validators.
    job.set_request(resolver.decode(job.payload))
    enter_scope(job)  # The task's name and all of its secrets are known now.
    invoker = resolver.invokers[job.task_name]
    flags, result = channel.flags, RunResult(request.run_id)
    backend = IpcContextBackend(
        request.run_id,
        channel.send_update,
        backend_of(task).workflow_backend,
        QueueKeys.from_key(request.key_prefix),
        backoff,
        flags,
    )

    def encode_result(value: object) -> bytes | None:
        if not job.return_completes():
            raise (JobTimeoutError if job.has_timed_out else asyncio.CancelledError)(job.stop_message)
        job.result = value
        encoded = invoker.encode_result(job, value)
        if encoded is None and value is not None and request.needs_result:
            # The result is not stored, and only an `on_success` hook wants it. If it cannot be encoded, the job still
            # succeeds, because adding a hook must not fail a job.
            with contextlib.suppress(InvalidResultError):
                return task.definition.schema.results.encode(value)
        return encoded

    with job.allow_interrupt(), _SignalStateGuard():
        signal.signal(INTERRUPT_SIGNAL, lambda *_: _receive_interrupt(job, flags))
        _receive_interrupt(job, flags)  # The signal may have arrived before the handler was installed.
        try:
            result.value = middleware.call_sync(invoker, job, Context(job, backend), encode_result)
        except BaseException as error:
            raise backend.conclude(job, error)  # noqa: B904 - it is usually `error` itself, whose cause must stay
    if job.recorded_retry is not None:
        cause, delay_ms = job.recorded_retry
        result.recorded_retry = (_capture(cause), delay_ms)
        job.raised, job.recorded_retry = cause, None
    return result


def _receive_interrupt(job: ActiveJob, flags: mmap.mmap) -> None:
    if flags[SharedFlag.IS_INTERRUPTED]:
        event, _, message = read_shared(flags, SHARED_STOP_REASON).partition(" ")
        job.stop_without_executor(StopReason(Event(event), message))


class ModuleLoader:
    """Imports task modules by name, and the worker's main script from its file."""

    def __init__(self, main_file: str | None, main_package: str | None, app_target: str | None) -> None:
        self._app_target = app_target
        self._main_file = main_file
        self._main_package = main_package
        self._main_module: ModuleType | None = None

    def load_task(self, request: LoadRequest) -> Task[..., object]:
        """Import the application, which may set up what the task's module needs, and return the task."""
        if self._app_target is not None:
            module, _, attribute = self._app_target.partition(":")
            app_module = self.load(module)
            # A script may create its application, or import the task, under `if __name__ == "__main__":`.
            with contextlib.suppress(AttributeError, UnknownTaskError):
                app = operator.attrgetter(attribute)(app_module)
                app.registry.load()
                task: Task[..., object] = app.registry.get(request.task_name)
                return task
        return find_task(self.load(request.module), request.qualname, request.task_name)

    def load(self, name: str) -> ModuleType:
        """Import and return a module."""
        if name != "__main__":
            return importlib.import_module(name)
        if self._main_module is None:
            self._main_module = self._import_main()
        return self._main_module

    def _import_main(self) -> ModuleType:
        # Importing multiprocessing overwrites sys.modules["__mp_main__"]. Do it first, or pickle could not find the
        # classes that the script defines.
        importlib.import_module("multiprocessing")
        path = self._main_file
        spec = None if path is None else importlib.util.spec_from_file_location(MAIN_MODULE_NAME, path)
        if spec is None or spec.loader is None:
            raise ImportError("The worker's main module has no file. Define process tasks in an importable module.")
        module = importlib.util.module_from_spec(spec)
        module.__package__ = self._main_package
        previous = sys.modules.get(MAIN_MODULE_NAME)
        sys.modules[MAIN_MODULE_NAME] = module
        try:
            spec.loader.exec_module(module)
        except BaseException:
            if previous is not None:
                sys.modules[MAIN_MODULE_NAME] = previous
            raise
        return module


class _WorkerChannel:
    """The task process's end of the socket. A task's threads may use it, but its forks must not."""

    def __init__(self, sock: socket.socket, flags: mmap.mmap) -> None:
        self.flags = flags
        self._socket = sock
        self._frames = FrameBuffer()
        self._pid = os.getpid()
        self._run_id: int | None = None
        self._lock = threading.Lock()

    @property
    def is_fork(self) -> bool:
        # Comparing pids also detects forks made by C code, which bypass `os.register_at_fork`.
        return os.getpid() != self._pid

    def receive_request(self) -> LoadRequest | RunRequest | None:
        """Wait for the next request. Returns None when the worker closes the socket."""
        try:
            request: LoadRequest | RunRequest = _decode_request(self._frames.recv(self._socket))
        except EOFError:
            return None
        self._run_id = request.run_id
        self.flags[SharedFlag.HAS_READ_REQUEST] = True
        return request

    async def acheck(self, wait: ResultWait) -> None:
        self.check(wait)

    def check(self, wait: ResultWait) -> None:
        """Implement `DeadlockCheck` by forwarding to the worker."""
        if (run_id := self._run_id) is not None:
            reply = self.send_update(WaitReport(run_id, wait.queue, str(wait.job_id), wait.started_at, wait.deadline))
            if reply.exhausted_resource is not None:
                raise DeadlockError(str(wait.job_id), reply.exhausted_resource, is_lane=reply.is_lane_deadlock)

    def send_update(self, request: UpdateRequest | WaitReport) -> UpdateReply:
        if self.is_fork:  # Checked first, because a fork may have inherited the lock in its locked state.
            return UpdateReply(error="Cannot update a job from a forked process. Use the task's original process.")
        with self._lock:
            if request.run_id != self._run_id:
                return UpdateReply(error="Cannot update a job after its task has returned.")
            self._socket.sendall(encode_frame(request))
            try:
                return msgspec.msgpack.decode(self._frames.recv(self._socket), type=UpdateReply)
            except EOFError:
                kill_own_group()
                raise

    def send_result(self, result: RunResult) -> None:
        """Send the result after any update in progress. Raises `ValueError` if it is too large."""
        # If a standard stream is closed, the next file to be opened would receive the printed output.
        result.has_standard_streams = _has_standard_streams()
        frame = encode_frame(result)
        self._run_id = None  # Set before locking, or a thread that sends updates in a loop could starve this one.
        with self._lock:
            self._socket.sendall(frame)


def _has_standard_streams() -> bool:
    try:
        for fd in range(3):
            os.get_inheritable(fd)  # On macOS, `poll` cannot tell a closed descriptor from a device.
    except OSError:
        return False
    return True


class _SignalStateGuard:
    """Stops timers and restores signal handlers after a task, so that they cannot affect the next one.

    Handlers installed at import time are kept, and so are their CPU timers, which profilers rely on.
    """

    __slots__ = ("_saved",)

    def __enter__(self) -> None:
        self._saved = list(map(_get_signal_handler, _RESTORED_SIGNALS))

    def __exit__(self, *_exc_info: object) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)  # This also cancels `signal.alarm`.
        handlers = list(map(_get_signal_handler, _RESTORED_SIGNALS))
        # The signals of the CPU timers come first in `_RESTORED_SIGNALS`. Stop a timer if the task has changed its
        # handler, or if it has no handler and so would kill the process.
        for timer, current, saved in zip(_CPU_TIMERS.values(), handlers, self._saved, strict=False):
            if current is not saved or current == signal.SIG_DFL:
                signal.setitimer(timer, 0)
        if handlers != self._saved:
            for signum, current, saved in zip(_RESTORED_SIGNALS, handlers, self._saved, strict=True):
                if current != saved and saved is not None:  # None is a C handler, which Python cannot restore.
                    signal.signal(signum, saved)


def _run_setup_hook() -> None:
    module, _, function = os.environ.get(SETUP_HOOK_VARIABLE, "").partition(":")
    if function:
        getattr(importlib.import_module(module), function)()
