"""claim: lease the oldest ready job of the flat set (protocol 4.4, three-key edition).

claim_many: lease the oldest ready jobs of the flat set on one common deadline (ours, docs/wire.md).

gclaim: lease the oldest job of the lane whose turn it is (protocol 4.16.2).

gwclaim: lease as many jobs of the lane whose turn it is as its weight says (protocol 4.16.3).

gbclaim: lease all jobs of the lane whose turn it is, up to a cap (protocol 4.16.4).

take: lease jobs for a worker's free slots, lanes and flat set in turn (ours, docs/wire.md).

wake: a worker that parks no more passes on the wake-up it may have got (ours, docs/wire.md).
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from echomq.errors import InvalidOptionError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply, Transition, reply_error
from echomq.protocol.decoding import (
    MalformedReplyError,
    decode_claim,
    decode_claims,
    decode_claims_or_paused,
    decode_int,
    decode_job_id,
    decode_job_ids,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Claimed, ClaimedMany, Empty, LongPollResult, Paused, Taken, Token
from echomq.protocol.validation import check_lease, check_number, check_watcher

__all__ = [
    "CLAIM",
    "CLAIM_MANY",
    "GBCLAIM",
    "GCLAIM",
    "GWCLAIM",
    "MAX_PARK_MS",
    "TAKE",
    "TAKE_BLOCKING",
    "WAKE",
    "claim",
    "claim_many",
    "gbclaim",
    "gclaim",
    "gwclaim",
    "take",
    "take_blocking",
    "wake",
]


CLAIM = Transition(
    name="claim",
    keys=("pending", "active", "base"),
    args=("lease_ms",),
    idempotent=False,
    section="4.4",
)


def claim(keys: QueueKeys, *, lease_ms: int) -> Call[Claimed | Empty]:
    """Take the oldest ready job for `lease_ms`, counted by the server. Ask `is_paused` first: this does not.

    On `Claimed`, run the job and settle it with the token before the lease ends, or extend it. `Empty` means that
    nothing is ready. Raises `WrongTypeError` when the oldest row is no hash: nothing was taken, and `remove` clears it away.
    Not safe to repeat: when the answer was lost, a job may be leased to nobody; it comes back when its lease ends.
    """
    return Call(
        CLAIM,
        (keys.pending, keys.active, keys.base),
        (check_lease(lease_ms),),
        partial(_decode_claim, keys.queue),
        keys.queue,
    )


def _decode_claim(queue: str, reply: Reply) -> Claimed | Empty:
    match reply:
        case [bytes(job), (bytes() | None) as payload, int(token)]:
            return Claimed(JobId.from_server(job), payload, Token(token))
        case []:
            return Empty()
        case _:
            raise reply_error(CLAIM, queue, reply)


CLAIM_MANY = Transition(
    name="claim_many",
    keys=("pending", "active", "meta", "dead", "base"),
    args=("lease_ms", "size"),
    idempotent=False,
    section="ours",
)


def claim_many(keys: QueueKeys, *, lease_ms: int, size: int) -> Call[ClaimedMany | Paused]:
    """Take up to `size` of the oldest ready jobs, 1 to 1000, for `lease_ms` counted by the server.

    On `ClaimedMany`, run each job and settle it with its token before the lease ends, or extend it; there may be none,
    and `left` says how many more are ready. `broken` are ids whose row is no hash: they lie in dead. On `Paused`,
    nothing was touched: ask again later. Not safe to repeat: when the answer was lost, jobs may be leased to nobody;
    they come back when their lease ends.
    """
    return Call(
        CLAIM_MANY,
        (keys.pending, keys.active, keys.meta, keys.dead, keys.base),
        (check_lease(lease_ms), check_number("size", size, minimum=1, maximum=MAX_BATCH_SIZE)),
        partial(_decode_claim_many, keys.queue),
        keys.queue,
    )


def _decode_claim_many(queue: str, reply: Reply) -> ClaimedMany | Paused:
    with suppress(MalformedReplyError):
        match reply:
            case [b"claimed" | b"empty", int(left), broken, list(jobs)]:
                return ClaimedMany(tuple([_claimed(job) for job in jobs]), left, decode_job_ids(broken))
            case [b"paused"]:
                return Paused()
            case _:
                pass
    raise reply_error(CLAIM_MANY, queue, reply)


def _claimed(reply: Reply) -> Claimed:
    match reply:
        case [job, (bytes() | None) as payload, token]:
            return Claimed(decode_job_id(job), payload, Token(decode_int(token)))
        case _:
            raise MalformedReplyError


GCLAIM = Transition(
    name="gclaim",
    keys=("ring", "active", "meta"),
    args=("base", "lease_ms"),
    optional_keys=1,
    idempotent=False,
    section="4.16.2",
)


def gclaim(keys: QueueKeys, *, lease_ms: int) -> Call[Claimed | Empty | Paused]:
    """Take the oldest job of the next lane for `lease_ms`, counted by the server. The flat set is not looked at.

    On `Claimed`, run the job and settle it with the token before the lease ends, or extend it. `Empty` means that no
    lane can be served; on `Paused`, nothing was touched: ask again later. Not safe to repeat: when the answer was lost,
    a job may be leased to nobody; it comes back when its lease ends.
    """
    return Call(
        GCLAIM,
        (keys.ring, keys.active, keys.meta),
        (keys.base, check_lease(lease_ms)),
        partial(_decode_gclaim, keys.queue),
        keys.queue,
    )


def _decode_gclaim(queue: str, reply: Reply) -> Claimed | Empty | Paused:
    match reply:
        case [b"paused"]:
            return Paused()
        case []:
            return Empty()
        case _:
            try:
                return decode_claim(reply)
            except MalformedReplyError:
                raise reply_error(GCLAIM, queue, reply) from None


GWCLAIM = Transition(
    name="gwclaim",
    keys=("ring", "active", "meta"),
    args=("base", "lease_ms"),
    optional_keys=1,
    idempotent=False,
    section="4.16.3",
)


def gwclaim(keys: QueueKeys, *, lease_ms: int) -> Call[tuple[Claimed, ...] | Paused]:
    """Take the oldest jobs of the next lane, as many as its weight (1 without one) and its limit allow.

    All have one lease of `lease_ms`, counted by the server: run each job and settle it with its token before the lease
    ends, or extend it. An empty tuple means that no lane can be served; on `Paused`, nothing was touched: ask again
    later. The flat set is not looked at. Not safe to repeat: when the answer was lost, jobs may be leased to nobody;
    they come back when their lease ends.
    """
    return Call(
        GWCLAIM,
        (keys.ring, keys.active, keys.meta),
        (keys.base, check_lease(lease_ms)),
        partial(_decode_gwclaim, keys.queue),
        keys.queue,
    )


def _decode_gwclaim(queue: str, reply: Reply) -> tuple[Claimed, ...] | Paused:
    try:
        return decode_claims_or_paused(reply)
    except MalformedReplyError:
        raise reply_error(GWCLAIM, queue, reply) from None


GBCLAIM = Transition(
    name="gbclaim",
    keys=("ring", "active", "meta"),
    args=("base", "lease_ms", "cap"),
    optional_args=1,
    optional_keys=1,
    idempotent=False,
    section="4.16.4",
)


def gbclaim(keys: QueueKeys, *, lease_ms: int, size: int = 100) -> Call[tuple[Claimed, ...] | Paused]:
    """Take the oldest jobs of the next lane, up to `size` of them, 1 to 1000, and as many as its limit allows.

    All have one lease of `lease_ms`, counted by the server: run each job and settle it with its token before the lease
    ends, or extend it. An empty tuple means that no lane can be served; on `Paused`, nothing was touched: ask again
    later. The flat set is not looked at. Not safe to repeat: when the answer was lost, jobs may be leased to nobody;
    they come back when their lease ends.
    """
    return Call(
        GBCLAIM,
        (keys.ring, keys.active, keys.meta),
        (keys.base, check_lease(lease_ms), check_number("cap", size, minimum=1, maximum=MAX_BATCH_SIZE)),
        partial(_decode_gbclaim, keys.queue),
        keys.queue,
    )


def _decode_gbclaim(queue: str, reply: Reply) -> tuple[Claimed, ...] | Paused:
    try:
        return decode_claims_or_paused(reply)
    except MalformedReplyError:
        raise reply_error(GBCLAIM, queue, reply) from None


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
    return Call(TAKE, _lists(keys), args, partial(_decode_take, keys.queue), keys.queue)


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


def _decode_take(queue: str, reply: Reply) -> Taken | Paused:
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


WAKE = Transition(
    name="wake",
    keys=("wake", "ring", "pending", "base"),
    args=("worth", "watcher"),
    optional_args=1,
    idempotent=True,
    section="ours",
)


def wake(keys: QueueKeys, *, wakeups: int, watcher: str | None = None) -> Call[bool]:
    """Say that this caller parks no more, and wake another parked one for it, worth 1 to 1000 wake-ups.

    True: one was left. False: nothing can be served, or one lies there already. If the caller watched for what is due
    under the name `watcher`, somebody else does from now on. For whoever stops while a wake-up may be on its way to it.
    Safe to repeat: at most one wake-up is left.
    """
    return Call(
        WAKE,
        (keys.wake, keys.ring, keys.pending, keys.base),
        (check_number("worth", wakeups, minimum=1, maximum=MAX_BATCH_SIZE), check_watcher(watcher)),
        partial(_decode_wake, keys.queue),
        keys.queue,
    )


def _decode_wake(queue: str, reply: Reply) -> bool:
    if reply in (0, 1):
        return reply == 1
    raise reply_error(WAKE, queue, reply)
