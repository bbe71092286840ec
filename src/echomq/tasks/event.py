"""What happens to a job, as whoever follows it is told."""

from dataclasses import dataclass

from echomq.tasks.progress import parse_progress
from echomq.tasks.status import JobStatus

__all__ = ["JobChanged", "JobEvent", "JobLogged", "JobProgressed"]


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
