"""What a worker did so far, as plain numbers.

The signs of life of a worker, for who judges from outside whether it is well, or has nothing left to do.

How much memory this process uses.
"""

import os
import resource
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

__all__ = ["ConsumerHealth", "WorkerStats", "rss_bytes"]


@dataclass(slots=True, kw_only=True)
class WorkerStats:
    """Counters since the worker was made. `Worker.counts` returns a copy. `docs/operating.md` says what each means."""

    claimed: int = 0
    completed: int = 0
    # Attempts that failed: those that run again, and those that were the last.
    retried: int = 0
    dead: int = 0
    # Jobs handed back without spending the attempt.
    released: int = 0
    # Jobs that their handler, or a task that is not known here, put off without spending the attempt.
    postponed: int = 0
    # Handlers that did not end when their time was over: each keeps a slot, and its thread, until it does.
    overdue: int = 0
    # Endings that the server refused: another attempt decides about the job, or it is gone.
    stale: int = 0
    # Endings whose first answer was lost and whose repeat was refused: most likely the first one counted.
    unconfirmed: int = 0
    # Runs whose lease could not be kept; their result was refused here.
    lost: int = 0
    # What upkeep did: lapsed jobs made ready, lapsed jobs without an attempt left, due jobs made ready, dead deleted.
    recovered: int = 0
    reaped_dead: int = 0
    promoted: int = 0
    purged: int = 0
    # Jobs that schedules made, and their ticks that got none: missed for too long, or the last one's job runs still.
    fired: int = 0
    skipped: int = 0
    # Waits that a wake-up or work ended, and those of them after which there was nothing left to do.
    woken: int = 0
    spurious_wakeups: int = 0
    # Rows of another type than a job's, met while claiming, settling or reaping.
    broken: int = 0
    # Calls that failed (the server's errors and the link's), and asks in vain for lanes that cannot be served.
    errors: int = 0

    def copy(self) -> "WorkerStats":
        """Return a snapshot."""
        return replace(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerHealth:
    """How the service of one queue stands. Instants are in ms of the worker's monotonic clock.

    `asked_ms` is when it last asked the server for jobs, 0 for never. `has_room` is whether it may ask for more: one
    whose slots are all taken does not, and is well. `is_idle` is whether the server had nothing to give when
    `answered_ms`, the last ask that was answered, was sent, and nothing runs or is still to be told. `crash` is what
    made a part of it crash, so that it is going down. `stuck` is how many of the worker's `slots` are kept by handlers
    that were given up and do not end: these do not count as running.
    """

    queue: str
    last_fetch_ms: int
    last_successful_fetch_ms: int
    has_capacity: bool
    is_idle: bool
    crash: str = ""
    stuck: int = 0
    slots: int = 1


_STATM: Final = Path("/proc/self/statm")


def rss_bytes() -> int:
    """Return the bytes of this process that are in memory now; where the system does not tell, the most so far."""
    try:
        return int(_STATM.read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (OSError, ValueError, IndexError):
        most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return most if sys.platform == "darwin" else most * 1024
