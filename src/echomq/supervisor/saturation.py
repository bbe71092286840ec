"""Notices that a worker process is limited to one core while jobs wait and other cores are idle. It only reports."""

import asyncio
import contextlib
import os
from typing import Final, NamedTuple

import psutil

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.log_throttle import LogThrottle
from echomq.admin.workers.activity import SATURATION_HINT, SATURATION_SYMPTOM
from echomq.app import EchoMQ
from echomq.processes.subprocesses import allowed_cpus, available_cpus
from echomq.supervisor.log_config import LOG
from echomq.supervisor.worker import CommandLineWorker

_WINDOW_S: Final = 15.0
_LOG_INTERVAL_MS: Final = 600_000
_MIN_USED_CORES: Final = 0.85
_MAX_USED_CORES: Final = 1.5  # Beyond this, the tasks release the GIL, and threads already use other cores.
_MIN_IDLE_CORES: Final = 0.5


class CpuTimes(NamedTuple):
    """Cumulative seconds.

    Attributes:
        elapsed: The monotonic clock.
        used: The CPU time of this process.
        idle: The idle time of the CPUs that it may run on, which some sandboxes always report as 0.
    """

    elapsed: float
    used: float
    idle: float


def read_cpu_times() -> CpuTimes:
    """Return the current readings."""
    own, idle = os.times(), 0.0
    with contextlib.suppress(Exception):  # /proc may be restricted.
        cpus = psutil.cpu_times(percpu=True)
        idle = sum(cpus[number].idle for number in allowed_cpus())
    return CpuTimes(SYSTEM_CLOCK.monotonic(), own.user + own.system, idle)


def is_bound_to_one_core(before: CpuTimes, after: CpuTimes) -> bool:
    """Return whether the process kept one core busy between two readings, and other programs left room for more."""
    elapsed = after.elapsed - before.elapsed
    has_room = not after.idle or (after.idle - before.idle) / elapsed >= _MIN_IDLE_CORES
    return has_room and _MIN_USED_CORES <= (after.used - before.used) / elapsed <= _MAX_USED_CORES


async def report_saturation(app: EchoMQ, worker: CommandLineWorker, processes: int) -> None:
    """Keep the worker's reports up to date, and repeat a warning for as long as more processes would help."""
    throttle = LogThrottle(initial=_LOG_INTERVAL_MS, maximum=_LOG_INTERVAL_MS)
    while True:
        is_saturated = False
        try:
            before = read_cpu_times()
            await asyncio.sleep(_WINDOW_S)
            if is_bound_to_one_core(before, read_cpu_times()) and processes < available_cpus():
                is_saturated = not worker.is_stopping and await _keeps_jobs_waiting(app, worker)
        except Exception as error:  # A statistic must not stop the worker.
            LOG.debug("Failed to check whether this process is saturated: %r", error)
            await asyncio.sleep(_WINDOW_S)
        worker.set_saturated(is_saturated=is_saturated)
        if is_saturated and throttle.should_log(now=SYSTEM_CLOCK.monotonic_ms()):
            LOG.warning("This process %s. %s", SATURATION_SYMPTOM, SATURATION_HINT)


async def _keeps_jobs_waiting(app: EchoMQ, worker: CommandLineWorker) -> bool:
    """Return whether jobs wait for this worker, as opposed to a limit or a pause."""
    consumers = worker.health()
    if any(consumer.has_backlog for consumer in consumers):
        return True
    # Without a free slot, a consumer does not fetch, so only the server knows whether jobs have arrived.
    for queue in {consumer.queue for consumer in consumers if not consumer.has_capacity}:
        if (await app.ainspector().backlog(queue)).runnable:
            return True
    return False
