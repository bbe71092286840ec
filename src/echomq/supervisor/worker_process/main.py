"""The entry point of a worker process, which loads the application and runs a `Worker` under the supervisor.

The supervisor starts a new interpreter that calls `main`. The process then goes through these steps:

1. It waits for its file descriptors and settings from the supervisor, and imports the application.
2. It starts the worker, sends `WorkerReady`, and waits for the supervisor's `Handover` before it fetches jobs.
3. It runs jobs beside some background coroutines, the *monitors*, and finally sends an exit report.

Messages go over a socket, the *control channel*. What the supervisor must see even if this process is blocked goes into
shared memory, the `JobTable`. To *drain* is to fetch no more jobs, finish the running jobs and exit. A *suspect* is a
job that may have crashed a process, and therefore runs alone. *Siblings* are the supervisor's other worker processes.

With `--preload`, the first process forks a *fork server* after the import. Later worker processes and all task
processes are forks of that server, and start in `_run_preloaded` instead of `main`. Otherwise the task
processes are forks of a *template*, which this process forks before or after the import (`template.py`).
"""

import asyncio
import atexit
import contextlib
import gc
import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Coroutine, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import msgspec
import psutil

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import CredentialsError, ScriptsRestrictedError
from echomq._utils.event_loop import check_monkey_patches, new_event_loop, run_in_thread
from echomq._utils.signals import (
    CONTROL_SIGNALS,
    STACK_SIGNALS,
    STOP_SIGNALS,
    handle_signals,
    ignore_signal,
    unblock_signals,
)
from echomq.app import EchoMQ, state_of
from echomq.connector.credentials import fetch_credentials
from echomq.connector.options import ConnectionOptions
from echomq.engine.session.connections import mark_worker_process
from echomq.engine.worker.execution.hooks import ProcessHooks
from echomq.engine.worker.execution.isolation import Isolation, SupervisedCommand, join_command
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.job import JobExecutor
from echomq.engine.worker.job_table import NO_POSITION, JobTable, TableField
from echomq.engine.worker.log_delivery import start_queueing
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.engine.worker.siblings.table import Siblings, SiblingTable
from echomq.engine.worker.telemetry.stats import rss_bytes
from echomq.errors import EchoMQError, InvalidOptionError, ValidationError
from echomq.features.task_processes import machine
from echomq.features.task_processes.code_files import CodeFiles
from echomq.features.task_processes.debugging import dump_stack_on_crash, explain_breakpoints
from echomq.features.task_processes.fork_check import ForkCheck
from echomq.features.task_processes.fork_server import TASK_PROCESS, ForkClient, ForkRequest, start_fork_server
from echomq.features.task_processes.open_files import flush_all_files
from echomq.features.task_processes.scaler import ScalingOptions
from echomq.features.task_processes.subprocesses import (
    exit_with_parent,
    kill_on_hangup,
    set_process_index,
)
from echomq.features.task_processes.template import Template, fork_application, run_forked_task_process, start_template
from echomq.protocol.declarations.calls import declare
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.protocol.scripts import preload_sources
from echomq.supervisor.control import (
    CONTROL_VERSION,
    Assignment,
    ControlChannel,
    CredentialsUpdate,
    Handover,
    HealthRequest,
    ShutdownRequest,
    SupervisorMessage,
    WorkerFailed,
    WorkerReady,
)
from echomq.supervisor.exit import REASON_STUCK, WorkerExitCode, report_fatal_error
from echomq.supervisor.launcher import ProcessFiles, receive_files
from echomq.supervisor.log_config import LOG, configure_logging
from echomq.supervisor.metrics_report import MetricsReport
from echomq.supervisor.watchdog import is_suspended
from echomq.supervisor.worker_process.burst import stop_when_idle
from echomq.supervisor.worker_process.loader import load_app, select_queues
from echomq.supervisor.worker_process.monitors import (
    HealthMonitor,
    Monitor,
    enforce_memory_limit,
    report_job_memory,
    return_freed_memory,
    run_monitors,
)
from echomq.supervisor.worker_process.shutdown import ExitReason, ForceExitTimer
from echomq.supervisor.worker_process.worker import CommandLineWorker
from echomq.wiring import backend  # noqa: F401 - the app would import it later, when nothing runs beside it
from echomq.wiring.consumers import consumed_keys, has_process_jobs, poll_scale
from echomq.wiring.worker import Supervision

