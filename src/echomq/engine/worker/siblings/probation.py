"""Finds out whether an added process cannot run a task, for example because the first process has locked a file.

`echomq worker` can add worker processes by itself. The processes of one command are called *siblings*, and each writes
its state to its own row of a table in shared memory (`table.py`). Each process has its own `Probation`.

A process that cannot run a task fails each job at once. It therefore always has a free slot, and would use up the
attempts of a whole backlog. To prevent that, every process but the first is *on probation* for each task, until it has
completed that task once.

After three different jobs of the task have failed, the process is *held*: it claims no jobs, and asks its siblings how
their next job of the task ends. The process resumes when a sibling answers, or after `_MAX_HOLD_MS`.

- If the sibling's job has failed, the task fails everywhere. The count of failures starts again.
- If the sibling's job has completed, an outage may just have ended, so this process's next job of the task decides. If
  that job fails too, the process is held for good, and the supervisor lets it finish its jobs and exit.

The process is also held when the same job fails in it twice, so that a sibling gets the job's next attempt. The first
process only looks at the outcomes of its jobs while a sibling asks for them.

The same problem can follow a restart with `USR2`, which starts a new process while the old one, its *predecessor*, is
still finishing its jobs and has the lock. After three such failures, the new process is held until the predecessor has
exited, but only once and for at most 30 seconds.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final
from zlib import crc32

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.worker.attempt.outcome import AckAction, BuryAction, RetryAction, is_cancellation
from echomq.engine.worker.consumer import QueueConsumer
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.log import LOG
from echomq.engine.worker.siblings.table import (
    FAILING_TASK,
    HAS_FAILED_PROBATION,
    HAS_PREDECESSOR,
    REPORTED_IS_COMPLETED,
    REPORTED_START_MS,
    REPORTED_TASK,
    Siblings,
)
from echomq.protocol import Completion
from echomq.protocol.ids import JobId

_MAX_FIRST_FAILURES: Final = 3
_MAX_HOLD_MS: Final = 5_000
"""The hold needs a limit, because the siblings might never get a job of the failing task.

This time is long enough for a retry with the default backoff.
"""
_MAX_PREDECESSOR_HOLD_MS: Final = 30_000
"""This hold needs a limit too: the task may fail for another reason, and the predecessor's jobs may take hours."""


@dataclass(slots=True)
class _Failures:
    """The failures of a task that this process has never completed. The times are on the monotonic clock.

    Attributes:
        since_ms: When the first job failed, or a sibling last answered. Only jobs that start later give an answer.
        starts: When each of the first few failed jobs started. A batch's jobs have the same start, and count as one.
        completed_elsewhere_ms: When this process learned that a sibling has completed the task.
    """

    since_ms: int
    starts: dict[JobId, float] = field(default_factory=dict)
    completed_elsewhere_ms: float = inf

    @property
    def are_enough(self) -> bool:
        return len(set(self.starts.values())) >= _MAX_FIRST_FAILURES


