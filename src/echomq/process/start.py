"""Where a worker process begins: as the one that runs tasks, or as the supervisor of those."""

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import TextIO

from echomq.errors import InvalidAppError, LifespanError
from echomq.process.code_files import files_of_failure
from echomq.process.deadline import ForceExitTimer
from echomq.process.ends import WorkerExitCode
from echomq.process.farewell import ExitReport, format_exit_report
from echomq.process.log import LOG
from echomq.process.log_format import LogFormat
from echomq.process.logs import configure_logging
from echomq.process.plan import RuntimeConfig
from echomq.process.serve import serve
from echomq.process.supervisor import supervise
from echomq.process.tether import ControlChannel, Files, Parting

__all__ = ["start"]


def start(plan: RuntimeConfig, out: TextIO | None, deadline: ForceExitTimer) -> WorkerExitCode:
    """Do what a plan says, until the end, and write the report to `out`. Raises as `serve.serve` does.

    A process that runs tasks starts its `deadline`.

    The first process of a container (PID 1) supervises always: nobody else reaps there what ends without a parent.
    """
    _fill_standard_descriptors()
    tether = ControlChannel.of_environment()
    supervises = tether is None and (plan.processes > 1 or plan.reload or os.getpid() == 1)
    configure_logging(
        plan.log_format, plan.log_level, done=plan.log_completed, with_pid=supervises or tether is not None
    )

    def tell(farewell: ExitReport) -> None:
        lines = format_exit_report(farewell, is_json=plan.log_format is LogFormat.JSON)
        if (why := _unwritten(lines, out)) is not None:  # whoever read it has gone: that ends no process
            LOG.warning("the report could not be written (%s): %s", why, " ".join(lines))

    if supervises:
        return supervise(plan, tell)
    if tether is None:
        return serve(plan, tell, deadline)
    try:
        return serve(replace(plan, health_port=None), lambda farewell: tether.tell(Parting(farewell)), deadline, tether)
    except (InvalidAppError, LifespanError) as error:
        if plan.reload:
            tether.tell(Files(files_of_failure(error)))
        raise


def _unwritten(lines: Sequence[str], out: TextIO | None) -> str | None:
    """Write the lines. Returns why that could not be, None when it was."""
    if out is None:
        return "standard output is closed"
    try:
        print("\n".join(lines), file=out, flush=True)
    except (OSError, ValueError) as error:
        return str(error)
    return None


def _fill_standard_descriptors() -> None:
    """Open the null device where a standard stream was closed: else a link gets its number, and is taken for it."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free
