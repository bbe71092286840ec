"""The EchoMQ protocol: ids, keys, transitions and verdicts. Performs no network I/O.

This package exports what callers of the low-level clients in `echomq.client` need: the types that they construct, and
enough verdicts to tell the outcomes of each call apart. Everything else is imported from the module that defines it.

Each family of transitions has a folder with its handles (`calls.py`), its inputs and verdicts (`records.py`), its
scripts (`*.lua`) and the Lua fragments that only it uses (`lib/`). Shared fragments are in this package's `lib/`.

A handle validates its arguments and returns a `Call`, which decodes the server's reply into a verdict. It does no I/O,
so a `ValidationError` means that nothing was sent. Unless stated otherwise, batch sizes and limits range from 1 to
1000, and times are milliseconds on the server clock.

Terms (see also `docs/architecture.md`):

* A *transition* is one atomic server operation, such as `enqueue` or `complete`.
* Its *handle* is the function in `<family>/calls.py` that builds the `Call`. It is unrelated to `JobHandle`.
* Its *body* is the code that executes it: a Lua script or a C command.
* Its *verdict* is the decoded reply, such as `Completed` or `Stale`.
* A *lane* is a partition of a queue. The wire protocol calls it a group, hence the `g` in `gclaim` and `gpause`.
  The tests use two lanes, `RED` and `BLUE`.
* The *flat set* is the `pending` sorted set, which holds the ready jobs that have no lane.
* `claim` leases one job from the flat set. `take`, which workers use, leases a batch from the lanes and the flat set.
"""

from echomq.protocol.ack.records import Completed, Completion, Dead, Delayed, Released, Retention
from echomq.protocol.attempt.records import AttemptInfo, Extended, Logged, NotExtended
from echomq.protocol.claim.records import Claimed, ClaimedMany, Empty, Taken
from echomq.protocol.enqueue.records import (
    Children,
    Duplicate,
    Enqueued,
    FlowJob,
    JobOptions,
    NewJob,
    Scheduled,
    UniqueKey,
    UniqueRule,
)
from echomq.protocol.ids import BrandedId, JobId, Minter
from echomq.protocol.jobs.records import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Compensated,
    Locked,
    NotDead,
    NotScheduled,
    Promoted,
    Removed,
    Reprocessed,
    Rescheduled,
)
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.records import (
    AlreadyInLane,
    LaneInfo,
    LanePage,
    LaneUpdated,
    NotInLane,
    Reassigned,
    WaitingJobs,
    WaitingLane,
)
from echomq.protocol.maintenance.records import LanesIndexed, MiscountedLane, PromotedMany, Purged, Reaped, Repaired
from echomq.protocol.nodes.records import NodeLeased, NodeNotHeld, NodeReturned, NoNodeAvailable
from echomq.protocol.outbox.records import Deferred
from echomq.protocol.queries.records import (
    BrowsedJob,
    Counts,
    Logs,
    Metrics,
    Overview,
    Page,
    Position,
    StoredJob,
)
from echomq.protocol.queues.records import (
    ConcurrencyUpdated,
    HasActiveJobs,
    MoreToObliterate,
    NotPaused,
    Obliterated,
    Resumed,
)
from echomq.protocol.records import Absent, Corrupt, Drained, Gone, Paused, Stale, Token, Updated
from echomq.protocol.results.records import Failed, Finished, HistoryBatch, HistoryBatches, Waiting
from echomq.protocol.schedules.records import (
    DueSchedule,
    DueSchedules,
    FireDueResult,
    NewSchedule,
    Occurrence,
    OccurrenceOutcome,
    RepeatsFired,
    ScheduleChange,
    ScheduleCursor,
    ScheduleEarly,
    ScheduleFired,
    ScheduleGone,
    ScheduleMoved,
    SchedulePage,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StaleReferenceTime,
    StoredSchedule,
)
from echomq.protocol.states import CountName, JobState, SetName
from echomq.protocol.steps.records import JournalFull, SignalSent
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfireMode, MisfirePolicy, Trigger

__all__ = [
    "Absent",
    "AlreadyDead",
    "AlreadyInLane",
    "AttemptInfo",
    "BrandedId",
    "BrowsedJob",
    "CancelRequested",
    "Cancelled",
    "Children",
    "Claimed",
    "ClaimedMany",
    "Compensated",
    "Completed",
    "Completion",
    "ConcurrencyUpdated",
    "Corrupt",
    "CountName",
    "Counts",
    "Cron",
    "Dead",
    "Deferred",
    "Delayed",
    "Drained",
    "DstFoldPolicy",
    "DstGapPolicy",
    "DueSchedule",
    "DueSchedules",
    "Duplicate",
    "Empty",
    "Enqueued",
    "Every",
    "Extended",
    "Failed",
    "Finished",
    "FireDueResult",
    "FlowJob",
    "Gone",
    "HasActiveJobs",
    "HistoryBatch",
    "HistoryBatches",
    "JobId",
    "JobOptions",
    "JobState",
    "JournalFull",
    "LaneInfo",
    "LanePage",
    "LaneUpdated",
    "LanesIndexed",
    "Locked",
    "Logged",
    "Logs",
    "Metrics",
    "Minter",
    "MiscountedLane",
    "MisfireMode",
    "MisfirePolicy",
    "MoreToObliterate",
    "NewJob",
    "NewSchedule",
    "NoNodeAvailable",
    "NodeLeased",
    "NodeNotHeld",
    "NodeReturned",
    "NotDead",
    "NotExtended",
    "NotInLane",
    "NotPaused",
    "NotScheduled",
    "Obliterated",
    "Occurrence",
    "OccurrenceOutcome",
    "Overview",
    "Page",
    "Paused",
    "Position",
    "Promoted",
    "PromotedMany",
    "Purged",
    "QueueKeys",
    "Reaped",
    "Reassigned",
    "Released",
    "Removed",
    "Repaired",
    "RepeatsFired",
    "Reprocessed",
    "Rescheduled",
    "Resumed",
    "Retention",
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
    "Scheduled",
    "SetName",
    "SignalSent",
    "Stale",
    "StaleReferenceTime",
    "StoredJob",
    "StoredSchedule",
    "Taken",
    "Token",
    "Trigger",
    "UniqueKey",
    "UniqueRule",
    "Updated",
    "Waiting",
    "WaitingJobs",
    "WaitingLane",
]
