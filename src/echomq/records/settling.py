"""How an attempt ends, and what its holder is told."""

from dataclasses import dataclass

from msgspec import Struct

from echomq.ids import JobId
from echomq.records.claiming import Token

__all__ = [
    "Completed",
    "Completion",
    "Corrupt",
    "Dead",
    "Delayed",
    "Extended",
    "Gone",
    "NotExtended",
    "Released",
    "Stale",
]


class Completion(Struct, frozen=True, gc=False):
    """An ending to report: the job is done. With `result_ttl_ms` the result is kept for that long."""

    job_id: JobId
    token: Token
    result: bytes | None = None
    result_ttl_ms: int | None = None


class Completed(Struct, frozen=True, gc=False):
    """The job is done and its row deleted."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Dead:
    """The job has no attempts left, or was to have no more, and lies in `dead` with its error."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Released:
    """The job is ready again, and the attempt does not count against its cap."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Delayed:
    """The job was postponed by its holder."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Extended:
    """The lease was moved forward."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class NotExtended:
    """The ids of a batch whose lease could not be extended: stale, gone, or not leased. Empty: all were."""

    job_ids: tuple[JobId, ...]


class Stale(Struct, frozen=True, gc=False):
    """The token is not the current one, or the job is no longer leased: somebody else decides about it now. Stop."""

    job_id: JobId


class Gone(Struct, frozen=True, gc=False):
    """There is no such job (any more): it was completed or removed."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Corrupt:
    """Another program damaged the job's row, or a key of its group or flow parent. `remove` clears the job away."""

    job_id: JobId
