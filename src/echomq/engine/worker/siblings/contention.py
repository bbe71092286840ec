"""Measures whether the threads of this process have to wait for the interpreter lock (the GIL).

Each worker process of `echomq worker` runs `watch_contention` in a thread, and publishes the result in its row of a
table in shared memory. While the lock is *contended*, the process leaves new jobs to the command's other processes (its
*siblings*), and the supervisor may add a process.

The thread sleeps briefly, and needs the lock when it wakes. Linux counts how often a thread blocks: once for the sleep,
and again if the lock was taken. Other operating systems do not provide that count, so CPU time is used there.

The count is a better measure than how late the thread wakes, which depends on how busy the machine is. The count is
also better than CPU time, which includes native code that releases the lock. Another process would not help such code.
"""

import math
import sys
from time import process_time  # noqa: TID251 - measures CPU use
from typing import Final, NoReturn

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.worker.siblings.table import ALL_QUEUES, IS_CONTENDED, Siblings

if sys.platform == "linux":
    import resource

_BUSY_INTERVAL_S: Final = 0.01
_CALM_INTERVAL_S: Final = 0.1
_MIN_BUSY_CORES: Final = 0.5
"""A process that uses less CPU is sampled at the longer interval until the lock is found taken, to save wake-ups."""
_MIN_CONTENDED_CORES: Final = 0.6
"""Where blocking is not counted, a process that uses this much CPU is assumed to hold the lock."""
_SMOOTHING_S: Final = 0.08
"""Samples fade over this time. A job that computes is noticed after about 0.1 seconds, and a short job is not."""
# The lock is contended once it is taken for 70% of the time, and until that has fallen to 30%.
_CONTENDED_ABOVE: Final = 0.7
_FREE_BELOW: Final = 0.3


class ContentionMeter:
    """Turns samples into a verdict.

    Attributes:
        is_contended: The verdict.
        interval_s: How long to sleep for the next sample.
    """

    def __init__(self) -> None:
        self.is_contended = False
        self.interval_s = _CALM_INTERVAL_S
        self._utilization = 0.0

    def record(self, *, elapsed_s: float, cpu_s: float, blocks: int) -> None:
        """Record a sleep, the process's CPU time during it, and how often the thread blocked (0 if unknown)."""
        was_taken = blocks > 1 if blocks else cpu_s > _MIN_CONTENDED_CORES * elapsed_s
        # After a long sleep, the lock can only have been taken for as long as the process has computed.
        weight_s = max(cpu_s, _BUSY_INTERVAL_S) if was_taken else elapsed_s
        # An exponential moving average of the fraction of the time for which the lock is taken.
        self._utilization += (was_taken - self._utilization) * (1 - math.exp(-min(weight_s, elapsed_s) / _SMOOTHING_S))
        self.is_contended = self._utilization > (_FREE_BELOW if self.is_contended else _CONTENDED_ABOVE)
        is_busy = was_taken or self.is_contended or cpu_s > _MIN_BUSY_CORES * elapsed_s
        self.interval_s = _BUSY_INTERVAL_S if is_busy else _CALM_INTERVAL_S


def watch_contention(siblings: Siblings) -> NoReturn:
    """Keep `IS_CONTENDED` up to date in this process's row. Run it in a daemon thread."""
    meter, row = ContentionMeter(), siblings.own
    while True:
        siblings.job_started.clear()
        # Sleep until a job starts. Sampling an idle worker would account for a fifth of its CPU use.
        if not (meter.is_contended or row[ALL_QUEUES.running]):
            siblings.job_started.wait()
        started_at, cpu_s, blocks = SYSTEM_CLOCK.monotonic(), process_time(), _count_blocks()
        SYSTEM_CLOCK.sleep(meter.interval_s)
        blocks = _count_blocks() - blocks
        meter.record(elapsed_s=SYSTEM_CLOCK.monotonic() - started_at, cpu_s=process_time() - cpu_s, blocks=blocks)
        row[IS_CONTENDED] = meter.is_contended


def _count_blocks() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw if sys.platform == "linux" else 0
