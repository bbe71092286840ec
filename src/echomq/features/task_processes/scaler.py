"""Watches a pool of task processes, and makes it grow and shrink. `scaling.py` has the decisions.

The worker claims a few more jobs than it has free processes, so a backlog on the server shows as jobs in the pool's
line. While jobs are in the line, the scaler samples what the running jobs do. It also measures the memory every second.

Giving a task to a process that has never run it is growth too, because the task may load a model there. Unless the task
has proved light, its jobs are *held* in the line, beside idle processes, until the scaler has found room.

If new processes are forks of the application, the pool grows without sampling for the tasks whose jobs mostly wait.
"""

import asyncio
import contextlib
import logging
import math
import os
from collections import Counter
from collections.abc import Collection, Sequence
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import run_in_thread
from echomq.engine.worker.job_table import JobTable, TableField
from echomq.engine.worker.telemetry.log import LOG
from echomq.engine.worker.telemetry.stats import TASK_PROCESS_BYTES, MemoryUse, read_memory, rss_bytes
from echomq.features.task_processes import machine, scaling
from echomq.features.task_processes.machine import MIB
from echomq.features.task_processes.scaling import Cap, Memory, ProcessUse, Room, RunningJob
from echomq.features.task_processes.subprocesses import available_cpus
from echomq.features.task_processes.task_process import TaskProcess

_SAMPLE_INTERVAL_S: Final = 0.025
_SAMPLES_BEFORE_GROWTH: Final = 5
"""Jobs have kept waiting when this many more samples have found some in the line than have found none."""
_SAMPLES_BETWEEN_STEPS: Final = 2
_SHORT_JOBS_PER_PROCESS: Final = 4
"""How many short jobs may wait for each process of a pool that does not grow. That is at most 80 ms of work."""
_MAX_BYTES_GAINED_PER_S: Final = 20 * MIB
_MAX_LIGHT_BYTES: Final = 16 * MIB
"""A task whose first job adds no more than this to its process may run in any process."""
_MIN_WAIT_S: Final = 0.02
"""A shorter job may only have waited for the worker process."""
_MEMORY_INTERVAL_S: Final = 1.0
_MAX_MEASUREMENT_AGE_S: Final = 10.0
"""A full measurement is slow, so it is only repeated sooner than this if a process has changed its resident size."""
_MEMORY_PAUSE_FACTOR: Final = 20
"""Measuring takes time in proportion to the memory, so the pause after it is this many times as long."""
_THREAD_CURE: Final = 'give thread-safe tasks executor="thread"'
_CAP_MESSAGES: Final = {
    Cap.CPUS: "their jobs keep the CPUs busy. --process-pool-size N overrides this",
    Cap.GPU: f"a process holds a GPU. Pass --process-pool-size N to copy it anyway, or {_THREAD_CURE}",
    Cap.PROCESS_SIZE: (
        "a process takes {needed} MiB, which is more than {largest} MiB."
        f" Pass --process-pool-size N to copy it anyway, or {_THREAD_CURE}"
    ),
    Cap.FREE_MEMORY: (
        "another process may take {needed} MiB of the {free} MiB that are free, which leaves too little."
        f" Add memory, or {_THREAD_CURE}"
    ),
    Cap.MAX_MEMORY: f"another process may take {{needed}} MiB, which exceeds --max-memory. Raise it, or {_THREAD_CURE}",
    Cap.OPEN_FILES: f"the worker process would run short of open files. Raise `ulimit -n`, or {_THREAD_CURE}",
}


class ScalingOptions(NamedTuple):
    """What limits a pool besides its upper bound.

    Attributes:
        is_size_chosen: Whether the user has chosen the bound. It then replaces the limits by CPUs and process size.
        max_memory_bytes: `--max-memory`.
        supervisor_pid: Its descendants count toward a memory limit whose use is hidden.
        worker_processes: How many worker processes, each with a pool, share the CPUs.
    """

    is_size_chosen: bool = False
    max_memory_bytes: int | None = None
    supervisor_pid: int | None = None
    worker_processes: int = 1


