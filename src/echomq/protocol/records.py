"""The records that several families share. Each family has its own in its `records.py`.

Records are the immutable inputs and verdicts of transitions.

A verdict is a decoded reply. Expected outcomes such as `Stale` or `Gone` are verdicts rather than exceptions; handle
them with `match` and `assert_never`. Timestamps are Unix ms on the server clock unless stated otherwise.

Records are msgspec structs, which are far cheaper to define and to construct than frozen dataclasses. Those that are
created once per job opt out of garbage collection, since they cannot form cycles.
"""

from typing import NewType

from msgspec import Struct

from echomq.protocol.ids import JobId

Token = NewType("Token", int)
"""A fencing token: the attempt number, starting at 1. The server rejects writes that carry an outdated one."""


class Stale(Struct, frozen=True, gc=False):
    """The caller no longer holds the job: it was reaped, acknowledged or claimed again."""

    job_id: JobId


class Gone(Struct, frozen=True, gc=False):
    """The job does not exist. It may have been completed or removed."""

    job_id: JobId


class Corrupt(Struct, frozen=True):
    """The job's row, or a key of its lane or flow parent, is corrupt. `remove` can still delete the job."""

    job_id: JobId


class Paused(Struct, frozen=True):
    """The queue is paused."""


class Updated(Struct, frozen=True):
    """The job was updated."""

    job_id: JobId


class Absent(Struct, frozen=True):
    """The job does not exist."""

    job_id: JobId


class Drained(Struct, frozen=True):
    """`count` waiting jobs were deleted. Call again if `more` is true."""

    count: int
    more: bool