_TASK_CANCEL_TIMEOUT_S: Final = 1.0
_TICK_S: Final = 0.25
_SCRIPT_CHECK_TIMEOUT_MS: Final = 2_000
_METRICS_INTERVAL_S: Final = 1.0
_GC_OBJECTS_PER_SLOT: Final = 20


class _Start(NamedTuple):
    """What a process has received from the supervisor."""

    socket_fd: int
    liveness_fd: int
    files: ProcessFiles
    assignment: Assignment

    @property
    def private_fds(self) -> list[int]:
        """The descriptors that a fork server must not keep."""
        files = self.files
        return [self.socket_fd, self.liveness_fd, files.table, files.siblings, files.lock, files.crash]


class _Import(NamedTuple):
    """The application, how long it took to import, the queues to consume, and the environment before the import."""

    app: EchoMQ
    seconds: float
    queues: Mapping[str, int]
    environ: Mapping[str, str]
    fork_server_pid: int | None = None
    template: Template | None = None
    code: CodeFiles | None = None


def main(socket_fd: int, liveness_fd: int) -> int:
    """Run until shutdown, send the exit report and return the exit code.

    Args:
        socket_fd: The control channel.
        liveness_fd: The pipe for `exit_with_parent`.
    """
    preload_sources()  # Read the Lua scripts now, while the supervisor is still starting.
    template = start_template([socket_fd, liveness_fd])
    if (start := _receive_start(socket_fd, liveness_fd)) is None:
        return WorkerExitCode.FAILED
    config = start.assignment.config
    if template is not None:
        template.app_target = config.app
        if config.preload:
            template.close()
    explain_breakpoints()
    handle_signals(CONTROL_SIGNALS, ignore_signal)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # There is nothing to finish while the application is loading.
    unblock_signals()
    # If a suspect needs all worker processes to be idle, wait for it, because the import takes memory.
    join_command(start.files.lock)
    configure_logging(config.log_format, config.log_level, log_completed=config.log_completed, with_pid=True)
    mark_worker_process()
    atexit.register(flush_all_files, os.getpid())  # Registered before the application's hooks, so it runs after them.
    # An import error is kept for `_run` to report, because the control channel is only set up after the fork.
    imported: _Import | BaseException
    try:
        imported = _import_application(start, template)
        template = imported.template
    except BaseException as error:
        imported = error
    _exit_if_patched(start)
    try:
        return _run(start, imported)
    finally:
        if template is not None:
            template.close()


def _import_application(start: _Start, template: Template | None) -> _Import:
    """Import the application, and leave behind the process from which the task processes will be forked."""
    config, environ, started_at = start.assignment.config, dict(os.environ), SYSTEM_CLOCK.monotonic()
    code = None if config.preload else CodeFiles(Path.cwd() if config.reload else None)
    check = None
    if template is not None and config.preload is None and config.options.process_pool_size != 0:
        with contextlib.suppress(OSError):  # /proc is restricted.
            check = ForkCheck()
    with contextlib.nullcontext() if check is None else check.imports.watch():
        app = load_app(config.app)
    if code is not None:
        code.record_import()
    queues = select_queues(app, config.queues)
    imported = _Import(app, SYSTEM_CLOCK.monotonic() - started_at, queues, environ, code=code)
    _exit_if_patched(start)  # A fork server could not run with monkey patches either.
    if config.preload:
        return imported._replace(fork_server_pid=_start_fork_server(start, imported))
    if template is None or not has_process_jobs(app, queues, config.options):
        if template is not None:
            template.close()
        return imported
    if check is not None:
        modules = [config.app, environ.get("DJANGO_SETTINGS_MODULE", "")]
        modules += [task.definition.function.__module__ for task in app.registry]
        check.imports.packages = {re.split(r"[.:]", module)[0] for module in filter(None, modules)}
        ProcessHooks(state_of(app).middleware).close_connections()
        template = fork_application(check, template, config.app, start.private_fds)
    return imported._replace(template=template)


def _decode_assignment(data: bytes, socket_fd: int) -> Assignment:
    """Exit if the supervisor is of a release that could neither renew this process's leases nor recover its jobs."""
    changed = "The installed version of echomq has changed since this worker started. Restart the worker."
    try:
        assignment = msgspec.json.decode(data, type=Assignment)
    except msgspec.ValidationError as error:  # Another release can have other options.
        _exit_with_error(socket_fd, ValidationError(f"{changed} Cause: {error}"))
    if assignment.control_version != CONTROL_VERSION:
        _exit_with_error(socket_fd, ValidationError(changed))
    return assignment


