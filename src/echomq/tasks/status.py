"""Where a job stands, and the sentence that says so to a person.

What a task has told of its progress, taken apart: an event and a status say the same of it.

What happens to a job, as whoever follows it is told.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import NamedTuple, assert_never

import msgspec

from echomq.errors import parse_dead_reason
from echomq.protocol.ids import JobId

__all__ = [
    "JobChanged",
    "JobEvent",
    "JobLogged",
    "JobProgressed",
    "JobStage",
    "JobStatus",
    "Progress",
    "parse_progress",
]


class Progress(NamedTuple):
    """How far a job is, from 0 to 1, and what was told in words; None for what was not told.

    `value` is what a generator has yielded, as plain JSON values, where it was neither a share nor words.
    """

    fraction: float | None = None
    message: str | None = None
    value: object = None


_NOTHING = Progress()


def parse_progress(told: str | bytes | None) -> Progress:
    """Return what a `Context` or a generator has told; nothing for what another program has written there."""
    if told is None:
        return _NOTHING
    try:
        fields: object = msgspec.json.decode(told)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return _NOTHING
    if not isinstance(fields, dict):
        return _NOTHING
    fraction, message = fields.get("fraction"), fields.get("message")
    return Progress(
        fraction if isinstance(fraction, int | float) else None,
        message if isinstance(message, str) else None,
        fields.get("value"),
    )


class JobStage(StrEnum):
    """How far a job has come."""

    SCHEDULED = "scheduled"  # its time has not come: a delay, or the wait before the next attempt
    PENDING = "waiting"  # ready to run
    ACTIVE = "running"  # a worker has it
    AWAITING_CHILDREN = "awaiting_children"  # jobs that it depends on have not ended
    COMPLETED = "done"  # it was completed, and its result is kept
    DEAD = "dead"  # it has failed for good, and waits for somebody to look at it
    ABSENT = "gone"  # there is no job of this id: done without a kept result, removed, or never there
    UNKNOWN = "unknown"  # it is in no place where a job should be: `echomq queue repair`

    @property
    def is_terminal(self) -> bool:
        """Whether nothing more comes of it by itself."""
        return self in (JobStage.COMPLETED, JobStage.DEAD, JobStage.ABSENT)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """A job at one instant. What does not apply to its stage, or could not be told, is None. `str` is a sentence.

    `attempts` counts those begun; `due_at_ms` is when a scheduled job is due, `since_ms` when the running attempt
    began, in Unix ms of the server; `overdue_ms` is for how long it has been due. `ahead` is how many jobs are served
    before a waiting one in its lane, or among those in none; where `ahead_is_lower_bound` they are that many and more.
    `pauses` names what is paused and holds it up. `progress` is what the task has told last, `error` that of the last
    failed attempt. `unknown` is how often in a row, up to now, it was taken by workers that do not know its task.

    Of a job that could run and does not, `running` is how many jobs of its queue run, `workers` how many workers of
    tasks listen to the queue, and `server` where that is, for a person.
    """

    job_id: JobId
    state: JobStage
    queue: str | None = None
    attempts: int = 0
    lane: str | None = None
    due_at_ms: int | None = None
    overdue_ms: int | None = None
    started_at_ms: int | None = None
    ahead: int | None = None
    ahead_is_lower_bound: bool = False
    pauses: tuple[str, ...] = ()
    active_jobs: int | None = None
    workers: int | None = None
    server: str | None = None
    progress: bytes | None = None
    error: str | None = None
    unknown_task_count: int = 0

    @property
    def fraction(self) -> float | None:
        """How far the job is, from 0 to 1, as its task has told last."""
        return parse_progress(self.progress).fraction

    @property
    def message(self) -> str | None:
        """What its task has told last in words."""
        return parse_progress(self.progress).message

    @property
    def has_no_workers(self) -> bool:
        """Whether no worker serves its queue, as far as can be told: none listens, and no job of it runs."""
        return self.active_jobs == 0 and self.workers == 0

    def __str__(self) -> str:
        match self.state:
            case JobStage.SCHEDULED:
                return _with_error(_scheduled(self), self)
            case JobStage.PENDING:
                return _with_error(_waiting(self), self)
            case JobStage.ACTIVE:
                since = "" if self.started_at_ms is None else f" since {_instant(self.started_at_ms)}"
                return f"attempt {self.attempts} of it runs{since}"
            case JobStage.AWAITING_CHILDREN:
                return "it waits for jobs that it depends on"
            case JobStage.COMPLETED:
                return f"it was done by attempt {self.attempts}"
            case JobStage.DEAD:
                return _dead(self)
            case JobStage.ABSENT:
                return "there is no job of this id: it was done and its result is not kept, or it was removed"
            case JobStage.UNKNOWN:
                return "it is in no place where a job should be: `echomq queue repair` looks for such jobs"
            case _:
                assert_never(self.state)


def _scheduled(status: JobStatus) -> str:
    if status.overdue_ms is None:
        return f"it is scheduled for {_instant(status.due_at_ms)}"
    return f"it was due at {_instant(status.due_at_ms)}, {status.overdue_ms // 1000} s ago{_served(status)}"


def _waiting(status: JobStatus) -> str:
    where = "in no lane" if status.lane is None else f"in the lane {status.lane}"
    return f"it waits {where}{''.join(f', and {each} is paused' for each in status.pauses)}{_ahead(status)}"


def _ahead(status: JobStatus) -> str:
    """Say what is served before a waiting job, and who serves its queue."""
    match status.ahead:
        case None:
            return _served(status)
        case 0:
            return f", with no job ahead of it{_served(status)}"
        case ahead:
            more = " or more" if status.ahead_is_lower_bound else ""
            return f", with {ahead}{more} job{'' if ahead == 1 else 's'} ahead of it{_served(status)}"


def _served(status: JobStatus) -> str:
    """Say that nobody serves the queue of a job that could run, or that it looks so; nothing else."""
    if status.active_jobs != 0:
        return ""
    where = "" if status.server is None else f" on {status.server}"
    if status.workers is None:
        return f", and no job of the queue {status.queue} runs now{where}: does a worker serve it?"
    if status.workers:
        return ""
    start = f"`echomq worker module:app --queues {status.queue}`"
    return f", and no worker serves the queue {status.queue} now{where}: start one, as {start}"


def _dead(status: JobStatus) -> str:
    death = parse_dead_reason(status.error or "")
    if death is not None:
        return f"it {death.summary} ({_cut(death.detail)})"
    attempts = f"{status.attempts} attempt{'' if status.attempts == 1 else 's'}"
    return f"it is dead after {attempts} ({_cut(status.error or 'without an error')})"


def _with_error(sentence: str, status: JobStatus) -> str:
    """Add why a job that has been taken before has not ended."""
    if status.unknown_task_count:
        times = f"{status.unknown_task_count} time{'' if status.unknown_task_count == 1 else 's'}"
        return f"{sentence}, and workers that took it do not know its task ({times})"
    if not status.attempts or status.error is None:
        return sentence
    return f"{sentence}, after attempt {status.attempts} failed ({_cut(status.error)})"


def _instant(ms: int | None) -> str:
    if ms is None:
        return "later"
    try:
        return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except (ValueError, OverflowError, OSError):  # centuries away
        return f"{ms} ms since 1970"


def _cut(text: str) -> str:
    line = text.strip().splitlines()[0] if text.strip() else "without an error"
    return line if len(line) <= 200 else f"{line[:199]}…"


@dataclass(frozen=True, slots=True)
class JobChanged:
    """The job stands where `status` says: the first event, each change of its stage or its attempt, and the last.

    It is looked at twice a second, and at each other event; what passed by in between is left out: a job that ran for a
    moment may be told as waiting, and then as done.
    """

    status: JobStatus


@dataclass(frozen=True, slots=True)
class JobProgressed:
    """The task has told its progress, as text: what a `Context` and a generator write is a JSON object."""

    progress: str

    @property
    def fraction(self) -> float | None:
        """How far the job is, from 0 to 1, where that was told."""
        return parse_progress(self.progress).fraction

    @property
    def message(self) -> str | None:
        """What was told in words."""
        return parse_progress(self.progress).message

    @property
    def value(self) -> object:
        """What a generator has yielded, as plain JSON values, where it was neither a share nor words."""
        return parse_progress(self.progress).value


@dataclass(frozen=True, slots=True)
class JobLogged:
    """A line was written to the job's log. None for one too long to be told: `AsyncJobs.logs` has it."""

    line: str | None


JobEvent = JobChanged | JobProgressed | JobLogged
