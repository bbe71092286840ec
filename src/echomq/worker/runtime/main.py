"""The entry point of `echomq worker`, which runs either a worker or a supervisor of worker processes."""

import asyncio
import contextlib
import importlib
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib.util import find_spec
from types import FrameType
from typing import Any, Final

from echomq.app import EchoMQ
from echomq.errors import InvalidOptionError
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.control import ControlChannel, WorkerReady
from echomq.worker.runtime.exit import (
    STOP_SIGNALS,
    ExitReason,
    ExitReport,
    ForceExitTimer,
    WorkerExitCode,
    format_exit_report,
)
from echomq.worker.runtime.health import HealthMonitor, HealthReport, serve_health
from echomq.worker.runtime.loader import check_queues, load_app, wrap_lifespan
from echomq.worker.runtime.log_config import LOG, LogFormat, configure_logging
from echomq.worker.runtime.monitors import Monitor, enforce_memory_limit, run_monitors, stop_when_idle
from echomq.worker.runtime.supervisor import Supervisor
from echomq.worker.stats import rss_bytes
from echomq.worker.worker import Worker

__all__ = ["run_process"]


_BURST_POLL_INTERVAL_S: Final = 0.2  # Short, because a burst only ends after one more empty fetch.
_TASK_CANCEL_TIMEOUT_S: Final = 1.0


def run_process(config: RuntimeConfig, timer: ForceExitTimer) -> WorkerExitCode:
    """Run until shutdown and print the exit report. Call this once per process, from the main thread.

    Args:
        config: The settings.
        timer: Forces an exit if the shutdown hangs. Only started in processes that run tasks.

    Raises:
        ValidationError: The application cannot be loaded, or a setting is invalid.
        LifespanError: One of the application's lifespans failed.
        EchoMQError: The initial connection failed, or the worker hit a fatal error.
    """
    _reserve_standard_fds()
    channel = ControlChannel.from_environment()
    # PID 1 always supervises, because nothing else in a container reaps orphaned processes.
    is_supervisor = channel is None and (config.processes > 1 or config.reload or os.getpid() == 1)
    with_pid = is_supervisor or channel is not None
    configure_logging(config.log_format, config.log_level, log_completed=config.log_completed, with_pid=with_pid)

    if is_supervisor:
        return asyncio.run(Supervisor(config, lambda report: _print_report(report, config)).run())
    timer.start()
    return _WorkerProcess(config, timer, channel).run()


class _WorkerProcess:
    """Connects one `Worker` to signals, monitors, health checks and, if there is one, the supervisor."""

    def __init__(self, config: RuntimeConfig, timer: ForceExitTimer, channel: ControlChannel | None) -> None:
        self._config = config
        self._timer = timer
        self._channel = channel
        self._app = load_app(config.app)
        queues = config.queues or dict.fromkeys(sorted(self._app.registry.queues), 1)
        self._worker = _create_worker(self._app, queues, config)
        self._health = HealthMonitor(self._app, self._worker, stall_ms=config.stall_ms(len(queues)))
        self._reason = ExitReason(self._worker)
        self._has_reported = False

    def run(self) -> WorkerExitCode:
        self._timer.limit_worker_shutdown(self._worker)
        self._timer.on_timeout = self._send_report
        _install_signal_handlers(self._worker)

        blockers = _run_event_loop(self._serve())

        self._send_report()
        blockers += [f"job {job_id}" for job_id in self._worker.current_report().still_running]
        if blockers:
            self._timer.exit_now(blockers)
        return self._reason.code if self._build_report().is_clean else WorkerExitCode.FAILED

    async def _serve(self) -> None:
        config, reason = self._config, self._reason
        health_port = config.health_port if self._channel is None else None  # Otherwise the supervisor serves it.
        async with (
            self._app,
            run_monitors(reason, self._create_monitors()),
            serve_health(self._get_health, config.health_host, health_port),
        ):
            if self._channel is not None:
                self._attach_to_supervisor(self._channel)
            await self._worker.run(ctrl_c_raises=False)
        if self._worker.reached_max_jobs and reason.code is WorkerExitCode.OK:
            reason.message, reason.code = "job limit reached", WorkerExitCode.LIMIT_REACHED

    def _create_monitors(self) -> list[Monitor]:
        monitors = [self._health.run()]
        if self._config.max_memory_bytes is not None:
            monitors.append(enforce_memory_limit(self._config.max_memory_bytes, self._reason))
        if self._config.burst:
            monitors.append(stop_when_idle(self._worker, self._reason, self._health))
        return monitors

    async def _get_health(self) -> list[HealthReport]:
        return [self._health.report()]

    def _attach_to_supervisor(self, channel: ControlChannel) -> None:
        loop = asyncio.get_running_loop()

        def call_on_loop(callback: Callable[[], None]) -> None:
            with contextlib.suppress(RuntimeError):  # The loop is closed, so the process is already exiting.
                loop.call_soon_threadsafe(callback)

        def on_health_request() -> None:
            # Reply from the event loop, so that a blocked loop fails the liveness check.
            call_on_loop(lambda: channel.send(self._health.report()))

        def on_disconnect() -> None:
            self._timer.exit_within(self._config.kill_timeout)  # In case the event loop is blocked.
            call_on_loop(stop)

        def stop() -> None:
            LOG.warning("Shutting down: the supervisor exited")
            self._reason.request_stop("supervisor exited")

        channel.listen(on_health_request=on_health_request, on_disconnect=on_disconnect)
        channel.send(WorkerReady())

    def _build_report(self) -> ExitReport:
        return ExitReport.from_shutdown(self._reason.message, self._worker.current_report(), self._worker.stats)

    def _send_report(self) -> None:
        """Deliver the exit report once, from either the main thread or the force-exit timer."""
        if self._has_reported:
            return
        self._has_reported = True
        if self._channel is None:
            _print_report(self._build_report(), self._config)
        else:
            self._channel.send(self._build_report())


