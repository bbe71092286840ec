"""`echomq worker`: what a person wrote, as a plan. What a worker process does stands in `echomq.process`."""

import signal
import sys
from collections.abc import Callable

from echomq.cli.exits import exit_code_of, terminable
from echomq.process import RuntimeConfig, start
from echomq.process.deadline import ForceExitTimer

__all__ = ["run"]


def run(plan: Callable[[], RuntimeConfig]) -> int:
    """Run a worker by its plan until it is told to stop, and return the exit code. Call it in the main thread."""
    deadline = ForceExitTimer()
    with terminable():
        code = exit_code_of(lambda: start(plan(), sys.stdout, deadline), sys.stderr)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)  # it is ending: what comes late changes nothing
    deadline.leave(code)
    return code
