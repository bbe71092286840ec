"""take: lease jobs for a worker's free slots, lanes and flat set in turn (ours, docs/wire.md)."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from echomq.batches import MAX_BATCH_SIZE
from echomq.errors import InvalidOptionError
from echomq.keys import QueueKeys
from echomq.records import LongPollResult, Paused, Taken
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_lease, check_number, check_watcher
from echomq.transitions.replies import MalformedReplyError, decode_claims, decode_int, decode_job_ids

__all__ = ["MAX_PARK_MS", "TAKE", "TAKE_BLOCKING", "take", "take_blocking"]

TAKE = Transition(
    name="take",
    keys=("ring", "pending", "active", "meta", "wake", "dead", "base"),
    args=("lease_ms", "size", "worth", "watcher", "park_ms"),
    optional_args=3,
    idempotent=False,
    section="ours",
)

TAKE_BLOCKING = replace(TAKE, args=(*TAKE.args, "block", "block_ms"), optional_args=0, blocking=True)
"""EMQ.TAKE … BLOCK, which is the module's alone."""

MAX_PARK_MS: Final = 3_600_000
"""The longest that a worker may offer to park: an hour, in ms."""


def take(
    keys: QueueKeys,
    *,
    lease_ms: int,
    size: int,
    wakeups: bytes = b"",
    watcher: str | None = None,
    park_ms: int = 1000,
) -> Call[Taken | Paused]:
    """Take up to `size` jobs, 1 to 1000, for `lease_ms` counted by the server: lanes and flat set in turn.

    `wakeups` is the text of the token that woke the caller, ``b"beat"`` if it was parked and nobody woke it, else empty:
    what the token is worth beyond the jobs of the answer is handed on to another parked worker. `watcher` names the
    caller: the one that is told a shorter `wait_ms` than it offered looks after what is due then, and every other may
    park for `park_ms`, 1 to 3600000. Without a name nobody is told to.

    On `Taken`, run each job and settle it with its token before the lease ends, or extend it; there may be none.
    `more` says to take again as soon as there is room; `due`, to promote and reap; else the caller may park for
    `wait_ms`. A caller that does not park after all says so with `wake`. `broken` are ids that lie in dead. On
    `Paused`, nothing was touched: ask again later. Not safe to repeat: when the answer was lost, jobs may be leased to
    nobody; they come back when their lease ends.
    """
    args = _args(lease_ms, size, wakeups, watcher, park_ms)
    return Call(TAKE, _lists(keys), args, partial(_answer, keys.queue), keys.queue)


def take_blocking(
    keys: QueueKeys,
    *,
    lease_ms: int,
    size: int,
    wakeups: bytes = b"",
    watcher: str | None = None,
    park_ms: int = 1000,
    block_ms: int,
) -> Call[LongPollResult]:
    """Take as `take` does, and where that finds nothing wait on the server for `block_ms`, 1 to 3600000, at most.

    It is answered as soon as there is something for it, when the wait is over, at the instant that it should watch for,
    and at once when it begins to watch for one: so the caller always knows it. Tokens that come meanwhile are taken off
    and used up by the server. Only a server with the module can do it, over a connection of its own. Not safe to
    repeat, as `take`: jobs may be leased to nobody when the answer was lost.
    """
    wait = (b"BLOCK", check_number("block_ms", block_ms, minimum=1, maximum=MAX_PARK_MS))
    args = (*_args(lease_ms, size, wakeups, watcher, park_ms), *wait)
    return Call(TAKE_BLOCKING, _lists(keys), args, partial(_awaited, keys.queue), keys.queue)


def _lists(keys: QueueKeys) -> tuple[bytes, ...]:
    return (keys.ring, keys.pending, keys.active, keys.meta, keys.wake, keys.dead, keys.base)


def _args(lease_ms: int, size: int, wakeups: bytes, watcher: str | None, park_ms: int) -> tuple[Arg, ...]:
    return (
        check_lease(lease_ms),
        check_number("size", size, minimum=1, maximum=MAX_BATCH_SIZE),
        _check_worth(wakeups),
        check_watcher(watcher),
        check_number("park_ms", park_ms, minimum=1, maximum=MAX_PARK_MS),
    )


def _check_worth(wakeups: bytes) -> bytes:
    if not isinstance(wakeups, bytes):
        raise InvalidOptionError("worth", wakeups, "the bytes of a token, b'beat', or empty")
    return wakeups


def _answer(queue: str, reply: Reply) -> Taken | Paused:
    with suppress(MalformedReplyError):
        return _taken(reply)
    raise reply_error(TAKE, queue, reply)


def _awaited(queue: str, reply: Reply) -> LongPollResult:
    with suppress(MalformedReplyError):
        match reply:
            case [b"empty", 0, 0, 0, [], [], int(ms)]:
                return LongPollResult(
                    None, ms
                )  # else what found nothing names a time to wait, or says that something is due
            case [*told, int(ms)]:
                return LongPollResult(_taken(told), max(0, ms), can_block=ms >= 0)
            case ErrorReply(code="UNBLOCKED"):
                return LongPollResult(None, 0)  # by an operator, or by a failover
            case _:
                pass
    raise reply_error(TAKE_BLOCKING, queue, reply)


def _taken(reply: Reply) -> Taken | Paused:
    match reply:
        case [b"taken" | b"empty" | b"full" as word, 0 | 1 as more, 0 | 1 as due, wait, broken, list(jobs)]:
            return Taken(
                decode_claims(jobs),
                more=more == 1,
                full=word == b"full",
                due=due == 1,
                wait_ms=decode_int(wait),
                corrupt=decode_job_ids(broken),
            )
        case [b"paused"]:
            return Paused()
        case _:
            raise MalformedReplyError
