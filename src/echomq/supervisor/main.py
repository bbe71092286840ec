"""The entry point of the supervisor.

It imports everything at the start, because a deployment may replace or delete the files while it runs. That must not
include `EchoMQ` or `Worker`, which would delay the first worker process and take up memory.
"""

import asyncio
import faulthandler
import gc
import os
import signal
import sys
from typing import Final

import msgspec

from echomq._utils.signals import (
    find_signals,
    handle_signals,
    select_unhandled,
)
from echomq.errors import EchoMQError
from echomq.supervisor.config import LogFormat, RuntimeConfig
from echomq.supervisor.exit import ExitReport, format_exit_report, report_fatal_error
from echomq.supervisor.log_config import LOG, configure_logging
from echomq.supervisor.metrics import MetricsRenderer
from echomq.supervisor.supervisor import Supervisor

# These end a process by default. Not every system has all of them.
_STRAY_SIGNALS: Final = find_signals(
    "SIGUSR2", "SIGALRM", "SIGVTALRM", "SIGPROF", "SIGIO", "SIGPWR", "SIGSTKFLT", "SIGXCPU"
)


def main(config_json: str, render_metrics: MetricsRenderer | None = None) -> int:
    """Supervise worker processes until shutdown, print the exit report and return the exit code."""
    gc.freeze()  # Collecting the imported modules would only delay the exit. No application code runs here.
    _reserve_standard_fds()
    config = msgspec.json.decode(config_json, type=RuntimeConfig)
    try:
        configure_logging(config.log_format, config.log_level, log_completed=config.log_completed, with_pid=True)
        survive_stray_signals()
        return asyncio.run(Supervisor(config, lambda report: print_report(report, config), render_metrics).run())
    except (EchoMQError, OSError) as error:
        return report_fatal_error(error)


def survive_stray_signals() -> None:
    """Log the signals that mean nothing to a worker, instead of dying with all jobs. Report the fatal ones."""
    realtime = [signum for signum in signal.valid_signals() if signum >= getattr(signal, "SIGRTMIN", signal.NSIG)]
    unhandled = select_unhandled([*_STRAY_SIGNALS, *realtime])
    handle_signals(unhandled, lambda signum: LOG.warning("Ignoring signal %d (%s)", signum, signal.strsignal(signum)))
    faulthandler.enable(file=2)
    for signum in find_signals("SIGSYS", "SIGTRAP"):
        faulthandler.register(signum, file=2, chain=True)


def print_report(report: ExitReport, config: RuntimeConfig) -> None:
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
