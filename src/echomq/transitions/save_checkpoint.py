"""save_checkpoint: keep how far an attempt has come, for the next one (ours, docs/wire.md)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Gone, Stale, Token, Updated
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_checkpoint, check_token

__all__ = ["SAVE_CHECKPOINT", "save_checkpoint"]

SAVE_CHECKPOINT = Transition(
    name="save_checkpoint",
    keys=("active", "job", "base"),
    args=("id", "token", "checkpoint"),
    idempotent=True,
    section="ours",
)


def save_checkpoint(keys: QueueKeys, job_id: JobId, token: Token, checkpoint: bytes) -> Call[Updated | Gone | Stale]:
    """Keep up to 64 KiB in the job's row in place of what was kept before; a later attempt gets it by `revisit`.

    It stays over retries, hand-backs, lapses and death, and goes with the row. On `Stale`, stop: this attempt was
    ended, or another one runs. On `Gone`, the job was completed or removed. Raises `PayloadTooLargeError`. A server that has
    reached its memory limit refuses it. Safe to repeat.
    """
    args = (job_id, check_token(token), check_checkpoint(checkpoint))
    return Call(SAVE_CHECKPOINT, (keys.active, keys.job(job_id), keys.base), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case [b"saved"]:
            return Updated(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case _:
            raise reply_error(SAVE_CHECKPOINT, job_id, reply)
