"""Decides which `def` jobs may run side by side in the worker process.

A `def` task is *exclusive* unless it has `executor="thread"`. If its job cannot have a task process, the job runs in a
thread of the worker process, and no other `def` job runs there meanwhile. Async jobs are not affected.

Each `def` job has a bit mask of *groups*, and two jobs may run together if they have a group in common. The thread-safe
tasks form one group, and so do the queues of each lifespan that has a `concurrency`. Any other job has no group.

Jobs get their turns in the order of their arrival. A job that waits too long is released, like a job that waits for a
task process. Its groups are then *owed* the next turn, or a steady stream of other jobs would starve that job.
"""

import asyncio
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from contextvars import Context
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.worker.job import ActiveJob

_THREAD_SAFE: Final = 1
_BUFFER_S: Final = 0.02
"""How much work may be claimed ahead of its turn, as for prefetching."""
_FETCH_PAUSE_S: Final = 1.0
"""After a release, how long the worker claims no job that may have to wait."""
_OWED_S: Final = 3 * _FETCH_PAUSE_S
"""How long a turn stays owed unless the job is claimed again. Another worker may have run the job by now."""
_OWED_WHILE_IDLE_S: Final = 0.5


class ThreadTurns:
    """The turns of one worker's `def` jobs. Must be used from the event loop.

    Args:
        lifespan_queues: The queues of each lifespan that has a `concurrency`.

    Attributes:
        running: The groups of each job that has its turn. A job keeps its turn for as long as its code runs.
        on_first_alone: If set, it is called when the first job without a group gets its turn.
    """

    def __init__(self, lifespan_queues: Iterable[Collection[str]] = ()) -> None:
        self.running: dict[ActiveJob, int] = {}
        self.on_first_alone: Callable[[], None] | None = None
        self._queue_groups = {queue: 2 << index for index, queues in enumerate(lifespan_queues) for queue in queues}
        self._line: OrderedDict[ActiveJob, tuple[int, asyncio.Future[None]]] = OrderedDict()
        self._unsafe_count = 0  # The running jobs of exclusive tasks.
        self._alone_since: float | None = None  # When the running job began, if it has no group.
        self._duration_s = _BUFFER_S  # Of recent jobs without a group. It rises at once, and falls slowly.
        self._owed: int | None = None
        self._owed_timer: asyncio.TimerHandle | None = None
        self._fetch_pause: asyncio.TimerHandle | None = None
        self._open_until = 0.0
        self._listeners: list[Callable[[], None]] = []

    @property
    def has_short_jobs(self) -> bool:
        """Whether recent jobs were short enough for others to be prefetched."""
        return self._duration_s < _BUFFER_S

    def groups_of(self, task: TaskDefinition, queue: str) -> int:
        """Return the groups of a job of a `def` task."""
        return self._queue_groups.get(queue, 0) | (0 if task.is_exclusive else _THREAD_SAFE)

    def add_listener(self, callback: Callable[[], None]) -> None:
        """Register a function to call whenever `fetch_limit` may have increased."""
        self._listeners.append(callback)

    def try_enter(self, job: ActiveJob) -> bool:
        """Give a prepared job its turn, unless it would have to wait. Either way, the job's end calls `leave`."""
        assert job.request is not None
        job.on_clean_up = self.leave
        if not (job.request.definition.is_exclusive or self._unsafe_count or self._line) and self._owed is None:
            self.running[job] = self._queue_groups.get(job.queue, 0) | _THREAD_SAFE
            return True
        groups = self.groups_of(job.request.definition, job.queue)
        if not self._fits(groups) or (self._line and groups != self._owed and not self._is_open()):
            return False
        self._enter(job, groups)
        return True

    def wait(self, job: ActiveJob) -> asyncio.Future[None]:
        """Put a job in line after `try_enter` has refused it. The future resolves at the job's turn."""
        assert job.request is not None
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._line[job] = self.groups_of(job.request.definition, job.queue), turn
        return turn

    def leave(self, job: ActiveJob) -> None:
        """Take back the turn or the place in line of a job whose handler has exited or will never be called."""
        if (groups := self.running.pop(job, None)) is None:
            if self._line.pop(job, None) is None:
                return
        elif not groups & _THREAD_SAFE:
            self._unsafe_count -= 1
            if self._alone_since is not None:
                elapsed_s, self._alone_since = SYSTEM_CLOCK.monotonic() - self._alone_since, None
                self._duration_s = max(elapsed_s, (3 * self._duration_s + elapsed_s) / 4)
        elif not self._line and self._owed is None and self.running:
            return
        if self._owed is not None and groups is not None and not self.running:
            self._expire_owed_in(_OWED_WHILE_IDLE_S)
        self._pass_turns()

    def give_up(self, job: ActiveJob) -> None:
        """Record that a job is about to be released because it has waited too long."""
        if job not in self._line:
            return
        groups, _ = self._line[job]
        self._duration_s = max(self._duration_s, _BUFFER_S)
        self._fetch_pause = self._fetch_pause or self._call_later(_FETCH_PAUSE_S, self._resume_fetching)
        if self._owed in (None, groups) and any(
            other != groups and not other & groups for other in self.running.values()
        ):
            self._owed = groups
            self._expire_owed_in(_OWED_S)

    def open_for(self, seconds: float) -> None:
        """Let the jobs that fit beside the running jobs overtake the others, since a running job waits for one."""
        self._open_until = SYSTEM_CLOCK.monotonic() + seconds
        for job, (groups, _) in list(self._line.items()):
            if self._fits(groups):
                self._grant(job)
        self._pass_turns()

    def fetch_limit(self, expected: Collection[int], unidentified: int, *, is_mixed: bool, may_prefetch: bool) -> int:
        """Return how many jobs to claim from a queue that has `def` tasks. Thread-safe.

        Args:
            expected: The groups of those tasks.
            unidentified: The number of claimed jobs whose task is not known yet.
            is_mixed: Whether jobs that need no turn may be next. The worker then claims one job at a time to find them.
            may_prefetch: Whether short jobs may be claimed ahead of their turn.
        """
        is_open = self._is_open()
        if 0 not in expected and (is_open or not self._line) and all(map(self._fits, expected)):
            return sys.maxsize
        is_paused, is_taken = self._fetch_pause is not None, self._alone_since is not None
        if self._owed is not None:
            is_missing = self._owed in expected and all(groups != self._owed for groups, _ in list(self._line.values()))
            free = int(is_missing and not (self.running and (is_paused or is_taken)))
        elif self.running and not is_taken:
            free = int(not self._line)  # If that job does not fit, its wait keeps further jobs from starting.
        else:
            ahead = int(_BUFFER_S / max(self._duration_s, 1e-6)) if may_prefetch and self.has_short_jobs else 0
            free = 1 + ahead - len(self.running) - len(self._line)
        if free > 0 or unidentified or is_paused or not (is_mixed or is_open):
            return max(0, free - unidentified)
        # While turns pass quickly, the queue moves anyway. Only look behind a waiting job if the queue has stalled.
        is_stalled = self._alone_since is None or SYSTEM_CLOCK.monotonic() - self._alone_since > _FETCH_PAUSE_S
        return int(is_stalled or not self._line)

    def close(self) -> None:
        """Cancel the timers."""
        self._listeners.clear()
        for timer in filter(None, (self._owed_timer, self._fetch_pause)):
            timer.cancel()

    def _is_open(self) -> bool:
        return bool(self._open_until and self.running) and SYSTEM_CLOCK.monotonic() < self._open_until

    def _fits(self, groups: int) -> bool:
        """Return whether a job may run beside the running jobs, and would not take a turn that is owed to others."""
        if not (self._owed is None or groups == self._owed or groups & self._owed or self._is_open()):
            return False
        if groups & _THREAD_SAFE and not self._unsafe_count:
            return True
        return all(groups & other for other in list(self.running.values()))

    def _enter(self, job: ActiveJob, groups: int) -> None:
        self.running[job] = groups
        self._unsafe_count += not groups & _THREAD_SAFE
        if not groups:
            self._alone_since, self._open_until = SYSTEM_CLOCK.monotonic(), 0.0
            if (callback := self.on_first_alone) is not None:
                self.on_first_alone = None
                callback()
        if groups == self._owed:
            self._owed = None

    def _grant(self, job: ActiveJob) -> None:
        groups, turn = self._line.pop(job)
        self._enter(job, groups)
        turn.set_result(None)

    def _pass_turns(self) -> None:
        while self._line:
            job = next(iter(self._line))
            if self._owed is not None:
                job = next((other for other, (groups, _) in self._line.items() if groups == self._owed), job)
            if not self._fits(self._line[job][0]):
                break
            self._grant(job)
        for callback in self._listeners:
            callback()

    def _expire_owed_in(self, seconds: float) -> None:
        if self._owed_timer is not None:
            self._owed_timer.cancel()
        self._owed_timer = self._call_later(seconds, self._expire_owed)

    def _expire_owed(self) -> None:
        # While a job runs alone, the released job is not claimed again. `leave` restarts the timer.
        if self._owed is not None and self._alone_since is None:
            self._owed = None
            self._pass_turns()

    def _resume_fetching(self) -> None:
        self._fetch_pause = None
        self._pass_turns()

    @staticmethod
    def _call_later(seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, callback, context=Context())