def _exit_with_error(socket_fd: int, error: ValidationError) -> NoReturn:
    """Report an error that comes before `_run`. Skips the exit hooks, because no timer could end a hook that hangs."""
    ControlChannel(socket_fd).send(WorkerFailed())
    os._exit(report_fatal_error(error))


def _exit_if_patched(start: _Start) -> None:
    """Exit with an error if the application has applied monkey patches, such as those of gevent.

    This has to happen before `_run` starts its threads. As green threads, they would block the whole process.
    """
    try:
        check_monkey_patches()
    except ValidationError as error:
        _exit_with_error(start.socket_fd, error)


def _receive_start(socket_fd: int, liveness_fd: int) -> _Start | None:
    kill_on_hangup(liveness_fd)
    if (files := receive_files(socket_fd)) is None:
        return None
    dump_stack_on_crash(files.crash)
    with os.fdopen(files.assignment, "rb") as file:
        assignment = _decode_assignment(file.read(), socket_fd)
    set_process_index(assignment.index)
    return _Start(socket_fd, liveness_fd, files, assignment)


def _run(start: _Start, imported: _Import | BaseException) -> int:
    """Run the worker, or report why the application could not be loaded. Return the exit code."""
    fork_fd = start.files.fork_client
    forks = None if fork_fd is None else ForkClient(socket.socket(fileno=fork_fd))
    timer, channel = ForceExitTimer(), ControlChannel(start.socket_fd)
    # This call and the timer start threads, so they must not run before the fork server has been forked.
    exit_with_parent(start.liveness_fd)
    timer.start()
    start_queueing()
    code: int = WorkerExitCode.FAILED
    try:
        if isinstance(imported, BaseException):
            raise imported  # noqa: TRY301 - it is reported like any later error
        code = _WorkerProcess(timer, channel, start, imported, forks).run()
    except BaseException as error:
        channel.send(WorkerFailed())
        if not isinstance(error, EchoMQError | OSError):
            raise
        code = report_fatal_error(error)
    finally:
        for signum in CONTROL_SIGNALS:
            signal.signal(signum, signal.SIG_IGN)  # A late signal must not change the exit code.
        timer.limit_interpreter_shutdown(code)
        if forks is not None:
            # The fork server exits when its last client is gone. Leave the socket open, so that the server outlasts the
            # exit hooks of this process.
            forks.socket.detach()
    return code


def _run_preloaded(imported: _Import, app_target: str, fork: ForkRequest) -> int:
    """Be a fork of the server of `--preload`, and return the exit code."""
    if fork.kind == TASK_PROCESS:
        run_forked_task_process(fork, app_target)
        return WorkerExitCode.OK
    if (start := _receive_start(*fork.fds)) is None:
        return WorkerExitCode.FAILED
    unblock_signals()
    join_command(start.files.lock)
    try:
        return _run(start, imported._replace(fork_server_pid=os.getppid()))
    except Exception as error:  # Report it as the interpreter would, and let the exit hooks run.
        sys.excepthook(type(error), error, error.__traceback__)
        return WorkerExitCode.FAILED


def _start_fork_server(start: _Start, imported: _Import) -> int:
    files, run = start.files, partial(_run_preloaded, imported, start.assignment.config.app)
    assert files.fork_client is not None
    assert files.fork_server is not None
    if (device := machine.find_gpu(os.getpid())) is not None:
        raise ValidationError(
            f"--preload cannot fork the application, because the import has opened the GPU {device}, which a fork"
            " cannot use. Remove --preload, or move the code that uses the GPU into a lifespan."
        )
    ProcessHooks(state_of(imported.app).middleware).close_connections()
    pid = start_fork_server(files.fork_server, [*start.private_fds, files.fork_client], run)
    # Warn about threads, which a fork does not inherit. Count them after the fork, because libraries that are prepared
    # for a fork, such as OpenBLAS, stop their threads for it.
    count = threading.active_count() - 1
    with contextlib.suppress(Exception):  # /proc may be restricted.
        count = psutil.Process().num_threads() - 1
    if count > 0:
        names = [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]
        LOG.warning(
            "The import has started threads that the forks of --preload will lack: %s."
            " Their work, such as writing log records, is not done there, and a task that waits for one can hang."
            " Start them on first use, or remove --preload.",
            ", ".join([*names, f"{count - len(names)} in native code"] if count > len(names) else names),
        )
    return pid


