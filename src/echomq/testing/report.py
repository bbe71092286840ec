"""What a drain ran, and how each job ended."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from echomq.ids import JobId
from echomq.tasks import Task

__all__ = ["AttemptOutcome", "DrainReport", "DrainedAttempt"]


class AttemptOutcome(StrEnum):
    """What became of a job when its attempt ended."""

    COMPLETED = "completed"
    RETRIED = "retried"  # the attempt failed, and the job runs again after a while
    DEFERRED = "postponed"  # the job runs again after a while, and the attempt is not spent
    DEAD = "dead"
    RELEASED = "handed back"  # the drain was broken off: the job is ready again, and the attempt is not spent
    LOST = "refused"  # somebody else decides about the job, or it was removed while it ran


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainedAttempt:
    """One attempt that a drain ran.

    `task` is None where the payload names none. `error` is what its handler raised, and `error_text` what is stored of
    a failure. `retry_in_ms` is after how long the job runs again.
    """

    job_id: JobId
    queue: str
    lane: str | None
    task: str | None
    attempt: int
    outcome: AttemptOutcome
    result: bytes | None = None
    error: BaseException | None = None
    error_text: str | None = None
    retry_in_ms: int | None = None

    def __str__(self) -> str:
        again = "" if self.retry_in_ms is None else f", runs again in {self.retry_in_ms} ms"
        why = "" if self.error_text is None else f": {self.error_text.splitlines()[0]}"
        return (
            f"{self.task or 'a payload of no task'}, {self.job_id} attempt {self.attempt}: {self.outcome}{again}{why}"
        )


@dataclass(frozen=True, slots=True)
class DrainReport:
    """What a drain ran, in the order in which it ended."""

    attempts: tuple[DrainedAttempt, ...] = field(default=())

    def __len__(self) -> int:
        return len(self.attempts)

    def __iter__(self) -> Iterator[DrainedAttempt]:
        return iter(self.attempts)

    def __add__(self, other: "DrainReport") -> "DrainReport":
        return DrainReport(self.attempts + other.attempts)

    def __str__(self) -> str:
        return "\n".join(map(str, self.attempts)) or "nothing was ready"

    @property
    def outcomes(self) -> dict[AttemptOutcome, int]:
        """How many attempts ended in which way."""
        return dict(Counter(each.outcome for each in self.attempts))

    @property
    def errors(self) -> tuple[BaseException, ...]:
        """What handlers raised, but for their decisions (`snooze`, `retry`, `fail`)."""
        return tuple(each.error for each in self.attempts if each.error is not None)

    def for_task(self, task: Task[..., Any]) -> tuple[DrainedAttempt, ...]:
        """Return the attempts of one task."""
        return tuple(each for each in self.attempts if each.task == task.name)