class ScaledPool(Protocol):
    """What the scaler needs of a `ProcessPool`."""

    size: int
    idle: list[TaskProcess]

    @property
    def count(self) -> int:
        """The number of processes, including those that are starting."""

    @property
    def waiting_tasks(self) -> list[str]:
        """The task of each job in the line."""

    @property
    def may_grow(self) -> bool:
        """Whether further processes may be started at all."""

    @property
    def forks_application(self) -> bool:
        """Whether a new process starts at once."""

    async def add(self, count: int) -> None:
        """Start processes, and wait until each is ready or has failed."""

    def put_first(self, task_name: str) -> contextlib.AbstractContextManager[None]:
        """Keep the oldest waiting job of a task first in line."""

    def give_up(self, process: TaskProcess) -> None:
        """Let an idle process exit without a replacement."""

    def offer_idle(self) -> None:
        """Hand idle processes to the held jobs that `Scaler.assign` has one for."""

    async def maintain(self) -> None:
        """Do the pool's periodic work, after each measurement."""


class _Measurement(NamedTuple):
    """The memory of a process, and the unshared bytes of each program that it has started."""

    own: MemoryUse
    programs: dict[int, int]


class _FirstJob(NamedTuple):
    """The first job of a task in a process, with the size, the job count and the GPU that the process had before."""

    task: str
    resident_bytes: int
    job_count: int
    had_gpu: bool


@dataclass(slots=True)
class _Usage:
    """What is known of one process that is ready."""

    resting_resident_bytes: int  # When it last had no job.
    latest: _Measurement = field(default_factory=lambda: _Measurement(MemoryUse(0, 0, 0), {}))
    lasting_programs: Collection[int] = ()  # Those that are older than its job, such as a browser.
    started_for: Collection[str] = ()  # The tasks for which there was room when the process was added.
    tasks: set[str] = field(default_factory=set)  # Those that it was assigned before they had proved light.
    first_job: _FirstJob | None = None  # Until that job has ended.
    gpu_task: str | None = None  # The task whose first job has opened a GPU.
    is_surplus: bool = False
    cpu_wait_s: float = 0.0  # At the latest `check`.
    seen_job_count: int = 0
    used_at: float = field(default_factory=SYSTEM_CLOCK.monotonic)

    @property
    def size_bytes(self) -> int:
        return self.latest.own.private + sum(self.latest.programs.values())

    @property
    def resting_bytes(self) -> int:
        own, programs = self.latest
        lasting = sum(programs[pid] for pid in self.lasting_programs)
        return max(0, self.resting_resident_bytes - (own.resident - own.private)) + lasting