class _WorkerProcess:
    """Connects one `Worker` to signals, monitors and the supervisor."""

    def __init__(
        self,
        timer: ForceExitTimer,
        channel: ControlChannel,
        start: _Start,
        imported: _Import,
        fork_server: ForkClient | None,
    ) -> None:
        self._app, self._fork_server_pid = imported.app, imported.fork_server_pid
        self._fork_server = fork_server or imported.template
        # Only the process that did the import was given the server's end of the socket.
        self._is_fork = fork_server is not None and start.files.fork_server is None
        self._config = config = start.assignment.config
        self._timer = timer
        self._channel = channel
        self._table = JobTable(start.files.table)
        siblings = Siblings(SiblingTable(start.files.siblings), start.assignment.position)
        self._supervisor_pid = start.assignment.supervisor_pid
        self._queues = imported.queues
        self._command = SupervisedCommand(start.files.lock, self._table)
        self._isolation = Isolation(self._command)
        supervision = Supervision(
            self._table,
            config.app,
            self._fork_server,
            imported.seconds,
            on_started=self._report_ready,
            on_stuck=self._retire_when_replaced,
            on_directory_lost=partial(self._retire, "the working directory has been deleted"),
            control=start.assignment.control,
            on_control=channel.send,
            isolation=self._isolation,
            code=imported.code,
            environ=imported.environ,
            scaling=ScalingOptions(
                max_memory_bytes=config.max_memory_bytes,
                supervisor_pid=start.assignment.supervisor_pid,
                worker_processes=config.processes,
            ),
        )
        self._worker = CommandLineWorker(
            self._app, self._queues, config, supervision, siblings if config.processes > 1 else None
        )
        self._health = HealthMonitor(
            self._app, self._worker, stall_ms=config.stall_ms(poll_scale(self._app, self._queues))
        )
        self._reason = ExitReason(self._worker)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._handed_over = asyncio.Event()
        self._has_reported = False

    def run(self) -> WorkerExitCode:
        self._timer.limit_worker_shutdown(self._worker, self._config)
        self._timer.on_timeout = self._send_report
        self._worker.add_shutdown_callback(self._request_replacement)
        handle_signals([*STOP_SIGNALS, signal.SIGUSR2], self._handle_signal)
        handle_signals(STACK_SIGNALS, lambda _: self._worker.log_stacks())
        self._channel.listen(self._receive)

        with _tune_garbage_collector(self._config.options.concurrency, is_fork=self._is_fork):
            blockers = run_event_loop(self._serve(), self._reason)

        self._send_report()
        blockers += [f"job {job_id}" for job_id in self._worker.current_report().still_running]
        if blockers:
            self._timer.exit_now(blockers)
        return self._reason.code if self._reason.build_report().is_clean else WorkerExitCode.FAILED

    async def _serve(self) -> None:
        loop = self._loop = asyncio.get_running_loop()
        threading.Thread(target=self._watch, args=(loop,), name="echomq-monitor", daemon=True).start()
        async with self._app, PROGRAMS.watch(), run_monitors(self._reason, self._create_monitors()):
            await self._worker.arun(ctrl_c_raises=False)

    def _create_monitors(self) -> list[Monitor]:
        monitors = [self._health.run(self._retire), self._tick(), self._crash_if_cancelled()]
        monitors += [return_freed_memory(self._worker), report_job_memory(self._table, self._handed_over)]
        if self._config.max_memory_bytes is not None:
            monitors.append(enforce_memory_limit(self._config.max_memory_bytes, self._reason, self._handed_over))
        if state_of(self._app).session.sync.credentials is not None:
            monitors.append(self._share_credentials())
        if self._config.metrics_port is not None:
            monitors.append(self._share_metrics())
        if self._config.burst:
            monitors.append(stop_when_idle(self._app, self._worker, self._reason))
        if self._fork_server is not None:
            monitors.append(self._fork_server.watch(self._retire))
        return monitors

    async def _report_ready(self) -> None:
        if (limit := self._config.max_memory_bytes) is not None and (used := rss_bytes()) > limit:
            expected = f"more than the {used} bytes that a worker process and its task processes have used at startup"
            raise InvalidOptionError("--max-memory", limit, expected)
        await self._check_scripts()
        options = state_of(self._app).session.sync.resolve_options()
        # The supervisor needs credentials to renew leases. Send them now: the first job may never release the GIL.
        await self._send_credentials(options)
        connection, has_callback = replace(options, credentials=None), options.credentials is not None
        prefixes = [keys.base for keys in consumed_keys(self._app, self._queues)]
        address = state_of(self._app).session.address
        embedded_dir = str(address.state_dir()) if address.url is None else None
        self._channel.send(WorkerReady(connection, prefixes, has_callback, self._fork_server_pid, embedded_dir))
        await self._handed_over.wait()

    async def _check_scripts(self) -> None:
        """Fail the startup if the server forbids Lua scripts, and so can run no job.

        After this process has reported that it is ready, the supervisor would answer the same error with restarts.
        """
        if (session := state_of(self._app).session).is_connected:
            # With nothing to declare, this script only reads, which includes the server's clock.
            call = declare(self._app.namespace, [])
            try:
                await session.aio.run_within(call, _SCRIPT_CHECK_TIMEOUT_MS)
            except ScriptsRestrictedError:
                raise
            except EchoMQError:
                pass  # The worker's services report it.

    async def _share_credentials(self) -> None:
        options = state_of(self._app).session.sync.resolve_options()
        while True:
            is_sent = await self._send_credentials(options)
            await asyncio.sleep(options.reauth_interval_s if is_sent else options.max_reconnect_delay_s)

    async def _send_credentials(self, options: ConnectionOptions) -> bool:
        """Send the supervisor the callback's result. A failure is not logged, because the connections report it."""
        if options.credentials is not None:
            with contextlib.suppress(CredentialsError, TimeoutError):
                async with asyncio.timeout(options.connect_timeout_s):
                    credentials = await run_in_thread(
                        partial(fetch_credentials, options.credentials, catch=BaseException)
                    )
                self._channel.send(CredentialsUpdate(credentials))
                return True
        return False

    async def _share_metrics(self) -> None:
        """Send reports unasked, so that a scrape never waits for this process and a kill loses only the last second."""
        while True:
            self._send_metrics()
            await asyncio.sleep(_METRICS_INTERVAL_S)

    def _send_metrics(self) -> None:
        tasks = [(task.definition.queue, task.name) for task in self._app.registry]
        declared = [(queue, name) for queue, name in tasks if queue in self._queues]
        self._channel.send(MetricsReport.from_workers(self._worker, declared=declared))

    def _receive(self, message: SupervisorMessage) -> None:
        """Handle a message in the channel's thread, so that a shutdown starts even if the event loop is blocked."""
        if isinstance(message, ShutdownRequest):
            if message.phase is not ShutdownPhase.DRAINING:
                PROGRAMS.record_stop()
            if message.reason is not None and self._reason.code is WorkerExitCode.OK:  # The first reason counts.
                self._reason.record(message.reason, WorkerExitCode.LIMIT_REACHED)
            if message.is_own_choice:
                self._worker.recycle()
            else:
                self._worker.shut_down(message.phase)
        elif self._loop is not None:
            with contextlib.suppress(RuntimeError):  # The loop is closed, so the process is already exiting.
                self._loop.call_soon_threadsafe(self._handle_message, message)

    def _handle_message(self, message: HealthRequest | Handover) -> None:
        if isinstance(message, HealthRequest):
            self._channel.send(self._health.report())  # From the event loop, so that a blocked one fails the check.
        else:
            for job in message.jobs:
                self._worker.fail_timed_out(
                    job.key_prefix, JobId.parse(job.job_id), Token.parse(job.token), reason=job.reason
                )
            self._handed_over.set()

    def _handle_signal(self, signum: int) -> None:
        """Drain, without a deadline, when this process itself gets a stop signal.

        Only the supervisor sets deadlines. Otherwise a job that signals its own process would be cut off, requeued and
        started again forever.
        """
        if signum in STOP_SIGNALS:
            PROGRAMS.record_signal()
        self._worker.recycle()

    def _request_replacement(self, phase: ShutdownPhase) -> None:
        if phase is ShutdownPhase.DRAINING:
            self._table[TableField.IS_RETIRING] = True

    def _retire(self, reason: str = REASON_STUCK) -> None:
        """Drain and exit, because this process cannot go on running new jobs."""
        self._reason.request_stop(reason, WorkerExitCode.LIMIT_REACHED)

    def _retire_when_replaced(self) -> None:
        """Ask for a replacement because a job is stuck. Keep fetching meanwhile, as the application may load slowly."""
        self._reason.record(REASON_STUCK, WorkerExitCode.LIMIT_REACHED)
        self._table[TableField.WANTS_REPLACEMENT] = True

    async def _tick(self) -> None:
        """Show the supervisor that the event loop is responsive, and follow what the other processes do."""
        while True:
            self._table[TableField.LOOP_TICKS] += 1
            self._table[TableField.BLOCKING_POSITION] = NO_POSITION
            # Go idle if a suspect in a sibling asks for that. A process that is still starting does not give way, so
            # the suspect has to wait for it.
            if self._handed_over.is_set():
                self._isolation.give_way_if_requested(self._command)
            await asyncio.sleep(_TICK_S)

    async def _crash_if_cancelled(self) -> None:
        """Crash as soon as a job cancels all asyncio tasks, while the table still shows that job as running."""
        worker, timer = self._worker, self._timer

        class Sentinel(asyncio.Future[None]):
            def cancel(self, msg: object = None) -> bool:
                # An orderly shutdown would requeue the job without using an attempt, so it would do this forever.
                if worker.running:
                    timer.exit_now(["a job that has cancelled the worker's asyncio tasks"])
                return super().cancel(msg)

        await Sentinel()

    def _watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """In a thread, record which job is blocking the event loop, and suspend the process along with the supervisor.

        The loop counts as blocked if `_tick` has not run since the previous check.
        """
        table, ticks = self._table, -1
        while True:
            SYSTEM_CLOCK.sleep(2 * _TICK_S)
            previous, ticks = ticks, table[TableField.LOOP_TICKS]
            if ticks == previous:
                job = self._worker.find_job(asyncio.current_task(loop))
                table[TableField.BLOCKING_POSITION] = NO_POSITION if job is None else job.lease.position
            # Ctrl-Z and SIGSTOP for the supervisor do not reach this process group. The supervisor resumes it later.
            if is_suspended(self._supervisor_pid):
                table[TableField.IS_SUSPENDED] = True
                os.killpg(0, signal.SIGSTOP)

    def _send_report(self) -> None:
        """Deliver the exit report once, from either the main thread or the force-exit timer."""
        if not self._has_reported:
            self._has_reported = True
            if self._config.metrics_port is not None:
                self._send_metrics()
            self._channel.send(self._reason.build_report())


