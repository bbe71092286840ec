"""A worker as a process: found by its name, told by signals, watched over, and logging for machines.

`echomq worker module:app` is its command; `docs/operating.md`, "The command", says what an operator needs to know.
"""

from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.exit import WorkerExitCode
from echomq.worker.runtime.main import start

__all__ = ["RuntimeConfig", "WorkerExitCode", "start"]
