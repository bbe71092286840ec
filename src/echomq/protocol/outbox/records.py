"""Records for `relay`, which sends an enqueue that was stored as a row of an SQL table, the transactional outbox.

The application writes the row in its own database transaction. After the commit, one or more clients send the row to
the server. The server *marks* the row as sent, so that sending it again does nothing.
"""

from enum import StrEnum

from msgspec import Struct

from echomq.protocol.ids import JobId


class StoredCall(Struct, frozen=True, array_like=True):
    """A call that has been encoded, so that any release of echomq can send it without knowing its options."""

    transition: str
    keys: list[bytes]
    args: list[bytes]


class MarkRule(StrEnum):
    """When `relay` marks a row as sent, after which sending it again does nothing."""

    NEVER = "never"
    """Do not mark the row yet, because it has further calls."""
    CREATED = "created"
    """Mark the row unless the job's id exists. The id was generated, so a job with that id is an unrelated one."""
    EXISTS = "exists"
    """Mark the row even if the job's id exists. The application chose the id, so a job with that id is the same job."""
    CANCEL = "cancel"
    """Mark the row without running its call, so that the job is never enqueued."""


class Relayed(Struct, frozen=True):
    """The row has been sent.

    Attributes:
        is_first: Whether this call has created the job, or has cancelled the row.
        duplicate_of: The job that held the unique key, or had the id, when the row was first sent.
        is_cancelled: Whether an earlier call has cancelled the row.
    """

    is_first: bool
    duplicate_of: JobId | None = None
    is_cancelled: bool = False


class NotRelayed(StrEnum):
    """Why a row has to be sent again."""

    LATE = "late"
    """The deadline has passed, so the row has to be read again."""
    BLOCKED = "blocked"
    """The row before it has not been sent."""
    ID_TAKEN = "id_taken"
    """Another job or workflow has its id."""


class Deferred(Struct, frozen=True):
    """The change will be made once its database transaction has committed, or when it leaves the outbox."""