@contextlib.contextmanager
def _tune_garbage_collector(concurrency: int, *, is_fork: bool) -> Iterator[None]:
    """Keep the collector from scanning the loaded application, and from mistaking running jobs for new garbage.

    The threshold grows with the concurrency, so that the garbage of only a few jobs per slot can accumulate.
    """
    threshold, *others = gc.get_threshold()
    if threshold:  # 0 disables automatic collection.
        gc.set_threshold(threshold + _GC_OBJECTS_PER_SLOT * concurrency, *others)
    if is_fork:  # The fork server has frozen the application, which stays frozen so that the exit does not scan it.
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()  # Frozen objects would not be finalized at exit.


def run_event_loop(main: Coroutine[Any, Any, None], reason: ExitReason) -> list[str]:
    """Like `asyncio.run`, but return the names of coroutines that ignore cancellation instead of waiting for them.

    If other code ends the loop, as `sys.exit` in a background task does, the loop resumes and the worker drains.
    """
    loop = new_event_loop()
    executor = JobExecutor(thread_name_prefix="asyncio")
    loop.set_default_executor(executor)
    main_task = loop.create_task(main)
    try:
        while not main_task.done():
            try:
                loop.run_until_complete(main_task)
            except (SystemExit, KeyboardInterrupt, RuntimeError) as error:  # RuntimeError follows `loop.stop()`.
                if not main_task.done():
                    LOG.error("The event loop was interrupted by %r; exiting after the running jobs", error)
                    reason.request_stop("event loop interrupted", WorkerExitCode.LIMIT_REACHED)
        main_task.result()
    finally:
        stuck = loop.run_until_complete(_cancel_remaining_tasks())
        executor.shutdown(wait=False, cancel_futures=True)
        if not stuck:
            loop.close()
    return stuck


async def _cancel_remaining_tasks() -> list[str]:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    tasks.add(asyncio.create_task(asyncio.get_running_loop().shutdown_asyncgens()))
    _, pending = await asyncio.wait(tasks, timeout=_TASK_CANCEL_TIMEOUT_S)
    return [f"coroutine {getattr(task.get_coro(), '__qualname__', task.get_name())}" for task in pending]
