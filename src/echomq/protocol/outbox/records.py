"""Records for relaying the rows of a transactional outbox."""

from enum import StrEnum

from msgspec import Struct

from echomq.protocol.ids import JobId


class StoredCall(Struct, frozen=True, array_like=True):
    """A call that has been encoded, so that any release can send it without knowing its options."""

    transition: str
    keys: list[bytes]
    args: list[bytes]


class MarkRule(StrEnum):
    """Which replies of the inner transition mean that the row has been sent."""

    NEVER = "never"
    """None, because more calls follow."""
    CREATED = "created"
    """An existing id belongs to another job, because this one was newly minted."""
    EXISTS = "exists"
    """An existing id is this job, because the caller chose it."""
    CANCEL = "cancel"
    """The row counts as sent without running the transition."""


class Relayed(Struct, frozen=True):
    """The row has been sent.

    Attributes:
        is_first: Whether this call has created the job, or has cancelled the row.
        duplicate_of: The job that held the unique key, or had the id, when the row was first sent.
    """

    is_first: bool
    duplicate_of: JobId | None = None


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
