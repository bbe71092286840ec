"""The phases of a worker's shutdown, and the report of what happened to its jobs."""

from dataclasses import dataclass
from enum import IntEnum, auto

from echomq.protocol.ids import JobId


class ShutdownPhase(IntEnum):
    """The argument of a callback registered with `Worker.add_shutdown_callback`. Phases only advance."""

    DRAINING = auto()
    """The worker is being recycled or drained. It has stopped fetching, and running jobs have no deadline."""
    GRACEFUL = auto()
    """`stop()` was called. Running jobs have `shutdown_timeout` to finish."""
    IMMEDIATE = auto()
    """`stop()` was called again. Running jobs are cancelled now."""
    CLEANUP = auto()
    """Job processing is over. The pools and lifespans are closed next."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShutdownReport:
    """What happened to the jobs that a worker held when it began to shut down.

    Each job appears in at most one of the first six attributes.

    Attributes:
        completed: Jobs that finished successfully.
        failed: Jobs that failed and were retried or dead-lettered.
        cancelled: Jobs that a client has cancelled.
        released: Jobs that were returned to the queue without using an attempt.
        abandoned: Jobs that could not be acknowledged in time. They are recovered when their lease expires, which
            may use an attempt.
        lost: Jobs whose lease the worker had lost.
        still_running: Jobs whose handler did not stop in time, such as a task in a thread that is not `interruptible`.
            Its thread keeps the process alive until it returns, and the job stays active until then.
    """

    completed: tuple[JobId, ...] = ()
    failed: tuple[JobId, ...] = ()
    cancelled: tuple[JobId, ...] = ()
    released: tuple[JobId, ...] = ()
    abandoned: tuple[JobId, ...] = ()
    lost: tuple[JobId, ...] = ()
    still_running: tuple[JobId, ...] = ()
