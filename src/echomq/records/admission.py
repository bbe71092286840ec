"""What is admitted, and what admission answers."""

from msgspec import Struct

from echomq.ids import JobId

__all__ = [
    "Duplicate",
    "Enqueued",
    "NewJob",
    "Scheduled",
]


class NewJob(Struct, frozen=True, gc=False):
    """A job to admit. `max_attempts` is a cap of its own, None for the worker's default; `lane` is where it waits."""

    job_id: JobId
    payload: bytes
    max_attempts: int | None = None
    lane: str | None = None


class Enqueued(Struct, frozen=True, gc=False):
    """The job is admitted and ready to run."""

    job_id: JobId


class Scheduled(Struct, frozen=True, gc=False):
    """The job waits in `schedule` for its instant: newly admitted, or after a retry."""

    job_id: JobId


class Duplicate(Struct, frozen=True, gc=False):
    """A job of this id exists; nothing changed and the stored payload stays. A success for whoever repeats a call."""

    job_id: JobId
