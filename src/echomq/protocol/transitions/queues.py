"""pause: claimers take nothing from this queue until resume (protocol 4.18.2).

resume: claimers may take jobs from this queue again (protocol 4.18.2).

is_paused: the pause gate before each published claim (protocol 0).

set_concurrency: set the ceiling of the queue's jobs in flight, or take it away (ours, docs/wire.md).

drain: delete a slice of the waiting jobs, oldest first (protocol 4.18.3).

obliterate: delete a slice of a paused queue, until nothing is left (protocol 4.18.4).
"""

from functools import partial

from echomq.protocol.call import Arg, Call, ErrorReply, Reply, Transition, reply_error
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import (
    ConcurrencyUpdated,
    Drained,
    HasActiveJobs,
    MoreToObliterate,
    NotPaused,
    Obliterated,
    Paused,
    Resumed,
)
from echomq.protocol.validation import check_concurrency_limit, check_cursor, check_limit, check_number

__all__ = [
    "DRAIN",
    "IS_PAUSED",
    "OBLITERATE",
    "PAUSE",
    "RESUME",
    "SET_CONCURRENCY",
    "drain",
    "is_paused",
    "obliterate",
    "pause",
    "resume",
    "set_concurrency",
]


PAUSE = Transition(name="pause", keys=("meta",), args=(), idempotent=True, section="4.18.2")


def pause(keys: QueueKeys) -> Call[Paused]:
    """Pause the queue: nothing is claimed until `resume`. What runs goes on, and jobs can be admitted.

    A claimer that asked `is_paused` just before may still take one job; `claim_many` does not. Safe to repeat.
    """
    return Call(PAUSE, (keys.meta,), (), partial(_decode_pause, keys.queue), keys.queue)


def _decode_pause(queue: str, reply: Reply) -> Paused:
    if reply == 1:
        return Paused()
    raise reply_error(PAUSE, queue, reply)


RESUME = Transition(name="resume", keys=("meta", "base"), args=(), optional_keys=1, idempotent=True, section="4.18.2")


def resume(keys: QueueKeys) -> Call[Resumed]:
    """End the pause of the queue and wake parked workers. One that is not paused stays as it is. Safe to repeat."""
    return Call(RESUME, (keys.meta, keys.base), (), partial(_decode_resume, keys.queue), keys.queue)


def _decode_resume(queue: str, reply: Reply) -> Resumed:
    if reply == 1:
        return Resumed()
    raise reply_error(RESUME, queue, reply)


IS_PAUSED = Transition(name="is_paused", keys=("meta",), args=(), idempotent=True, section="0")


def is_paused(keys: QueueKeys) -> Call[bool]:
    """Ask whether the queue is paused; if so, claim nothing. A pause may come in the very next moment.

    `claim_many` looks by itself, in the same step. Safe to repeat.
    """
    return Call(IS_PAUSED, (keys.meta,), (), partial(_decode_is_paused, keys.queue), keys.queue)


def _decode_is_paused(queue: str, reply: Reply) -> bool:
    if reply is None:
        return False
    if isinstance(reply, bytes):
        return True
    raise reply_error(IS_PAUSED, queue, reply)


SET_CONCURRENCY = Transition(
    name="set_concurrency",
    keys=("meta", "base"),
    args=("most",),
    idempotent=True,
    section="ours",
)


def set_concurrency(keys: QueueKeys, limit: int | None) -> Call[ConcurrencyUpdated]:
    """Let at most `limit` jobs of the queue run at a time, 1 to `MAX_CONCURRENCY_LIMIT`; None takes the ceiling away.

    `take` and `claim_many` honour it. Jobs that run already, more than a lowered ceiling allows, end in their own time;
    a raised one wakes parked workers. Safe to repeat.
    """
    return Call(
        SET_CONCURRENCY,
        (keys.meta, keys.base),
        (check_concurrency_limit("ceiling", "queue", limit),),
        partial(_decode_set_concurrency, keys.queue, limit),
        keys.queue,
    )


def _decode_set_concurrency(queue: str, most: int | None, reply: Reply) -> ConcurrencyUpdated:
    if reply == 1:
        return ConcurrencyUpdated(most)
    raise reply_error(SET_CONCURRENCY, queue, reply)


DRAIN = Transition(
    name="drain",
    # The third key is left out when scheduled jobs stay.
    keys=("base", "pending", "schedule"),
    args=("limit",),
    optional_args=1,
    optional_keys=1,
    idempotent=True,
    section="4.18.3",
)


def drain(keys: QueueKeys, *, schedule: bool = False, limit: int = 1000) -> Call[Drained]:
    """Delete up to `limit` ready jobs of the flat set, 1 to 1000, and with `schedule` those that wait for an instant.

    Running and dead jobs and the lanes stay. Flow parents are not told. When the answer says `more`, call again. Safe
    to repeat: it deletes what waits by then.
    """
    base_keys = (keys.base, keys.pending)
    return Call(
        DRAIN,
        (*base_keys, keys.schedule) if schedule else base_keys,
        (check_limit(limit),),
        partial(_decode_drain, keys.queue, limit),
        keys.queue,
    )


def _decode_drain(queue: str, limit: int, reply: Reply) -> Drained:
    match reply:
        case int(count) if count >= 0:
            return Drained(count, count >= limit)
        case _:
            raise reply_error(DRAIN, queue, reply)


OBLITERATE = Transition(
    name="obliterate",
    keys=("meta", "base"),
    args=("force", "budget", "cursor"),
    optional_args=2,
    idempotent=True,
    section="4.18.4",
)


def obliterate(
    keys: QueueKeys, *, force: bool = False, budget: int = 1000, cursor: str | None = None
) -> Call[Obliterated | MoreToObliterate | NotPaused | HasActiveJobs]:
    """Delete up to `budget` jobs of a paused queue, 1 to 1000, and what else it has among about as many keys.

    Stop its producers first. What one adds meanwhile is deleted whole, or stays whole when it comes last; only
    a grouped job of another speaker can be left without a turn on the ring.

    On `MoreToObliterate`, call again with its `cursor`, until `Obliterated`. On `NotPaused`, pause the queue first. On
    `HasActiveJobs`, wait for them to end, or use `force`, after which their holders are told `Gone`. Both changed nothing.
    Safe to repeat; `NotPaused` is then also what a queue says that is deleted already.
    """
    args: tuple[Arg, ...] = (
        b"force" if force else b"",
        check_number("budget", budget, minimum=1, maximum=MAX_BATCH_SIZE),
    )
    if cursor is not None:
        args = (*args, check_cursor(cursor))
    return Call(OBLITERATE, (keys.meta, keys.base), args, partial(_decode_obliterate, keys.queue), keys.queue)


def _decode_obliterate(queue: str, reply: Reply) -> Obliterated | MoreToObliterate | NotPaused | HasActiveJobs:
    match reply:
        case int(0):
            return Obliterated()
        case bytes(cursor) if cursor.isdigit():
            return MoreToObliterate(cursor.decode())
        case ErrorReply(text="EMQSTATE not paused"):
            return NotPaused()
        case ErrorReply(text="EMQSTATE active jobs present"):
            return HasActiveJobs()
        case _:
            raise reply_error(OBLITERATE, queue, reply)
