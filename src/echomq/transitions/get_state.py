"""get_state: where a job is (protocol 4.18.7)."""

from functools import partial
from typing import Final

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.resp.reply import Reply
from echomq.states import JobState
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["GET_STATE", "get_state"]

GET_STATE = Transition(
    name="get_state",
    keys=("pending", "active", "schedule", "dead", "job"),
    args=("id",),
    idempotent=True,
    section="4.18.7",
)


_STATES: Final = {state.encode(): state for state in JobState}


def get_state(keys: QueueKeys, job_id: JobId) -> Call[JobState]:
    """Ask where a job is: the sets decide, lanes included, not the row.

    `UNKNOWN` means that the job has a row and stands in no set: `repair` finds such jobs. `ABSENT` means that it was
    completed or removed, or never admitted. Raises `WrongTypeError` when no set has it and the row is no hash. Safe to
    repeat.
    """
    return Call(
        GET_STATE,
        (keys.pending, keys.active, keys.schedule, keys.dead, keys.job(job_id)),
        (job_id,),
        partial(_answer, job_id),
        job_id,
    )


def _answer(job_id: JobId, reply: Reply) -> JobState:
    if isinstance(reply, bytes) and reply in _STATES:
        return _STATES[reply]
    raise reply_error(GET_STATE, job_id, reply)
