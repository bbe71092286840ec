"""logs: a slice of a job's log (ours, docs/wire.md)."""

from functools import partial

from echomq.batches import MAX_BATCH_SIZE
from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, Logs
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_number

__all__ = ["LOGS", "logs"]

LOGS = Transition(
    name="logs",
    keys=("job", "logs"),
    args=("start", "count"),
    idempotent=True,
    section="ours",
)


def logs(keys: QueueKeys, job_id: JobId, *, start: int = 0, count: int = 1000) -> Call[Logs | Gone]:
    """Read up to `count` lines of a job's log, 1 to 1000, from line `start` on; 0 is the oldest that is kept.

    On `Gone`, there is no such job, and its log is deleted. Safe to repeat.
    """
    args = (check_number("start", start), check_number("count", count, minimum=1, maximum=MAX_BATCH_SIZE))
    return Call(LOGS, (keys.job(job_id), keys.job_logs(job_id)), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Logs | Gone:
    match reply:
        case [b"logs", int(total), list(lines)] if all(isinstance(line, bytes) for line in lines):
            return Logs(tuple(lines), total)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise reply_error(LOGS, job_id, reply)
