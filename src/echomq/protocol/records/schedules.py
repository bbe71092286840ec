"""Schedules: what a program declares, what is stored, and what their transitions answer (docs/wire.md, Schedules).

A *tick* is an instant at which a schedule is due, an *occurrence* the job that is inserted for it.
"""

from dataclasses import dataclass
from enum import StrEnum
from itertools import islice

from echomq.errors import ServerError
from echomq.protocol.ids import JobId
from echomq.protocol.timing import DEFAULT_MISFIRE_POLICY, MisfirePolicy, Trigger

__all__ = [
    "DueSchedule",
    "DueSchedules",
    "FireDueResult",
    "NewSchedule",
    "Occurrence",
    "OccurrenceOutcome",
    "RepeatsFired",
    "ScheduleChange",
    "ScheduleCursor",
    "ScheduleEarly",
    "ScheduleFired",
    "ScheduleGone",
    "ScheduleMoved",
    "SchedulePage",
    "SchedulePaused",
    "ScheduleRegistered",
    "ScheduleRemoved",
    "ScheduleResumed",
    "StaleReferenceTime",
    "StoredSchedule",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewSchedule:
    """A schedule to register. Each occurrence has this payload, lane and cap of attempts.

    Unless `overlaps`, a tick gets no occurrence while the job of the last one waits or runs. `source` says which code
    declares it, 1 to 128 printable ASCII characters without spaces; None: none does.
    """

    name: str
    trigger: Trigger
    payload: bytes
    lane: str | None = None
    max_attempts: int | None = None
    misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY
    overlaps: bool = True
    source: str | None = None


class ScheduleChange(StrEnum):
    """What a registration did."""

    CREATED = "created"
    KEPT = "kept"
    """Nothing was changed."""
    UPDATED = "updated"
    """Other fields than those of the timing were changed; the next run stays."""
    RETIMED = "retimed"
    """The next run was computed anew."""


@dataclass(frozen=True, slots=True)
class ScheduleRegistered:
    """The schedule stands as declared. `next_at_ms` is None while it is paused."""

    name: str
    change: ScheduleChange
    next_at_ms: int | None


@dataclass(frozen=True, slots=True)
class StaleReferenceTime:
    """The instants given were not computed from the server's now, which is `now_ms`: compute them again after it.

    Nothing was changed. `AsyncSchedules` does this by itself.
    """

    name: str
    now_ms: int


@dataclass(frozen=True, slots=True)
class ScheduleRemoved:
    """The schedule is deleted. Jobs that it has inserted stay."""

    name: str


@dataclass(frozen=True, slots=True)
class ScheduleGone:
    """There is no such schedule."""

    name: str


@dataclass(frozen=True, slots=True)
class SchedulePaused:
    """The schedule is paused, since now or since earlier."""

    name: str


@dataclass(frozen=True, slots=True)
class ScheduleResumed:
    """The schedule is not paused (any more)."""

    name: str
    next_at_ms: int


class OccurrenceOutcome(StrEnum):
    """What became of a tick that was to be fired."""

    ENQUEUED = "enqueued"
    DUPLICATE = "duplicate"
    """A job of this id exists; nothing of it is changed."""
    OVERLAP = "overlap"
    """The job of the last occurrence waits or runs still, and the schedule does not overlap: no job was inserted."""
    DEAD = "dead"
    """The lane is damaged, so the job lies in dead with the reason; reprocess it when the lane is mended."""


@dataclass(frozen=True, slots=True)
class Occurrence:
    """A tick that was fired, under the id that was given for it."""

    job_id: JobId
    tick_ms: int
    outcome: OccurrenceOutcome = OccurrenceOutcome.ENQUEUED


@dataclass(frozen=True, slots=True)
class ScheduleFired:
    """The schedule was due, and went on to `next_at_ms`, which can be due as well when ids were short.

    `dropped` ticks got no occurrence by the policy for missed ones.
    """

    name: str
    occurrences: tuple[Occurrence, ...]
    dropped: int
    next_at_ms: int


@dataclass(frozen=True, slots=True)
class ScheduleMoved:
    """The schedule is not due at that instant: another worker fired it, or somebody changed it. Nothing was changed."""

    name: str


@dataclass(frozen=True, slots=True)
class ScheduleEarly:
    """A tick that was to be fired is later than the server's now. Nothing was changed."""

    name: str
    now_ms: int


@dataclass(frozen=True, slots=True)
class DueSchedule:
    """A schedule that is due, with what decides about its ticks."""

    name: str
    due_at_ms: int
    trigger: Trigger
    misfire: MisfirePolicy


@dataclass(frozen=True, slots=True)
class DueSchedules:
    """The schedules that are due at the server's `now_ms`, the longest due first.

    `next_at_ms` is the first run that is not among them: not later than now, ask again; None, there is none. `broken`
    ones were set aside. Each of `unreadable` has a cron text or zone that this program does not know, and why; others
    may. `repeats` is how many repeatables of other speakers are due: `fire_repeats`.
    """

    now_ms: int
    schedules: tuple[DueSchedule, ...]
    next_at_ms: int | None
    corrupt: tuple[str, ...] = ()
    unreadable: tuple[tuple[str, str], ...] = ()
    repeats: int = 0


@dataclass(frozen=True, slots=True)
class ScheduleCursor:
    """A place in the list of schedules, which holds when the schedule itself is gone: ask for what comes after it."""

    score: bytes
    name: bytes


@dataclass(frozen=True, slots=True)
class FireDueResult:
    """What a step of firing did. `fired` are the schedules that this caller has fired; others may have been quicker.

    `more`: others are due, call again. `next_at_ms` is the next run that is known, None without one, and `now_ms` the
    server's clock before the step. `failed` ones were refused by the server and are due still. `broken`, `unreadable`
    and `repeats` as in `DueSchedules`. `left` is the place of the last one that the caller did not want, None without
    any: go on after it, or they are met again.
    """

    fired: tuple[ScheduleFired, ...]
    more: bool
    now_ms: int
    next_at_ms: int | None
    failed: tuple[tuple[str, ServerError], ...] = ()
    corrupt: tuple[str, ...] = ()
    unreadable: tuple[tuple[str, str], ...] = ()
    repeats: int = 0
    cursor: ScheduleCursor | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSchedule:
    """A schedule as it is stored.

    `next_at_ms` is None while it is paused, and when it was set aside as broken. Of a broken one `fault` says what is
    wrong, and `timing` and `payload` can be None; so they are of a text or zone that this program does not know.
    `fires` occurrences were inserted, the last one as `last_job`, for the tick `last_tick_ms`, at `last_at_ms`;
    `dropped` ticks got none. The code `source` declares it, and did so last at `declared_at_ms`; None: no code does.
    """

    name: str
    next_at_ms: int | None
    trigger: Trigger | None
    payload: bytes | None
    lane: str | None = None
    max_attempts: int | None = None
    misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY
    overlaps: bool = True
    paused: bool = False
    fires: int = 0
    dropped: int = 0
    last_job_id: JobId | None = None
    last_tick_ms: int | None = None
    last_at_ms: int | None = None
    source: str | None = None
    declared_at_ms: int | None = None
    error: str | None = None

    def next_runs(self, count: int = 5, *, after_ms: int | None = None) -> tuple[int, ...]:
        """Return the next runs, in Unix ms of the server's clock, the first one being `next_at_ms`.

        None while it is paused or broken. The first can be past: it is due. With `after_ms` those that are later than
        that instant, as far as the timing says, paused or not.
        """
        if self.trigger is None:
            return ()
        if after_ms is not None:
            return tuple(islice(self.trigger.runs_after(after_ms), count))
        if self.next_at_ms is None:
            return ()
        return (self.next_at_ms, *islice(self.trigger.runs_after(self.next_at_ms), count - 1))[:count]


@dataclass(frozen=True, slots=True)
class SchedulePage:
    """A slice of the schedules, the soonest first. `now_ms` is the server's now. Ask on with `after`, until None."""

    schedules: tuple[StoredSchedule, ...]
    now_ms: int
    after: ScheduleCursor | None


@dataclass(frozen=True, slots=True)
class RepeatsFired:
    """The repeatables of other speakers that were due, each with its occurrence.

    `more`: others are due, call again. `broken` ones cannot be fired, and were left as they are.
    """

    occurrences: tuple[tuple[bytes, JobId], ...]
    more: bool
    corrupt: tuple[bytes, ...] = ()