def _create_worker(app: EchoMQ, queues: Mapping[str, int], config: RuntimeConfig) -> Worker:
    check_queues(app, queues)
    if config.max_memory_bytes is not None and (used := rss_bytes()) > config.max_memory_bytes:
        raise InvalidOptionError("--max-memory", config.max_memory_bytes, f"more than the {used} bytes used at startup")
    options = replace(config.options, max_process_memory_bytes=config.max_memory_bytes)
    if config.burst:
        # The worker multiplies the interval by the number of queues.
        options = replace(options, poll_interval=_BURST_POLL_INTERVAL_S / len(queues))
    return Worker(
        app,
        queues,
        strict_priority=config.strict_priority,
        max_jobs=config.max_jobs,
        options=options,
        lifespans=[wrap_lifespan(lifespan) for lifespan in app.lifespans],
    )


def _install_signal_handlers(worker: Worker) -> None:
    # Unlike `loop.add_signal_handler`, these handlers also run while a task blocks the event loop.
    pid = os.getpid()

    def handler(signum: int, _frame: FrameType | None) -> None:
        if os.getpid() == pid:
            worker.stop()
        else:  # A process forked by a task inherited this handler. Give it the default behavior.
            signal.signal(signum, signal.SIG_DFL)
            os.kill(os.getpid(), signum)

    for signum in STOP_SIGNALS:
        signal.signal(signum, handler)


def _run_event_loop(main: Coroutine[Any, Any, None]) -> list[str]:
    """Like `asyncio.run`, but return the names of coroutines that ignore cancellation instead of waiting for them."""
    loop_module = importlib.import_module("uvloop" if find_spec("uvloop") else "asyncio")
    loop: asyncio.AbstractEventLoop = loop_module.new_event_loop()
    executor = ThreadPoolExecutor(thread_name_prefix="asyncio")
    loop.set_default_executor(executor)
    main_task = loop.create_task(main)
    try:
        loop.run_until_complete(main_task)
    finally:
        stuck = loop.run_until_complete(_cancel_remaining_tasks(main_task))
        executor.shutdown(wait=False, cancel_futures=True)
        if not stuck:
            loop.close()
    return stuck


async def _cancel_remaining_tasks(main_task: asyncio.Task[None]) -> list[str]:
    if not main_task.done():
        # Another task raised SystemExit. Stop the worker first, while it can still release its jobs.
        main_task.cancel()
        await asyncio.wait({main_task})
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    tasks.add(asyncio.create_task(asyncio.get_running_loop().shutdown_asyncgens()))
    _, pending = await asyncio.wait(tasks, timeout=_TASK_CANCEL_TIMEOUT_S)
    return [f"coroutine {getattr(task.get_coro(), '__qualname__', task.get_name())}" for task in pending]


def _print_report(report: ExitReport, config: RuntimeConfig) -> None:
    """Print a report to stdout, falling back to the log."""
    lines = format_exit_report(report, json=config.log_format is LogFormat.JSON)
    problem = "stdout is closed"
    if sys.stdout is not None:
        try:
            print("\n".join(lines), flush=True)
        except (OSError, ValueError) as error:
            problem = str(error)
        else:
            return
    LOG.warning("Cannot print the exit report (%s): %s", problem, " ".join(lines))


def _reserve_standard_fds() -> None:
    """Open the null device in place of closed standard streams, so that no socket receives their output."""
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # Uses the lowest free descriptor.