class Scaler:
    """Sizes one pool. Must be used from the event loop.

    Attributes:
        cap: What kept the pool from growing when jobs last waited, unless that has changed since.
        light_tasks: The tasks whose jobs may take any idle process, without `assign`.
    """

    def __init__(self, pool: ScaledPool, options: ScalingOptions, job_table: JobTable | None) -> None:
        self.cap: Cap | None = None
        self.light_tasks: set[str] = set()
        self._pool = pool
        self._options = options
        self._job_table = job_table
        self._cpus = math.ceil(available_cpus() / options.worker_processes)
        self._usage: dict[TaskProcess, _Usage] = {}
        self._measured_tasks: set[str] = set()
        self._task_bytes: dict[str, int] = {}  # The most that a task's first job has left in a process.
        self._idling_tasks: set[str] = set()  # Their latest checked job has mostly waited, and has opened no GPU.
        self._permits: Counter[str] = Counter()  # How many further processes each task may be assigned.
        self._growing_for: Collection[str] = ()
        self._refused_at: dict[str, float] = {}  # When there last was no room for a task in another process.
        self._process_bytes = 0
        self._uncopied_bytes: int | None = None  # How much larger this process is than a task process.
        self._imports_gpu = False  # Whether every process opens a GPU when it starts, as this one has.
        self._is_full = False  # Whether the cap applies to every job, so that claiming further jobs is pointless.
        self._logged: set[Cap | str | None] = set()
        self._measured_at = self._next_decision_at = -math.inf
        self._watching: asyncio.Task[None] | None = None
        self._watching_held: asyncio.Task[None] | None = None
        self._measuring: asyncio.Task[None] | None = None

    @property
    def is_withholding(self) -> bool:
        """Whether jobs keep being held for lack of room. They leave the line and return, so this lasts a little."""
        since = SYSTEM_CLOCK.monotonic() - 3 * _MEMORY_INTERVAL_S
        return any(refused_at > since for refused_at in self._refused_at.values())

    def lookahead(self, ready: int, *, has_short_jobs: bool) -> int:
        """Return how many jobs to claim beyond the `ready` processes. Those jobs show whether the pool should grow."""
        if self.cap is None:
            return scaling.GROWTH_FACTOR * ready
        if not has_short_jobs:
            return int(not self._is_full)
        # Let the line run low before it is filled again, so that one fetch claims several jobs.
        return _SHORT_JOBS_PER_PROCESS * ready if len(self._pool.waiting_tasks) <= ready else 0

    def add(self, process: TaskProcess) -> None:
        """Begin to watch a process that has become ready."""
        size, cpu_wait_s = machine.resident_bytes(process.pid), machine.cpu_wait_s(process.pid)
        self._usage[process] = _Usage(size, started_for=self._growing_for, cpu_wait_s=cpu_wait_s)
        self.start()

    def remove(self, process: TaskProcess) -> None:
        """Forget a process that is exiting."""
        self._usage.pop(process, None)

    def start(self) -> None:
        """Begin the periodic measurements. Idempotent."""
        self._measuring = self._measuring or asyncio.create_task(self._keep_measuring(), context=Context())

    def close(self) -> None:
        """Cancel the background work."""
        for task in filter(None, (self._watching, self._watching_held, self._measuring)):
            with contextlib.suppress(RuntimeError):  # The event loop is already closed.
                task.cancel()

    def check(self, process: TaskProcess) -> bool:
        """Measure a process with `needs_check` between two jobs, and return whether the pool should keep it."""
        process.needs_check = False
        if (usage := self._usage.get(process)) is None:
            return True
        usage.resting_resident_bytes = machine.resident_bytes(process.pid)
        self._measured_tasks.add(process.task_name)
        self._end_first_job(process, usage)
        self._classify_job(process, usage)
        self._publish()
        return not usage.is_surplus or len(self._usage) == 1

    def watch_line(self) -> None:
        """Sample the pool until jobs have stopped waiting. Call this whenever a job has to wait."""
        if self._watching is None and not self._is_full:
            self._watching = asyncio.create_task(self._watch_line(), context=Context())

    async def explain_no_room(self, expected_bytes: int | None) -> str | None:
        """Return why a first process does not fit, if it does not. By default, it is as large as this process."""
        resident = machine.resident_bytes(os.getpid())
        if self._uncopied_bytes is None:  # Measure only once. Jobs that run in this process may load a model later.
            self._imports_gpu = expected_bytes is None and machine.find_gpu(os.getpid()) is not None
            self._uncopied_bytes = resident - (expected_bytes or await run_in_thread(measure_own_size))
        self._process_bytes = max(self._process_bytes if self._usage else 0, resident - self._uncopied_bytes)
        memory = await self._read_memory()
        room = scaling.find_room(memory, copies_large=self._options.is_size_chosen, wanted=1)
        return None if room.cap is None else _describe(room, memory)

    # Giving a task to further processes

    def assign(self, task: str) -> TaskProcess | None:
        """Return the idle process for a job, preferably one that has run its task, or None if the job is to be held."""
        idle = self._pool.idle
        if task in self.light_tasks:
            return idle[-1]
        usages = [(process, self._usage.get(process)) for process in reversed(idle)]
        for process, usage in usages:
            if usage is None or task in usage.tasks:
                return process
        for process, usage in usages:
            if usage is not None and not process.job_count and task in usage.started_for:
                return self._begin_first_job(process, task)
        if self._count_processes(task):
            if self._permits[task] <= 0:
                return None
            self._permits[task] -= 1
        return self._begin_first_job(idle[-1], task)

    def watch_held_jobs(self) -> None:
        """Look for room until no job is held. Call this whenever a job has to wait although a process is idle."""
        if self._watching_held is None:
            self._watching_held = asyncio.create_task(self._watch_held_jobs(), context=Context())

    def _count_processes(self, task: str) -> int:
        return sum(task in usage.tasks for usage in self._usage.values())

    def _begin_first_job(self, process: TaskProcess, task: str) -> TaskProcess:
        usage, process.needs_check = self._usage[process], True
        usage.tasks.add(task)
        has_gpu = machine.find_gpu(process.pid) is not None
        usage.first_job = _FirstJob(task, machine.resident_bytes(process.pid), process.job_count, has_gpu)
        return process

    def _end_first_job(self, process: TaskProcess, usage: _Usage) -> None:
        job, usage.first_job = usage.first_job, None
        if job is None:
            return
        if process.job_count == job.job_count or process.task_name != job.task:  # The job was never sent.
            usage.tasks.discard(job.task)
            return
        gain = max(self._task_bytes.get(job.task, 0), usage.resting_resident_bytes - job.resident_bytes)
        self._task_bytes[job.task] = gain
        has_gpu = machine.find_gpu(process.pid) is not None
        if has_gpu and not job.had_gpu:
            usage.gpu_task = job.task
        if gain <= _MAX_LIGHT_BYTES and not has_gpu:
            self.light_tasks.add(job.task)
        else:
            self.light_tasks.discard(job.task)

    def _classify_job(self, process: TaskProcess, usage: _Usage) -> None:
        """Note whether the job that has just ended has mostly waited. A wait for a CPU counts as computing."""
        before_s, usage.cpu_wait_s = usage.cpu_wait_s, machine.cpu_wait_s(process.pid)
        computed_s = process.cpu_time + usage.cpu_wait_s - before_s
        elapsed_s = SYSTEM_CLOCK.monotonic() - process.sent_at
        if process.job_count and elapsed_s > max(_MIN_WAIT_S, 2 * computed_s) and not machine.find_gpu(process.pid):
            self._idling_tasks.add(process.task_name)
        else:
            self._idling_tasks.discard(process.task_name)

    def _opens_gpu(self, task: str) -> bool:
        """Return whether the first job of a task has opened a GPU in any process. That job may still be running."""
        return any(
            usage.gpu_task == task
            or ((job := usage.first_job) and job.task == task and not job.had_gpu and machine.find_gpu(process.pid))
            for process, usage in self._usage.items()
        )

    def _read_gains(self) -> dict[tuple[str, int], int]:
        """Return what each running first job has added to its process so far, by task and process id."""
        return {
            (job.task, process.pid): max(0, machine.resident_bytes(process.pid) - job.resident_bytes)
            for process, usage in self._usage.items()
            if (job := usage.first_job) is not None and process not in self._pool.idle
        }

    async def _watch_held_jobs(self) -> None:
        try:
            samples = _SAMPLES_BEFORE_GROWTH
            while self._pool.idle and self._pool.waiting_tasks:
                before, interval_s = self._read_gains(), samples * _SAMPLE_INTERVAL_S
                await asyncio.sleep(interval_s)
                max_gain, samples = _MAX_BYTES_GAINED_PER_S * interval_s, _SAMPLES_BEFORE_GROWTH
                gains = self._read_gains()  # A job that has begun meanwhile has had no time to show its size.
                growing = {key[0] for key in gains if key not in before or gains[key] - before[key] > max_gain}
                for task in dict.fromkeys(self._pool.waiting_tasks):
                    is_loading = task in growing and task not in self._task_bytes  # Its size is not known yet.
                    if not is_loading and (count := await self._count_further_processes(task)):
                        self._permits[task], samples = count, _SAMPLES_BETWEEN_STEPS
                    self._pool.offer_idle()
                    self._permits.clear()
        finally:
            self._watching_held = None

    async def _count_further_processes(self, task: str) -> int:
        """Return how many more of the idle processes may load what the task's first jobs have loaded."""
        gains, sizes = self._read_gains(), dict(self._task_bytes)
        for (name, _), gain in gains.items():
            if name not in self._task_bytes:
                sizes[name] = max(sizes.get(name, 0), gain)
        wanted = scaling.GROWTH_FACTOR * self._count_processes(task)
        needed, holds_gpu = sizes.get(task, 0), self._opens_gpu(task)
        if not wanted or (needed <= _MAX_LIGHT_BYTES and not holds_gpu):
            return wanted
        if SYSTEM_CLOCK.monotonic() < self._refused_at.get(task, -math.inf) + _MEMORY_INTERVAL_S:  # Measuring is slow.
            return 0
        unloaded = sum(max(0, sizes[name] - gain) for (name, _), gain in gains.items())
        await self.measure()
        _, free, allowed, *_ = await self._read_memory()
        free = None if free is None else max(0, free - unloaded)
        allowed = None if allowed is None else allowed - unloaded
        memory = Memory(needed, free, allowed, holds_gpu=holds_gpu)
        room = scaling.find_room(memory, copies_large=self._options.is_size_chosen, wanted=wanted)
        if room.cap is None:
            self._refused_at.pop(task, None)
            return room.processes
        self._refused_at[task] = SYSTEM_CLOCK.monotonic()
        if task not in self._logged:
            self._logged.add(task)
            message = "Task %s is limited to %d of %d task processes, although its jobs are waiting: %s."
            LOG.warning(message, task, self._count_processes(task), self._pool.count, _describe(room, memory))
        return 0

    # Growing

    async def _watch_line(self) -> None:
        try:
            samples = _SAMPLES_BEFORE_GROWTH
            while self._usage and self._pool.count < self._pool.size and self._pool.may_grow and not self._is_full:
                if await self._grow_at_once():
                    continue
                if self._pool.forks_application and not self._pool.waiting_tasks:
                    return  # Sampling now would delay the fork for the next job that has to wait.
                if (running := await self._sample(samples)) is None:
                    return
                samples = _SAMPLES_BETWEEN_STEPS if await self._grow(running) else _SAMPLES_BEFORE_GROWTH
        finally:
            self._watching = None

    async def _grow_at_once(self) -> bool:
        """Add forks if all running and waiting jobs are known to need little CPU, and return whether there were any."""
        waiting = self._pool.waiting_tasks
        if not (waiting and self._pool.forks_application and self._idling_tasks.issuperset(waiting)):
            return False
        tasks = {process: process.task_name for process in self._usage.keys() - self._pool.idle}
        if not self._idling_tasks.issuperset(tasks.values()):  # The CPUs may be busy.
            return False
        return await self._grow({process: RunningJob(task, computing=0.0) for process, task in tasks.items()})

    async def _sample(self, needed: int) -> dict[TaskProcess, RunningJob] | None:
        """Describe the running jobs once other jobs have kept waiting. Returns None if those have stopped waiting."""
        began_at = now = SYSTEM_CLOCK.monotonic()
        score = 0
        sizes: dict[TaskProcess, int] = {}
        cpu_times: dict[int, float] = {}
        busy: Counter[TaskProcess] = Counter()
        computing: Counter[TaskProcess] = Counter()
        while score < needed:
            await asyncio.sleep(_SAMPLE_INTERVAL_S)
            # A late sample counts for those that a slow event loop has missed, or the jobs would be released first.
            previous, now = now, SYSTEM_CLOCK.monotonic()
            weight = max(1, int((now - previous) / _SAMPLE_INTERVAL_S))
            if (score := score + (weight if self._pool.waiting_tasks else -weight)) < 0:
                return None
            for process in self._usage.keys() - self._pool.idle:
                if process not in sizes:
                    sizes[process], process.needs_check = machine.resident_bytes(process.pid), True
                busy[process] += 1
                # A process also sleeps between jobs, which does not mean that its job waits for anything.
                computing[process] += machine.is_computing(process.pid, cpu_times) or process.waits_for_worker
        max_gain = _MAX_BYTES_GAINED_PER_S * (now - began_at)
        return {
            process: RunningJob(
                process.task_name,
                age_s=now - process.sent_at,
                computing=computing[process] / busy[process],
                is_first=(is_first := process.task_name not in self._measured_tasks),
                is_growing=is_first and machine.resident_bytes(process.pid) - sizes[process] > max_gain,
            )
            for process in self._usage.keys() - self._pool.idle
        }

    async def _grow(self, running: dict[TaskProcess, RunningJob]) -> bool:
        """Add the processes that are of use and fit, and return whether there were any."""
        waiting = [] if self._pool.idle else self._pool.waiting_tasks  # Held jobs have no use for a further process.
        if not self._count_wanted(list(running.values()), waiting) or SYSTEM_CLOCK.monotonic() < self._next_decision_at:
            return False
        tasks = {job.task for job in running.values()}
        others = [task for task in waiting if task not in tasks]
        if not (others and tasks) or self._count_wanted(list(running.values()), [*tasks]):
            return await self._add_if_room(running, waiting)
        with self._pool.put_first(others[0]):  # The process is for this job, and the backlog must not take it.
            return await self._add_if_room(running, waiting)

    async def _add_if_room(self, running: dict[TaskProcess, RunningJob], waiting: Sequence[str]) -> bool:
        await self.measure()
        memory = await self._read_memory()
        jobs = []
        for process, job in running.items():
            if (usage := self._usage.get(process)) is not None:
                # A job may wait for a program that computes, such as ffmpeg.
                is_busy = any(machine.is_computing(pid, {}) for pid in usage.latest.programs)
                jobs.append(job._replace(size_bytes=usage.size_bytes, computing=max(job.computing, is_busy)))
        room = Room(0, None, 0)
        if wanted := self._count_wanted(jobs, waiting):
            room = scaling.find_room(memory, jobs, waiting, copies_large=self._options.is_size_chosen, wanted=wanted)
            self._set_cap(room, memory)
        if not room.processes:
            if room.cap is not None or not wanted:  # The obstacle may last for days, and measuring is slow.
                self._next_decision_at = SYSTEM_CLOCK.monotonic() + _MEMORY_INTERVAL_S
            return False
        LOG.debug("Starting task processes: %d more, because jobs keep waiting", room.processes)
        self._growing_for = {*self._task_bytes, *(job.task for job in jobs)}.intersection(waiting)
        try:
            await self._pool.add(room.processes)
        finally:
            self._growing_for = ()
        return True

    def _count_wanted(self, running: Sequence[RunningJob], waiting: Sequence[str]) -> int:
        count, size = self._pool.count, self._pool.size
        cpus = size if self._options.is_size_chosen else self._cpus
        wanted = scaling.count_wanted(count, running, waiting, size=size, cpus=cpus)
        if not wanted and cpus <= count < size:
            self._set_cap(Room(0, Cap.CPUS, 0), Memory(0))
        return wanted

    def _set_cap(self, room: Room, memory: Memory) -> None:
        self.cap = room.cap
        self._is_full = room.cap not in (None, Cap.CPUS) and not self._fits_another(memory)
        if room.cap is not None and room.cap not in self._logged:
            self._logged.add(room.cap)
            level = logging.INFO if room.cap is Cap.CPUS else logging.WARNING
            message = "Task processes are limited to %d of %d, although jobs are waiting: %s."
            LOG.log(level, message, self._pool.count, self._pool.size, _describe(room, memory))

    def _fits_another(self, memory: Memory) -> bool:
        return scaling.find_room(memory, copies_large=self._options.is_size_chosen, wanted=1).cap is None

    # Measuring and shrinking

    async def _keep_measuring(self) -> None:
        pause_s = _MEMORY_INTERVAL_S
        while True:
            await asyncio.sleep(pause_s)
            started_at = SYSTEM_CLOCK.monotonic()
            for process, usage in self._usage.items():
                process.needs_check = True
                if process.job_count != usage.seen_job_count or process not in self._pool.idle:
                    usage.seen_job_count, usage.used_at = process.job_count, started_at
            if self._is_outdated(started_at):
                await self.measure()
            if len(self._usage) > 1 or self.cap not in (None, Cap.CPUS):
                self._shrink(await self._read_memory())
            elif self._pool.idle:
                self.cap = None
            await self._pool.maintain()
            pause_s = (SYSTEM_CLOCK.monotonic() - started_at) * _MEMORY_PAUSE_FACTOR
            pause_s = min(max(_MEMORY_INTERVAL_S, pause_s), _MAX_MEASUREMENT_AGE_S)

    def _is_outdated(self, now: float) -> bool:
        is_old = now > self._measured_at + _MAX_MEASUREMENT_AGE_S
        return any(
            (is_old and usage.used_at > self._measured_at)
            or abs(machine.resident_bytes(process.pid) - usage.latest.own.resident) > MIB
            for process, usage in self._usage.items()
        )

    def _shrink(self, memory: Memory) -> None:
        now, idle, usages = SYSTEM_CLOCK.monotonic(), self._pool.idle, list(self._usage.items())
        uses = [ProcessUse(usage.size_bytes, now - usage.used_at if each in idle else None) for each, usage in usages]
        surplus = scaling.choose_surplus(uses, memory.excess_bytes)
        if surplus and memory.excess_bytes and None not in self._logged:
            self._logged.add(None)
            limit = "--max-memory is exceeded" if (memory.allowed_bytes or 0) < 0 else "the memory is running out"
            LOG.warning("Giving up %d of %d task processes, because %s", len(surplus), len(usages), limit)
        for position, (process, usage) in enumerate(usages):
            usage.is_surplus = position in surplus
            process.needs_check = True
            if usage.is_surplus and process in idle:
                self._pool.give_up(process)
        if self._fits_another(memory) and (self._is_full or idle):
            self.cap, self._is_full = None, False

    async def measure(self) -> None:
        """Measure all processes that are ready, which takes about 10 ms per GiB."""
        self._measured_at = SYSTEM_CLOCK.monotonic()
        job_counts = {process: process.job_count for process in self._usage}
        idle = set(self._pool.idle)
        measured = await run_in_thread(partial(_measure_processes, [process.pid for process in job_counts]))
        for (process, job_count), latest in zip(job_counts.items(), measured, strict=True):
            if (usage := self._usage.get(process)) is None or not latest.own.resident:
                continue
            if process in idle and process.job_count == job_count:
                usage.resting_resident_bytes, lasting = latest.own.resident, set(latest.programs)
            else:
                usage.resting_resident_bytes = min(usage.resting_resident_bytes, latest.own.resident)
                job_age_s = SYSTEM_CLOCK.monotonic() - process.sent_at
                lasting = {pid for pid in latest.programs if machine.age_s(pid) > job_age_s}
            usage.latest, usage.lasting_programs = latest, lasting
            TASK_PROCESS_BYTES[process.pid] = latest.own.private
        self._publish()

    def _publish(self) -> None:
        """Update the size of a new process, and tell the supervisor what a replacement of this worker does not need."""
        measured = [usage for usage in self._usage.values() if usage.latest.own.resident]
        sizes = [usage.resting_bytes for usage in measured]
        if not self._pool.forks_application:  # A new process also needs what the earlier forks share.
            sizes += [usage.resting_resident_bytes for each, usage in self._usage.items() if each.has_inherited_app]
        self._process_bytes = max(sizes, default=self._process_bytes)
        if self._job_table is not None:
            total = sum(usage.size_bytes for usage in measured)
            self._job_table[TableField.EXTRA_POOL_BYTES] = max(0, total - self._process_bytes)

    async def _read_memory(self) -> Memory:
        pids = [os.getpid(), *filter(None, [self._options.supervisor_pid]), *(each.pid for each in self._usage)]
        free, limit = await run_in_thread(partial(machine.available_memory, pids)), self._options.max_memory_bytes
        # A process that has yet to run a job has yet to load what the others hold.
        young = [usage for process, usage in self._usage.items() if not process.job_count]
        reserved = sum(max(0, self._process_bytes - usage.size_bytes) for usage in young)
        reserved += self._process_bytes * max(0, self._pool.count - len(self._usage))
        allowed = None if limit is None else limit - rss_bytes() - reserved
        table = self._job_table
        if table is not None and table[TableField.IS_BEING_REPLACED] and not table[TableField.REPLACEMENT_HAS_FAILED]:
            reserved += 2 * self._process_bytes  # For the new worker process and its first task process.
        files = machine.count_spare_files() if self._usage else None  # The reserve must not prevent the first process.
        free = None if free is None else max(0, free - reserved)
        holds_gpu = self._imports_gpu or any(machine.find_gpu(process.pid) for process in self._usage)
        return Memory(self._process_bytes, free, allowed, files, holds_gpu)


def measure_own_size() -> int:
    """Return the memory that this process and its programs do not share, which a copy would take again."""
    ((own, programs),) = _measure_processes([os.getpid()])
    return own.private + sum(size for pid, size in programs.items() if pid not in TASK_PROCESS_BYTES)


def _measure_processes(pids: Sequence[int]) -> list[_Measurement]:
    children = machine.list_children()
    return [
        _Measurement(
            read_memory(pid), {each: read_memory(each).private for each in machine.list_descendants([pid], children)}
        )
        for pid in pids
    ]


def _describe(room: Room, memory: Memory) -> str:
    assert room.cap is not None
    return _CAP_MESSAGES[room.cap].format(
        needed=room.needed_bytes // MIB, free=(memory.free_bytes or 0) // MIB, largest=scaling.MAX_PROCESS_BYTES // MIB
    )
