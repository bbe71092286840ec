"""promote: make due jobs ready (protocol 4.9).

reap: take back jobs whose lease lapsed (protocol 4.10).

greap_group: take back the jobs of one lane whose lease lapsed (protocol 4.16.11).

purge: delete a slice of the jobs that died long ago (ours, docs/wire.md).

repair: find jobs that stand in no set, and put them back (ours, docs/wire.md).
"""

from contextlib import suppress
from functools import partial

from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_id_cursor, decode_job_ids
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_lane
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import PromotedMany, Purged, Reaped, Repaired
from echomq.protocol.validation import check_cursor, check_limit, check_number

__all__ = ["GREAP_GROUP", "PROMOTE", "PURGE", "REAP", "REPAIR", "greap_group", "promote", "purge", "reap", "repair"]


PROMOTE = Transition(
    name="promote",
    keys=("schedule", "pending"),
    args=("base", "limit"),
    optional_args=1,
    idempotent=True,
    section="4.9",
)


def promote(keys: QueueKeys, *, limit: int = 100) -> Call[PromotedMany]:
    """Make up to `limit` jobs ready, 1 to 1000, whose instant has come on the server's clock, soonest first.

    Each goes to its own place, or to dead when that place is damaged. When the answer says `more`, call again. Safe to
    repeat: it takes what is due by then.
    """
    return Call(
        PROMOTE,
        (keys.schedule, keys.pending),
        (keys.base, check_limit(limit)),
        partial(_decode_promote, keys.queue, limit),
        keys.queue,
    )


def _decode_promote(queue: str, limit: int, reply: Reply) -> PromotedMany:
    match reply:
        case int(count) if count >= 0:
            return PromotedMany(count, count >= limit)
        case _:
            raise reply_error(PROMOTE, queue, reply)


REAP = Transition(
    name="reap",
    keys=("active", "pending"),
    # `naming` is empty or `ids`; this handle always asks for the ids.
    args=("base", "limit", "max_attempts", "naming", "begins"),
    optional_args=4,
    idempotent=True,
    section="4.10",
)


def reap(
    keys: QueueKeys, *, limit: int = 100, max_attempts: int | None = None, track_starts: bool = False
) -> Call[Reaped]:
    """Take back up to `limit` jobs, 1 to 1000, whose lease has lapsed on the server's clock.

    A job with attempts left is ready again, in its own place; one without any is dead, and so is one that another
    program damaged. The cap is the row's own `max_attempts`, else the one given; None gives rows without one as many
    attempts as they need. `track_starts` says that whoever runs the queue's jobs calls `begin` where `revisit` asks for it:
    then the last attempt of a job is not spent by a lapse before that. When the answer says `more`, call again. Safe to
    repeat: it takes what has lapsed by then.
    """
    cap = b"" if max_attempts is None else check_number("max_attempts", max_attempts, minimum=1)
    args: tuple[Arg, ...] = (keys.base, check_limit(limit), cap, b"ids")
    if track_starts:
        args = (*args, b"1")
    return Call(REAP, (keys.active, keys.pending), args, partial(_decode_reap, keys.queue, limit), keys.queue)


def _decode_reap(queue: str, limit: int, reply: Reply) -> Reaped:
    with suppress(MalformedReplyError):
        match reply:
            case [b"reaped", int(count), recovered, dead, ghosts]:
                return Reaped(decode_job_ids(recovered), decode_job_ids(dead), decode_job_ids(ghosts), count >= limit)
            case _:
                pass
    raise reply_error(REAP, queue, reply)


GREAP_GROUP = Transition(
    name="greap_group",
    keys=("active", "base"),
    args=("group", "limit", "max_attempts"),
    optional_args=2,
    idempotent=True,
    section="4.16.11",
)


def greap_group(keys: QueueKeys, lane: str, *, limit: int = 100, max_attempts: int | None = None) -> Call[int]:
    """Take back the lapsed jobs of the lane among the first `limit` lapsed ones of the queue, 1 to 1000.

    Returns how many were taken back: each is ready again or, with no attempt left, dead, as by `reap`, whose
    `max_attempts` it is as well. The lapsed jobs of other lanes stay, so a further call may look at the same ones:
    `reap` takes back all. Raises `InvalidNameError` or `InvalidOptionError` before anything is sent. Safe to repeat.
    """
    args: tuple[Arg, ...] = (check_lane(lane), check_limit(limit))
    if max_attempts is not None:
        args = (*args, check_number("max_attempts", max_attempts, minimum=1))
    return Call(GREAP_GROUP, (keys.active, keys.base), args, partial(_decode_greap_group, keys.queue), keys.queue)


def _decode_greap_group(queue: str, reply: Reply) -> int:
    match reply:
        case int(count) if count >= 0:
            return count
        case _:
            raise reply_error(GREAP_GROUP, queue, reply)


PURGE = Transition(
    name="purge",
    keys=("dead", "base"),
    args=("age_ms", "limit", "after"),
    idempotent=True,
    section="ours",
)


def purge(keys: QueueKeys, *, age_ms: int, limit: int = 100, after: JobId | None = None) -> Call[Purged]:
    """Look at up to `limit` dead jobs, 1 to 1000, oldest first, and delete those that died `age_ms` ago or earlier.

    A job of another speaker has no instant of death; that of its minting counts. Call again with the `after` of the
    answer until that is None. Safe to repeat.
    """
    args = (check_number("age_ms", age_ms), check_limit(limit), b"" if after is None else JobId.parse(after))
    return Call(PURGE, (keys.dead, keys.base), args, partial(_decode_purge, keys.queue), keys.queue)


def _decode_purge(queue: str, reply: Reply) -> Purged:
    with suppress(MalformedReplyError):
        match reply:
            case [b"purged", int(count), after]:
                return Purged(count, decode_id_cursor(after))
            case _:
                pass
    raise reply_error(PURGE, queue, reply)


REPAIR = Transition(
    name="repair",
    keys=("base",),
    args=("cursor", "budget"),
    idempotent=True,
    section="ours",
)


def repair(keys: QueueKeys, *, cursor: str | None = None, budget: int = 1000) -> Call[Repaired]:
    """Look at about `budget` keys of the server, 1 to 1000, and put jobs that stand in no set back where they belong.

    An operator's verb, after another program wrote to the queue: it walks the whole keyspace of the server. Call again
    with the `cursor` of the answer until that is None. A flow parent that waits for its children is left alone. Safe to
    repeat.
    """
    args = (check_cursor(cursor), check_number("budget", budget, minimum=1, maximum=MAX_BATCH_SIZE))
    return Call(REPAIR, (keys.base,), args, partial(_decode_repair, keys.queue), keys.queue)


def _decode_repair(queue: str, reply: Reply) -> Repaired:
    with suppress(MalformedReplyError):
        match reply:
            case [b"repaired", bytes(cursor), jobs] if cursor.isdigit():
                return Repaired(decode_job_ids(jobs), None if cursor == b"0" else cursor.decode())
            case _:
                pass
    raise reply_error(REPAIR, queue, reply)
