"""How a worker process can end, as its exit code."""

from enum import IntEnum

__all__ = ["WorkerExitCode"]


class WorkerExitCode(IntEnum):
    """The exit codes of a worker process. `docs/cli.md` is the table for users."""

    OK = 0  # as it was told, or since there was nothing left to do
    FAILED = 1  # it could not begin or go on, or could not tell the server what became of jobs
    USAGE = 2  # an argument that cannot be, or no such application
    LIMIT_REACHED = 6  # it has run as many jobs, or uses as much memory, as it may: start it again
