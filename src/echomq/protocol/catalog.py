"""The list of all transitions. Each has a handle, a Lua script and an implementation in the model."""

from typing import Final

from echomq.protocol.call import Transition
from echomq.protocol.transitions.ack import COMPLETE, COMPLETE_MANY, COMPLETE_RECORDED, DELAY, RELEASE, RETRY
from echomq.protocol.transitions.attempt import (
    ADD_LOG,
    EXTEND,
    EXTEND_MANY,
    GET_ATTEMPT_INFO,
    MARK_STARTED,
    SAVE_CHECKPOINT,
    UPDATE_PROGRESS,
)
from echomq.protocol.transitions.audit import APPEND_AUDIT, READ_AUDIT
from echomq.protocol.transitions.backlog import GET_MAX_BACKLOG, SET_MAX_BACKLOG
from echomq.protocol.transitions.claim import CLAIM, CLAIM_MANY, GBCLAIM, GCLAIM, GWCLAIM, TAKE, WAKE
from echomq.protocol.transitions.enqueue import ENQUEUE, ENQUEUE_FLOW, ENQUEUE_MANY, GENQUEUE, SCHEDULE
from echomq.protocol.transitions.events import PUBLISH_EVENTS
from echomq.protocol.transitions.firing import DUE_SCHEDULES, FIRE_REPEATS, FIRE_SCHEDULE, RUN_SCHEDULE
from echomq.protocol.transitions.flows import GET_CHILDREN
from echomq.protocol.transitions.history import READ_HISTORY, SAVE_FAILURES
from echomq.protocol.transitions.jobs import (
    CANCEL,
    PROMOTE_NOW,
    REMOVE,
    REPROCESS,
    REPROCESS_MANY,
    RESCHEDULE,
    UPDATE_DATA,
)
from echomq.protocol.transitions.lanes import DEPTH, GDRAIN, GLIMIT, GPAUSE, GREASSIGN, GRESUME, GWEIGHT, LANES, WAITING
from echomq.protocol.transitions.limits import GET_LIMITS, PAUSE_FOR, RECHECK_LANES, SET_LANE_LIMITS, SET_LIMITS
from echomq.protocol.transitions.maintenance import GREAP_GROUP, PROMOTE, PURGE, REAP, REPAIR
from echomq.protocol.transitions.monitoring import (
    LIST_QUEUES,
    LIST_WORKERS,
    READ_REPORTS,
    READ_SERIES,
    RECORD_SERIES,
    REGISTER_QUEUES,
    REMOVE_WORKER,
    REPORT_WORKER,
    UNREGISTER_QUEUE,
)
from echomq.protocol.transitions.nodes import LEASE_NODE, RETURN_NODE
from echomq.protocol.transitions.queries import (
    BROWSE,
    COUNTS,
    GET_JOB,
    GET_POSITION,
    GET_STATE,
    GET_SUMMARIES,
    LOGS,
    METRICS,
    OVERVIEW,
)
from echomq.protocol.transitions.queues import (
    DRAIN,
    IS_PAUSED,
    OBLITERATE,
    PAUSE,
    RESUME,
    SET_CONCURRENCY,
    SHARD_COUNTS,
)
from echomq.protocol.transitions.results import GET_RESULT, WATCH_MANY
from echomq.protocol.transitions.schedules import (
    LIST_SCHEDULES,
    PAUSE_SCHEDULE,
    REGISTER_SCHEDULE,
    REMOVE_SCHEDULE,
    RESUME_SCHEDULE,
)

__all__ = ["TRANSITIONS"]

TRANSITIONS: Final[tuple[Transition, ...]] = (
    ADD_LOG,
    APPEND_AUDIT,
    MARK_STARTED,
    BROWSE,
    CANCEL,
    CLAIM,
    CLAIM_MANY,
    COMPLETE,
    COMPLETE_MANY,
    COMPLETE_RECORDED,
    COUNTS,
    DELAY,
    DEPTH,
    DRAIN,
    DUE_SCHEDULES,
    ENQUEUE,
    ENQUEUE_FLOW,
    ENQUEUE_MANY,
    EXTEND,
    EXTEND_MANY,
    FIRE_REPEATS,
    FIRE_SCHEDULE,
    GBCLAIM,
    GCLAIM,
    GDRAIN,
    GENQUEUE,
    GET_CHILDREN,
    GET_JOB,
    GET_MAX_BACKLOG,
    GET_LIMITS,
    GET_POSITION,
    GET_RESULT,
    GET_STATE,
    GET_SUMMARIES,
    GLIMIT,
    GPAUSE,
    GREAP_GROUP,
    GREASSIGN,
    GRESUME,
    GWCLAIM,
    GWEIGHT,
    IS_PAUSED,
    LANES,
    LEASE_NODE,
    LIST_QUEUES,
    LIST_SCHEDULES,
    LIST_WORKERS,
    LOGS,
    METRICS,
    OBLITERATE,
    OVERVIEW,
    PAUSE,
    PAUSE_FOR,
    PAUSE_SCHEDULE,
    PROMOTE,
    PROMOTE_NOW,
    PUBLISH_EVENTS,
    PURGE,
    READ_AUDIT,
    READ_HISTORY,
    READ_REPORTS,
    READ_SERIES,
    REAP,
    RECHECK_LANES,
    RECORD_SERIES,
    REGISTER_QUEUES,
    REGISTER_SCHEDULE,
    RELEASE,
    REMOVE,
    REMOVE_SCHEDULE,
    REMOVE_WORKER,
    REPAIR,
    REPORT_WORKER,
    REPROCESS,
    REPROCESS_MANY,
    RESCHEDULE,
    RESUME,
    RESUME_SCHEDULE,
    RETRY,
    RETURN_NODE,
    GET_ATTEMPT_INFO,
    RUN_SCHEDULE,
    SAVE_CHECKPOINT,
    SAVE_FAILURES,
    SCHEDULE,
    SET_CONCURRENCY,
    SET_MAX_BACKLOG,
    SET_LANE_LIMITS,
    SET_LIMITS,
    SHARD_COUNTS,
    TAKE,
    UNREGISTER_QUEUE,
    UPDATE_DATA,
    UPDATE_PROGRESS,
    WAITING,
    WAKE,
    WATCH_MANY,
)
