"""The entry point of `echomq worker`."""

import asyncio
import faulthandler
import gc
import io
import os
import signal
import sys
from collections.abc import Callable
from typing import Final, NoReturn

import msgspec

from echomq._utils.signals import (
    STOP_SIGNALS,
    InterruptCounter,
    find_signals,
    handle_signals,
    select_unhandled,
    unblock_signals,
)
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.errors import EchoMQError
from echomq.processes.subprocesses import exec_interpreter
from echomq.supervisor.burst import stop_when_idle
from echomq.supervisor.config import RuntimeConfig
from echomq.supervisor.exit import ExitReason, ExitReport, WorkerExitCode, format_exit_report, report_fatal_error
from echomq.supervisor.loader import load_app, select_queues, shorten_switch_interval
from echomq.supervisor.log_config import LOG, LogFormat, configure_logging
from echomq.supervisor.metrics import MetricsRenderer
from echomq.supervisor.monitors import run_monitors
from echomq.supervisor.process import run_event_loop
from echomq.supervisor.supervisor import Supervisor
from echomq.supervisor.worker import CommandLineWorker
from echomq.wiring.worker import Worker

# These end a process by default. Not every system has all of them.
_STRAY_SIGNALS: Final = find_signals(
    "SIGUSR2", "SIGALRM", "SIGVTALRM", "SIGPROF", "SIGIO", "SIGPWR", "SIGSTKFLT", "SIGXCPU"
)
_PRESSES_TO_CANCEL: Final = 2  # Of Ctrl-C. One more ends the process.


def run_supervisor(config: RuntimeConfig, entry_point: Callable[[str], int] | None = None) -> NoReturn:
    """Turn this process into the supervisor.

    It starts over in a fresh interpreter, because the command line libraries would take up a third of its memory.

    Args:
        config: The settings.
        entry_point: A module-level function that wraps `main`. Required for `config.metrics_port`.
    """
    exec_interpreter(entry_point or main, {"config_json": msgspec.json.encode(config).decode()})


def main(config_json: str, render_metrics: MetricsRenderer | None = None) -> int:
    """Supervise worker processes until shutdown, print the exit report and return the exit code."""
    gc.freeze()  # Collecting the imported modules would only delay the exit. No application code runs here.
    _reserve_standard_fds()
    config = msgspec.json.decode(config_json, type=RuntimeConfig)
    try:
        configure_logging(config.log_format, config.log_level, log_completed=config.log_completed, with_pid=True)
        _survive_stray_signals()
        return asyncio.run(Supervisor(config, lambda report: _print_report(report, config), render_metrics).run())
    except (EchoMQError, OSError) as error:
        return report_fatal_error(error)


def run_single_process(config: RuntimeConfig) -> int:
    """Run the worker in this process, where a debugger or coverage tool can see it, and return the exit code."""
    configure_logging(config.log_format, config.log_level, log_completed=config.log_completed)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    unblock_signals()
    shorten_switch_interval()
    app = load_app(config.app)
    _survive_stray_signals()
    worker = CommandLineWorker(app, select_queues(app, config.queues), config, None)
    reason = ExitReason(worker)
    _stop_on_signals(worker)

    async def serve() -> None:
        monitors = [stop_when_idle(app, worker, reason)] if config.burst else []
        async with app, PROGRAMS.watch(), run_monitors(reason, monitors):
            await worker.arun(ctrl_c_raises=False)

    run_event_loop(serve(), reason)
    report = reason.build_report()
    _print_report(report, config)
    return WorkerExitCode.OK if report.is_clean and reason.code != WorkerExitCode.FAILED else WorkerExitCode.FAILED


def _stop_on_signals(worker: Worker) -> None:
    """Handle signals until the process exits, which may be long after the worker has stopped if a thread still runs."""
    interrupts = InterruptCounter()

    def stop(signum: int) -> None:
        if (presses := interrupts.record(signum)) > _PRESSES_TO_CANCEL:
            os._exit(WorkerExitCode.FAILED)
        PROGRAMS.record_signal()
        PROGRAMS.record_stop()
        worker.shut_down(ShutdownPhase.IMMEDIATE if presses == _PRESSES_TO_CANCEL else ShutdownPhase.GRACEFUL)

    handle_signals(STOP_SIGNALS, stop)
    handle_signals(select_unhandled(find_signals("SIGUSR1")), lambda _: worker.log_stacks())


def _survive_stray_signals() -> None:
    """Log the signals that mean nothing to a worker, instead of dying with all jobs. Report the fatal ones."""
    realtime = [signum for signum in signal.valid_signals() if signum >= getattr(signal, "SIGRTMIN", signal.NSIG)]
    unhandled = select_unhandled([*_STRAY_SIGNALS, *realtime])
    handle_signals(unhandled, lambda signum: LOG.warning("Ignoring signal %d (%s)", signum, signal.strsignal(signum)))
    faulthandler.enable(file=2)
    for signum in find_signals("SIGSYS", "SIGTRAP"):
        faulthandler.register(signum, file=2, chain=True)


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
        except OSError:  # `open` uses the lowest free descriptor.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # noqa: FBT003 - positional-only
