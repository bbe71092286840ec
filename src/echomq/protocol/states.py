"""Job states and the transitions between them. `tools/tables.py` generates docs/protocol/states.md from this."""

from enum import StrEnum
from typing import Final, Self

from echomq.errors import InvalidOptionError

__all__ = ["COUNT_NAMES", "SET_NAMES", "STATE_CHANGES", "CountName", "JobState", "SetName"]


class JobState(StrEnum):
    """The state of a job.

    Attributes:
        PENDING: Ready and waiting for a worker.
        ACTIVE: Leased to a worker.
        SCHEDULED: Waiting for a delay or retry backoff to elapse.
        DEAD: Dead-lettered. It stays until it is reprocessed or deleted.
        AWAITING_CHILDREN: A flow parent whose children have not finished.
        UNKNOWN: The job exists, but is in no set or has an unrecognized state.
        ABSENT: The job does not exist.
        COMPLETED: The job succeeded and its result is still stored.
    """

    PENDING = "pending"
    ACTIVE = "active"
    SCHEDULED = "scheduled"
    DEAD = "dead"
    AWAITING_CHILDREN = "awaiting_children"
    UNKNOWN = "unknown"
    ABSENT = "absent"
    COMPLETED = "completed"  # Never stored or sent: `JobHandle.status` infers it from a stored result.

    @property
    def is_terminal(self) -> bool:
        """Whether the job is completed, dead or absent, and so will not run again on its own."""
        return self in (JobState.COMPLETED, JobState.DEAD, JobState.ABSENT)


class _NameEnum(StrEnum):
    """Accepts "scheduled" as an alias of "schedule", and lists the valid names on an error."""

    @classmethod
    def _missing_(cls, value: object) -> Self:
        if value == JobState.SCHEDULED:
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

# (from, transition, to), where None means that the job does not exist.
STATE_CHANGES: Final[tuple[tuple[JobState | None, str, JobState | None], ...]] = (
    (None, "enqueue", JobState.PENDING),
    (None, "enqueue_many", JobState.PENDING),
    (None, "enqueue_flow", JobState.PENDING),
    (None, "enqueue_flow", JobState.AWAITING_CHILDREN),
    (None, "schedule", JobState.SCHEDULED),
    (None, "fire_schedule", JobState.PENDING),
    (None, "fire_schedule", JobState.DEAD),  # the lane is corrupt
    (None, "run_schedule", JobState.PENDING),
    (None, "fire_repeats", JobState.PENDING),
    (JobState.PENDING, "claim", JobState.ACTIVE),
    (JobState.PENDING, "claim_many", JobState.ACTIVE),
    (JobState.PENDING, "complete", None),  # a late ack of a reaped job that is still unclaimed
    (JobState.PENDING, "complete_many", None),
    (JobState.PENDING, "complete_recorded", None),
    (JobState.PENDING, "retry", JobState.SCHEDULED),
    (JobState.PENDING, "retry", JobState.DEAD),
    (JobState.PENDING, "delay", JobState.SCHEDULED),
    (JobState.PENDING, "drain", None),
    (JobState.ACTIVE, "complete", None),
    (JobState.ACTIVE, "complete_many", None),
    (JobState.ACTIVE, "complete_recorded", None),
    (JobState.ACTIVE, "retry", JobState.SCHEDULED),
    (JobState.ACTIVE, "retry", JobState.DEAD),
    (JobState.ACTIVE, "release", JobState.PENDING),
    (JobState.ACTIVE, "delay", JobState.SCHEDULED),
    (JobState.ACTIVE, "await_workflow", JobState.AWAITING_CHILDREN),
    (JobState.ACTIVE, "await_workflow", JobState.PENDING),  # the workflow has already ended
    (JobState.ACTIVE, "extend", JobState.ACTIVE),
    (JobState.ACTIVE, "extend_many", JobState.ACTIVE),
    (JobState.ACTIVE, "reap", JobState.PENDING),
    (JobState.ACTIVE, "reap", JobState.DEAD),
    (JobState.SCHEDULED, "promote", JobState.PENDING),
    (JobState.SCHEDULED, "promote_now", JobState.PENDING),
    (JobState.SCHEDULED, "reschedule", JobState.SCHEDULED),
    (JobState.SCHEDULED, "drain", None),
    (JobState.DEAD, "reprocess", JobState.PENDING),
    (JobState.DEAD, "reprocess_many", JobState.PENDING),
    (JobState.DEAD, "purge", None),
    (JobState.PENDING, "cancel", None),
    (JobState.SCHEDULED, "cancel", None),
    (JobState.ACTIVE, "cancel", JobState.ACTIVE),  # only requests cancellation
    (JobState.PENDING, "remove", None),
    (JobState.ACTIVE, "remove", None),
    (JobState.SCHEDULED, "remove", None),
    (JobState.DEAD, "remove", None),
)
