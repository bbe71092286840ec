"""The entry point of a task process, which runs one `def` job at a time for its worker.

The worker's `ProcessPool` starts the process. It is a fork that already has the application, a fork of the bare
template, or a fresh interpreter. `main` answers requests on a socket: a `LoadRequest` imports a task, a
`RunRequest` runs one attempt, and a `HookRequest` runs outcome hooks. The worker keeps the lease and acknowledges the
job. This process encodes the result and applies the retry policy, so that arbitrary objects never cross the process
boundary.

The two processes also share a little memory, called `flags`. To stop a job, the worker writes the reason there. To
raise an exception in the task, it also sends `INTERRUPT_SIGNAL`.

When the worker dies, the process kills its own process group, so programs started by a task do not outlive the worker.
"""

import contextlib
import importlib
import importlib.util
import mmap
import os
import select
import socket
import sys
import threading
from time import monotonic, process_time  # noqa: TID251 - measures CPU use
from typing import Final

from echomq._utils.signals import CONTROL_SIGNALS, STACK_SIGNALS, handle_signals, ignore_signal, unblock_signals
from echomq.engine.session.connections import mark_worker_process
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK
from echomq.engine.session.session import keep_sessions_open
from echomq.engine.worker.attempt.outcome import BuryAction
from echomq.engine.worker.job import CURRENT_JOB
from echomq.engine.worker.log_delivery import guard_streams
from echomq.engine.worker.telemetry.log import log_stack
from echomq.engine.worker.telemetry.stats import TRIM_THRESHOLD_BYTES, allocated_bytes, trim_memory
from echomq.engine.worker.tracebacks import format_thread_stack
from echomq.errors import InvalidResultError
from echomq.features.task_processes import machine
from echomq.features.task_processes.child.attempt import capture_error, run_attempt
from echomq.features.task_processes.child.channel import WorkerChannel
from echomq.features.task_processes.child.loading import ModuleLoader, TaskCache
from echomq.features.task_processes.code_files import CodeCheck
from echomq.features.task_processes.debugging import dump_stack_on_crash, explain_breakpoints
from echomq.features.task_processes.ipc import (
    IS_TASK_PROCESS,
    SHARED_CRASH_DUMP,
    SHARED_STACK,
    HookRequest,
    LoadRequest,
    RunResult,
    SharedFlag,
    write_shared,
)
from echomq.features.task_processes.subprocesses import (
    SETUP_HOOK_VARIABLE,
    default_signals_in_forks,
    exit_with_parent,
)

if sys.platform != "win32":
    import resource

    from echomq.features.task_processes.ipc import INTERRUPT_SIGNAL

_MIN_GROWTH_CPU_S: Final = 0.002
"""A job that has used less CPU time cannot have filled much memory, so the size of the process is not even read."""
_MIN_PROGRAM_SCAN_S: Final = 0.1
"""After a shorter job, finding the programs that still run would take too long."""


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
    IS_TASK_PROCESS.set()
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
        # Linux wakes a thread that blocks in `recv` whenever the worker reads from the socket, but not one in `poll`.
        poller = select.poll()
        poller.register(sock, select.POLLIN)
        serve(WorkerChannel(sock, flags, poller.poll), TaskCache(ModuleLoader(main_file, main_package, app_target)))


def serve(channel: WorkerChannel, tasks: TaskCache) -> None:
    """Answer requests until the worker closes the socket."""
    # When a task waits for another job's result, ask the worker whether that wait is a deadlock.
    DEADLOCK_CHECK.set(channel)
    # The usual size of the process, against which `_trim_if_grown` measures growth.
    normal_bytes = 0
    folder, cpu, code = _WorkingDirectory(), _CpuMeter(), CodeCheck()
    while (request := channel.receive_request()) is not None:
        if isinstance(request, HookRequest):
            has_freed_locals = tasks.kept.run(request)
            folder.restore()
            cpu.lap()  # The programs of a hook are not those of the next job.
            normal_bytes = _trim_if_grown(normal_bytes) if has_freed_locals else normal_bytes
            if request.calls:
                channel.send_result(RunResult(request.run_id))
            continue
        cpu.start()
        if isinstance(request, LoadRequest):
            result = _load(request, channel.flags, tasks, code)
            folder.remember()  # An import or a lifespan changes the working directory for good.
        else:
            result = run_attempt(request, channel, tasks, cpu.programs)
            folder.restore()  # A task may have changed it, and even deleted it.
        if channel.is_fork:  # The task forked in C code, and both sides returned. Only the parent reports.
            os._exit(0)
        if code.is_enabled and len(sys.modules) != code.module_count:
            result.imported_files = code.read_new_files()
        result.cpu_time = cpu_time = cpu.lap()
        if isinstance(request, LoadRequest):
            normal_bytes = allocated_bytes()
        elif cpu_time >= _MIN_GROWTH_CPU_S:
            normal_bytes = _trim_if_grown(normal_bytes)
        try:
            channel.send_result(result)
        except ValueError as error:
            too_large = InvalidResultError(request.task_name, f"returned a result that is too large: {error}")
            failure, info = BuryAction(str(too_large)), capture_error(too_large)
            result = RunResult(request.run_id, failure=failure, error=info, cpu_time=cpu_time, kept=result.kept)
            channel.send_result(result)
        # Free the payload and the result now, because the wait for the next job may be long.
        del request, result
    tasks.close()


