"""Decides how many task processes a pool should have. `scaler.py` measures the inputs and carries out the decisions.

See "Task processes" in docs/workers.md.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from echomq.features.task_processes.machine import MIB

MAX_PROCESS_BYTES: Final = 512 * MIB
"""A larger process is not copied. It probably holds a model."""
GROWTH_FACTOR: Final = 2
"""One step adds at most this many processes for each existing one, so that a short burst starts few."""
LONG_JOB_S: Final = 1.0
"""A waiting job gets a share of a CPU instead of waiting for jobs that have all run for this long."""
MAX_IDLE_S: Final = 180.0
_MIN_RESERVE_BYTES: Final = 64 * MIB
_MAX_RESERVE_BYTES: Final = 256 * MIB
_FILES_PER_PROCESS: Final = 4
"""The descriptors that the worker process keeps open for each task process."""


class Cap(Enum):
    """Why a pool does not grow, although it is below its upper bound."""

    CPUS = auto()
    GPU = auto()
    PROCESS_SIZE = auto()
    FREE_MEMORY = auto()
    MAX_MEMORY = auto()
    OPEN_FILES = auto()


class RunningJob(NamedTuple):
    """A job in a task process.

    Attributes:
        task: The name of its task.
        age_s: How long it has been running.
        computing: The part of the recent time in which its process wanted a CPU, from 0 to 1.
        size_bytes: The current size of its process.
        is_first: Whether no job of the task has been measured yet, so that its memory may be a model that stays.
        is_growing: Whether its process is gaining memory quickly.
    """

    task: str
    age_s: float = 0.0
    computing: float = 1.0
    size_bytes: int = 0
    is_first: bool = False
    is_growing: bool = False


class Memory(NamedTuple):
    """The memory that a pool has.

    Attributes:
        process_bytes: The size of the largest process between jobs, which a new process will probably reach too.
        free_bytes: What is free in the container or the machine. None if that cannot be read.
        allowed_bytes: What is left of `--max-memory`, which is negative above the limit. None without the option.
        spare_files: How many more files the worker process may open for the pool. None if that is not limited.
        holds_gpu: Whether a new process would probably open a GPU, whose free memory is unknown.
    """

    process_bytes: int
    free_bytes: int | None = None
    allowed_bytes: int | None = None
    spare_files: int | None = None
    holds_gpu: bool = False

    @property
    def reserve_bytes(self) -> int:
        """What has to stay free for the jobs after a process has been added."""
        return min(max(_MIN_RESERVE_BYTES, self.process_bytes), _MAX_RESERVE_BYTES)

    @property
    def excess_bytes(self) -> int:
        """How much the pool should give up. Only half of the reserve is demanded, so that the pool does not flap."""
        missing = 0 if self.free_bytes is None else self.reserve_bytes // 2 - self.free_bytes
        return max(0, missing, -(self.allowed_bytes or 0))


class Room(NamedTuple):
    """How many processes may be added, the cap if that is none, and the bytes that each process is expected to take."""

    processes: int
    cap: Cap | None
    needed_bytes: int


class ProcessUse(NamedTuple):
    """A process's size, and for how long it has been idle. None means that it has a job."""

    size_bytes: int
    idle_s: float | None


def count_wanted(count: int, running: Sequence[RunningJob], waiting: Sequence[str], *, size: int, cpus: int) -> int:
    """Return how many processes to add for jobs that keep waiting, if the memory allows it.

    Args:
        count: The pool's processes, including those that are starting.
        running: The jobs in those processes.
        waiting: The task of each waiting job.
        size: The pool's upper bound.
        cpus: The most processes that are of use to jobs that compute.
    """
    step = max(0, min(len(waiting), GROWTH_FACTOR * count, size - count))
    computing = sum(job.computing for job in running)
    if 2 * computing < len(running):
        return step
    if count < cpus:
        return min(step, cpus - count)
    if count > len(running):  # A process is about to become available.
        return 0
    # A further process adds no throughput, but long jobs must not keep the others from starting. A backlog of long jobs
    # gets one such process. Beyond that, only a job of another task does.
    is_stalled = all(job.age_s >= LONG_JOB_S for job in running)
    has_other_task = not {job.task for job in running}.issuperset(waiting)
    return min(step, 1) if is_stalled and (computing <= cpus or has_other_task) else 0


def find_room(
    memory: Memory, running: Sequence[RunningJob] = (), waiting: Sequence[str] = (), *, copies_large: bool, wanted: int
) -> Room:
    """Return how many of the `wanted` processes fit.

    What a running job holds says nothing about the size of a new process, unless a job of the same task is waiting for
    that process. `copies_large` turns off the limits for a GPU and for `MAX_PROCESS_BYTES`.
    """
    similar = [job for job in running if job.task in waiting]
    needed = max(1, memory.process_bytes, *(job.size_bytes for job in similar))
    lasting = max(0, memory.process_bytes, *(job.size_bytes for job in similar if job.is_first))
    if memory.holds_gpu and not copies_large:
        return Room(0, Cap.GPU, needed)
    if lasting > MAX_PROCESS_BYTES and not copies_large:
        return Room(0, Cap.PROCESS_SIZE, lasting)
    spare = None if memory.free_bytes is None else memory.free_bytes - memory.reserve_bytes
    for cap, limit, cost in (
        (Cap.FREE_MEMORY, spare, needed),
        (Cap.MAX_MEMORY, memory.allowed_bytes, needed),
        (Cap.OPEN_FILES, memory.spare_files, _FILES_PER_PROCESS),
    ):
        if limit is not None and (wanted := min(wanted, limit // cost)) <= 0:
            return Room(0, cap, needed)
    is_loading = any(job.is_first and job.is_growing for job in similar)  # Its size is not known yet.
    return Room(0 if is_loading else wanted, None, needed)


def choose_surplus(processes: Sequence[ProcessUse], excess_bytes: int) -> list[int]:
    """Return the positions of the processes that should exit, each as soon as it has no job. One process always stays.

    Those are the processes that have been idle for long, and then as many as it takes to free `excess_bytes`. Idle
    processes go before busy ones, and large ones before small ones.
    """

    def rank(position: int) -> tuple[bool, bool, int]:
        size_bytes, idle_s = processes[position]
        return (idle_s or 0) < MAX_IDLE_S, idle_s is None, -size_bytes

    surplus = []
    for position in sorted(range(len(processes)), key=rank)[:-1]:
        if excess_bytes > 0 or (processes[position].idle_s or 0) >= MAX_IDLE_S:
            surplus.append(position)
            excess_bytes -= processes[position].size_bytes
    return surplus
