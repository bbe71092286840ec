"""Stored job states, and the names of a queue's sets and counters."""

from enum import StrEnum
from typing import Final, Self

from echomq.errors import InvalidOptionError


class StoredState(StrEnum):
    """The state of a job in the protocol, which only the low-level client returns. Applications see `JobState`.

    Attributes:
        PENDING: Ready and waiting for a worker.
        ACTIVE: Leased to a worker.
        SCHEDULED: Waiting for a due time: delayed, retrying, or suspended in a durable step.
        BLOCKED: Held back by a limit or a pause of its task or key.
        DEAD: Dead-lettered. It stays until it is reprocessed or deleted.
        AWAITING_CHILDREN: A parent job in a flow, whose child jobs have not finished.
        UNKNOWN: The job exists, but is in no set or has an unrecognized state.
        ABSENT: The job does not exist.
    """

    PENDING = "pending"
    ACTIVE = "active"
    SCHEDULED = "scheduled"
    BLOCKED = "blocked"
    DEAD = "dead"
    AWAITING_CHILDREN = "awaiting_children"
    UNKNOWN = "unknown"
    ABSENT = "absent"


class _NameEnum(StrEnum):
    """Accepts "scheduled" as an alias of "schedule", and lists the valid names on an error."""

    @classmethod
    def _missing_(cls, value: object) -> Self:
        if value == StoredState.SCHEDULED:
            return cls("schedule")
        raise InvalidOptionError(cls.__name__, value, f"one of {', '.join(cls)}")


class SetName(_NameEnum):
    """A set of jobs that can be browsed. The string "scheduled" converts to `SCHEDULE`."""

    PENDING = "pending"
    ACTIVE = "active"
    SCHEDULE = "schedule"
    DEAD = "dead"


class CountName(_NameEnum):
    """A set size or lifetime counter that `counts` can read."""

    PENDING = "pending"
    ACTIVE = "active"
    SCHEDULE = "schedule"
    DEAD = "dead"
    COMPLETED = "completed"
    FAILED = "failed"


SET_NAMES: Final = tuple(SetName)
COUNT_NAMES: Final = tuple(CountName)