class _CpuMeter:
    """Measures the CPU time of all threads of this process, and of the programs that it has started.

    Attributes:
        programs: The usage of the programs that have been waited for, after the previous request.
    """

    def __init__(self) -> None:
        self.programs = resource.getrusage(resource.RUSAGE_CHILDREN)
        self._cpu_before_s = self._began_at = 0.0
        self._running_s = 0.0  # The CPU time of the programs that were still running at the latest reading.

    def start(self) -> None:
        """Begin to measure a request."""
        self._cpu_before_s, self._began_at = process_time(), monotonic()

    def lap(self) -> float:
        """Return the seconds that the current request has used."""
        own_s, elapsed_s = process_time() - self._cpu_before_s, monotonic() - self._began_at
        before, after = self.programs, resource.getrusage(resource.RUSAGE_CHILDREN)
        self.programs = after
        programs_s = (after.ru_utime - before.ru_utime) + (after.ru_stime - before.ru_stime)
        # The workers of a `ProcessPoolExecutor` are children of a fork server, which outlives the job.
        if elapsed_s >= _MIN_PROGRAM_SCAN_S or (programs_s and self._running_s):
            previous_s, self._running_s = self._running_s, machine.read_descendants_cpu_s()
            # A program that stays may also have computed between the jobs, or for short jobs.
            programs_s = min(max(0.0, programs_s + self._running_s - previous_s), elapsed_s * (os.cpu_count() or 1))
        return own_s + programs_s


class _WorkingDirectory:
    """The folder in which each attempt starts. A descriptor stays with that folder even if a deployment renames it."""

    def __init__(self) -> None:
        self._fd: int | None = None

    def remember(self) -> None:
        with contextlib.suppress(OSError):
            previous, self._fd = self._fd, os.open(".", getattr(os, "O_PATH", os.O_RDONLY))
            if previous is not None:
                os.close(previous)

    def restore(self) -> None:
        try:
            if self._fd is not None:
                os.fchdir(self._fd)
        except OSError:  # A task has closed the descriptor.
            pass


def _report_stack(flags: mmap.mmap) -> None:
    """Pass the running job's stack to the worker if that has asked for it, and otherwise log it."""
    job, stack = CURRENT_JOB.get(None), format_thread_stack(threading.get_ident())
    if flags[SharedFlag.WANTS_STACK]:
        write_shared(flags, SHARED_STACK, "" if job is None else f"{job.job_id}\n{stack}")
        flags[SharedFlag.WANTS_STACK] = False
    elif job is not None:
        log_stack(job, stack)


def _trim_if_grown(normal_bytes: int) -> int:
    """Return freed memory to the system if the process has outgrown its normal size, and return the new normal size."""
    if (size := allocated_bytes()) - normal_bytes < TRIM_THRESHOLD_BYTES:
        return min(normal_bytes, size)
    trim_memory()
    return allocated_bytes()


def _load(request: LoadRequest, flags: mmap.mmap, tasks: TaskCache, code: CodeCheck) -> RunResult:
    if request.expected_files is None:
        return _load_task(request, flags, tasks)
    code.expect(request.expected_files)
    if (changed_file := code.find_changed_file()) is not None:
        return RunResult(request.run_id, changed_file=changed_file)
    result = _load_task(request, flags, tasks)
    result.changed_file = code.find_changed_file()  # A deployment may have begun during the import.
    return result


def _load_task(request: LoadRequest, flags: mmap.mmap, tasks: TaskCache) -> RunResult:
    try:
        if not tasks.load(request, flags):
            return RunResult(request.run_id, is_missing=True)
    except BaseException as error:
        return RunResult(request.run_id, error=capture_error(error))
    return RunResult(request.run_id)


def _run_setup_hook() -> None:
    module, _, function = os.environ.get(SETUP_HOOK_VARIABLE, "").partition(":")
    if function:
        getattr(importlib.import_module(module), function)()
