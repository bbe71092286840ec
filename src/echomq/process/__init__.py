"""A worker as a process: found by its name, told by signals, watched over, and logging for machines.

`echomq worker module:app` is its command; `docs/operating.md`, "The command", says what an operator needs to know.
"""

from echomq.process.ends import WorkerExitCode
from echomq.process.plan import RuntimeConfig
from echomq.process.start import start

__all__ = ["RuntimeConfig", "WorkerExitCode", "start"]