class Probation:
    """Applies the rules above to this process's jobs, and answers the questions of its siblings."""

    def __init__(self, siblings: Siblings, consumers: Sequence[QueueConsumer]) -> None:
        self._siblings = siblings
        self._own = siblings.own
        self._consumers = consumers
        self._is_added = siblings.may_grow and siblings.number > 1
        self._may_wait_for_predecessor = bool(self._own[HAS_PREDECESSOR])
        self._completed: set[str] = set()
        self._failures: dict[int, _Failures] = {}  # By the checksum of the task.
        self._asked: set[int] = set()  # The checksums of the tasks that siblings are failing.
        self._held_until_ms: float | None = None
        self.update()

    def update(self) -> None:
        """Read the siblings' questions and answers. Call this several times a second while there are siblings."""
        others, now_ms = self._siblings.others(), SYSTEM_CLOCK.monotonic_ms()
        self._asked = {row[FAILING_TASK] for row in others} - {0}
        is_hold_over = self._held_until_ms is not None and now_ms >= self._held_until_ms
        if self._may_wait_for_predecessor and (is_hold_over or not self._own[HAS_PREDECESSOR]):
            self._may_wait_for_predecessor = False
            self._failures.clear()
            self._hold(None)
        is_watching = self._is_added or self._may_wait_for_predecessor or self._asked
        for consumer in self._consumers:
            consumer.run_queue.on_outcome = self._record if is_watching else None
        if self._own[HAS_FAILED_PROBATION]:
            return
        if checksum := self._own[FAILING_TASK]:
            # This process is waiting for an answer. Ignore a sibling's job that started before the failures, because
            # that job may already have been past the point at which the task now fails.
            failures = self._failures[checksum]
            recent = [row for row in others if row[REPORTED_START_MS] > failures.since_ms]
            answers = [row for row in recent if row[REPORTED_TASK] == checksum]
            if any(row[REPORTED_IS_COMPLETED] for row in answers):
                failures.completed_elsewhere_ms = failures.since_ms = now_ms
                self._stop_asking()
            elif answers:
                del self._failures[checksum]
                self._stop_asking()
        if is_hold_over:
            self._hold(None)

    def _record(self, job: ActiveJob, action: AckAction) -> None:
        """Handle the outcome of one of this process's jobs: answer the siblings, and update the task's probation."""
        task, is_completed = job.task_name, type(action) is Completion
        is_on_probation = (self._is_added or self._may_wait_for_predecessor) and task not in self._completed
        if not (is_on_probation or self._asked) or self._own[HAS_FAILED_PROBATION]:
            return
        is_failed = isinstance(action, RetryAction | BuryAction) and not is_cancellation(action)
        if not (is_completed or is_failed) or not job.has_started or job.started_at is None:
            return
        checksum = crc32(task.encode())
        # Answer a sibling's question. A process on probation does not report failures. Otherwise two added processes
        # that both cannot run the task would take each other's failures for an outage.
        if checksum in self._asked and (is_completed or not is_on_probation):
            self._own[REPORTED_TASK], self._own[REPORTED_IS_COMPLETED] = checksum, is_completed
            self._own[REPORTED_START_MS] = int(job.started_at * 1000)
        # A task with `executor="process"` passes even if it fails. It runs in a subprocess in any case, so having fewer
        # worker processes would not help.
        if is_on_probation and (is_completed or job.is_process_task):
            self._completed.add(task)
            self._failures.pop(checksum, None)
            if self._own[FAILING_TASK] == checksum:
                self._stop_asking()
        elif is_on_probation:
            self._record_failure(job, checksum, job.started_at)

    def _record_failure(self, job: ActiveJob, checksum: int, started_at: float) -> None:
        """Count a failure of a task that is on probation, and hold the process if the rules call for that."""
        now_ms = SYSTEM_CLOCK.monotonic_ms()
        failures = self._failures.setdefault(checksum, _Failures(now_ms))
        is_repeated = job.job_id in failures.starts
        if not failures.are_enough:
            failures.starts[job.job_id] = started_at
        needs_answer = failures.are_enough and failures.completed_elsewhere_ms == inf
        if self._may_wait_for_predecessor:
            if failures.are_enough and self._held_until_ms is None:
                LOG.warning(
                    "Task %s has only failed in this new worker process, which now waits for the old one to exit."
                    " If the task needs something that only one process can have, such as a file lock,"
                    " pass --max-draining 0.",
                    job.task_name,
                )
                self._hold(now_ms + _MAX_PREDECESSOR_HOLD_MS)
        elif failures.are_enough and started_at * 1000 >= failures.completed_elsewhere_ms:
            LOG.warning("Task %s has only failed in this worker process, while another completes it", job.task_name)
            self._own[FAILING_TASK], self._own[HAS_FAILED_PROBATION] = 0, True
            self._hold(inf)
        elif (needs_answer or is_repeated) and self._held_until_ms is None:
            self._own[FAILING_TASK] = checksum
            self._hold(now_ms + _MAX_HOLD_MS)

    def _stop_asking(self) -> None:
        self._own[FAILING_TASK] = 0
        self._hold(None)

    def _hold(self, until_ms: float | None) -> None:
        """Claim no jobs until this time. None ends the hold."""
        self._held_until_ms = until_ms
        for consumer in self._consumers:
            consumer.run_queue.set_held(is_held=until_ms is not None)
            if until_ms is not None:
                consumer.fetcher.end_long_poll()
