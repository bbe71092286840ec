"""Decides when `--processes auto` adds a worker process, and logs each decision.

The supervisor calls `Growth.should_add` several times a second. Another process only helps if the GIL is what limits
the jobs, so all of these must hold:

- Every worker process is *contended*, which means that its threads have to wait for the GIL.
- Every worker process uses most of a CPU core.
- Some jobs have to share a process.

There must also be a spare CPU, more job slots than processes, and enough free memory. The memory is measured at the
time of the decision and not at startup, because the first job often loads a model.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import psutil

from echomq._utils.text import format_rough_duration, pluralize
from echomq.engine.worker.siblings.table import ALL_QUEUES, TOTAL_SLOTS, is_contended
from echomq.features.task_processes.subprocesses import available_cpus
from echomq.supervisor.log_config import LOG
from echomq.supervisor.memory import MIB, Room

_MIN_CONTENDED_S: Final = 0.25
"""How long the contention must last. An added process stays for good, so a moment of computing is not enough."""
_MIN_USED_CORES: Final = 0.75
"""Below this, the jobs mostly wait, or other programs leave no core for another process."""
_MAX_BYTES_GAINED_PER_S: Final = 20 * MIB
"""A process that has grown faster since the contention began may be loading a model, so its size is not known yet."""
_RECHECK_AFTER_S: Final = 5.0
"""The pause after a refusal. The same obstacle may last for days, and reading the memory of large processes is slow."""
_INITIAL_RETRY_DELAY_S: Final = 60
"""The pause after an added process fails. It doubles each time, as the cause may last, such as a port in use."""
_FIXED_NUMBER_ADVICE: Final = "--processes N sets a fixed number."
_MAX_PROCESS_BYTES: Final = 512 * MIB
"""A larger process is not copied. It probably holds a model, possibly on a GPU, whose free memory is unknown."""
_ROOM_FACTOR: Final = 3
"""The free memory must hold this many processes: the added one, a later replacement, and as much again for the jobs."""


class _Usage(NamedTuple):
    """What a process has used so far. Both are 0 if they cannot be read."""

    cpu_s: float
    resident_bytes: int


class Growth:
    """Watches the worker processes of a command that chooses their number itself.

    Attributes:
        has_failed: Whether the process that was last asked for has failed to start.
    """

    def __init__(self) -> None:
        self.has_failed = False
        self._retry_delay_s: int = _INITIAL_RETRY_DELAY_S
        self._contended_since = self._next_check_at = 0.0
        # The usage of each pid at `_contended_since`. Empty unless all processes are contended.
        self._initial_usage: dict[int, _Usage] = {}
        self._most_running = 0  # The most jobs that have run at once since `_contended_since`.
        self._logged_obstacles: set[str] = set()

    def should_add(self, rows: Mapping[int, memoryview], now: float, find_room: Callable[[], Room | None]) -> bool:
        """Return whether to start a process now. Call this several times a second.

        Args:
            rows: The load that each process publishes in shared memory (its row in the `SiblingTable`), by pid.
                Empty while any process is starting or stopping.
            now: The monotonic clock, in seconds.
            find_room: Measures the memory, which is slow. It returns None if the memory cannot be read.
        """
        if now < self._next_check_at or not rows or not all(map(is_contended, rows.values())):
            self._initial_usage = {}
            return False
        usage = {pid: _read_usage(pid) for pid in rows}
        # Start a new period of observation if none is in progress, or if the set of processes has changed.
        if usage.keys() != self._initial_usage.keys():
            self._contended_since, self._initial_usage, self._most_running = now, usage, 0
        self._most_running = max(self._most_running, sum(row[ALL_QUEUES.running] for row in rows.values()))
        initial, elapsed_s = self._initial_usage, now - self._contended_since
        gained_bytes = max(usage[pid].resident_bytes - initial[pid].resident_bytes for pid in rows)
        if elapsed_s < _MIN_CONTENDED_S or gained_bytes > elapsed_s * _MAX_BYTES_GAINED_PER_S:
            return False
        self._initial_usage = {}
        # A CPU time of 0 could not be read, and does not prevent growth.
        if any(0 < usage[pid].cpu_s < initial[pid].cpu_s + elapsed_s * _MIN_USED_CORES for pid in rows):
            return False
        slots = min(row[TOTAL_SLOTS] for row in rows.values())
        if self._most_running <= len(rows) and self._most_running < slots:  # Each job has a process to itself.
            return False
        if self._decide(len(rows), find_room, slots=slots):
            self.has_failed = False
            return True
        self._next_check_at = now + _RECHECK_AFTER_S
        return False

    def record_failure(self, failure: str, now: float, *, is_final: bool, advice: str = _FIXED_NUMBER_ADVICE) -> None:
        """Add no process for a while, or none until `reset` if the failure `is_final`."""
        self.has_failed = True
        self._next_check_at = math.inf if is_final else now + self._retry_delay_s
        until = "until SIGUSR2 or a restart" if is_final else f"for {format_rough_duration(self._retry_delay_s)}"
        self._retry_delay_s *= 2
        LOG.warning("%s, so no more are added %s. %s", failure, until, advice)

    def record_failed_probation(self, process: str, now: float) -> None:
        """Add no process for a while, because an added one fails a task that others complete. See `Probation`."""
        failure = f"{process} is given up because it fails a task that another process completes"
        advice = (
            "If the task needs something that only one process can have, such as a file lock,"
            " pass --processes 1 --max-draining 0."
        )
        self.record_failure(failure, now, is_final=False, advice=advice)

    def reset(self) -> None:
        """Allow growth again, because the processes are about to load new code."""
        self.has_failed, self._next_check_at, self._retry_delay_s = False, 0.0, _INITIAL_RETRY_DELAY_S
        self._logged_obstacles.clear()

    def _decide(self, count: int, find_room: Callable[[], Room | None], *, slots: int) -> bool:
        cpus = available_cpus()
        if count >= cpus:
            return self._decline("cpus", count, f"the command may use {pluralize(cpus, 'CPU')}", "--processes N")
        if count >= slots:
            return self._decline("slots", count, f"the command has {pluralize(slots, 'slot')}", "--concurrency N")
        if (room := find_room()) is None:
            return self._decline("unknown", count, "the memory use cannot be read", "--processes N")
        if (size := room.copy_bytes) > _MAX_PROCESS_BYTES:
            reason = f"another takes about {size / MIB:.0f} MiB, which is more than {_MAX_PROCESS_BYTES // MIB} MiB"
            return self._decline("size", count, reason, "--processes N")
        if not room.holds(_ROOM_FACTOR):
            return self._decline("room", count, f"{room}, which leaves too little", "--processes N")
        LOG.info(
            "Adding worker process %d: jobs keep the interpreter busy, the command may use %d CPUs, and %s."
            " --processes %d prevents this.",
            count + 1,
            cpus,
            room,
            count,
        )
        self._logged_obstacles.clear()
        return True

    def _decline(self, obstacle: str, count: int, reason: str, flag: str) -> bool:
        if obstacle not in self._logged_obstacles:
            self._logged_obstacles.add(obstacle)
            LOG.info(
                "Not adding worker process %d, although jobs keep the interpreter busy: %s. %s overrides this.",
                count + 1,
                reason,
                flag,
            )
        return False


def _read_usage(pid: int) -> _Usage:
    try:
        process = psutil.Process(pid)
        times = process.cpu_times()
        return _Usage(times.user + times.system, process.memory_info().rss)
    except Exception:  # It has exited, or /proc is restricted.
        return _Usage(0, 0)
