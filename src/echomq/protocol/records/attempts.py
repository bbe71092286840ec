"""Attempts that are leased, and what claims answer when there are none.

How an attempt ends, and what its holder is told.
"""

from dataclasses import dataclass
from typing import NewType

from msgspec import Struct

from echomq.protocol.ids import JobId

__all__ = [
    "Claimed",
    "ClaimedMany",
    "Completed",
    "Completion",
    "Corrupt",
    "Dead",
    "Delayed",
    "Empty",
    "Extended",
    "Gone",
    "LongPollResult",
    "NotExtended",
    "Paused",
    "Released",
    "Stale",
    "Taken",
    "Token",
]


Token = NewType("Token", int)
"""The attempt's number, from 1 on: the fencing token that each ending of a run carries (protocol 2.4)."""


class Claimed(Struct, frozen=True, gc=False):
    """One attempt of a job, leased to the caller. `payload` is None only if another speaker lost it.

    `lane` is the lane that it was served from, None for the flat set.
    """

    job_id: JobId
    payload: bytes | None
    token: Token
    lane: str | None = None


@dataclass(frozen=True, slots=True)
class Empty:
    """Nothing is ready."""


@dataclass(frozen=True, slots=True)
class Paused:
    """The queue is paused, and nothing was touched."""


@dataclass(frozen=True, slots=True)
class ClaimedMany:
    """Attempts leased on one common deadline, in mint order; possibly none.

    `left` is how many ids are still ready in the flat set. `broken` are ids whose row is no hash: they were moved to
    `dead`, for somebody to look at.
    """

    jobs: tuple[Claimed, ...]
    remaining: int
    corrupt: tuple[JobId, ...] = ()


@dataclass(frozen=True, slots=True)
class Taken:
    """Attempts leased on one common deadline, in the order of the rota; possibly none.

    `more` says that more could be served at once: take again when a slot is free. `full` says that the queue's ceiling
    left no room, and nothing was looked at. `due` says that scheduled jobs are due or leases have lapsed now: promote
    and reap. Else `wait_ms` is how long the caller may park: until the next of these, if it is the one that watches for
    it, or as long as it offered. `broken` are ids that were moved to `dead`, for somebody to look at.
    """

    jobs: tuple[Claimed, ...]
    more: bool
    full: bool
    due: bool
    wait_ms: int
    corrupt: tuple[JobId, ...] = ()


@dataclass(frozen=True, slots=True)
class LongPollResult:
    """What a take that may wait on the server was answered.

    `answer` None: nothing came in its time, or the wait was ended from outside. Ask again; what is due is told then.
    `waited_ms` is for how long it waited on the server, 0 when it was answered at once. `may_wait` False: the server
    does not let this caller wait, so asking again at once would only keep both busy.
    """

    verdict: Taken | Paused | None
    waited_ms: int
    can_block: bool = True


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
