"""lanes: one page of the lanes, or one lane, with their numbers and settings (ours, docs/wire.md).

depth: how many jobs wait in a lane (protocol 4.16.12).

waiting: how many jobs wait in a slice of the lanes (ours, docs/wire.md).

gpause: park a lane: it is not served until it is resumed (protocol 4.16.6).

gresume: a parked lane is served again (protocol 4.16.7).

glimit: set the largest number of a lane's jobs in flight, or take the limit away (protocol 4.16.8).

gweight: set the share of a lane in a turn of the rota, or take it away (protocol 4.16.5).

greassign: move one waiting job to another lane (protocol 4.16.9).

gdrain: delete a slice of the jobs that wait in a lane, oldest first (protocol 4.16.10).
"""

from contextlib import suppress
from functools import partial
from typing import Final

from echomq.errors import InvalidOptionError
from echomq.protocol.call import Call, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_bytes, decode_id_cursor, decode_int, decode_lane
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_lane
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import (
    AlreadyInLane,
    Drained,
    Gone,
    LaneInfo,
    LanePage,
    LaneUpdated,
    NotInLane,
    Reassigned,
    WaitingJobs,
)
from echomq.protocol.validation import check_concurrency_limit, check_limit, check_weight

__all__ = [
    "DEPTH",
    "GDRAIN",
    "GLIMIT",
    "GPAUSE",
    "GREASSIGN",
    "GRESUME",
    "GWEIGHT",
    "LANES",
    "WAITING",
    "depth",
    "gdrain",
    "get_lane",
    "glimit",
    "gpause",
    "greassign",
    "gresume",
    "gweight",
    "lanes",
    "waiting",
]


LANES = Transition(
    name="lanes",
    keys=("base",),
    args=("cursor", "limit", "group"),
    optional_args=1,
    idempotent=True,
    section="ours",
)

_BYTES: Final = "latin-1"
"""A cursor can hold a name that another speaker gave, of whatever bytes: each is one character of the text."""


def lanes(keys: QueueKeys, *, cursor: str | None = None, limit: int = 100) -> Call[LanePage]:
    """Read up to `limit` lanes, 1 to 1000, after the place of `cursor`, the one of the page before.

    Those with jobs waiting or in flight come first, in byte order, and none of them is missed or told twice unless it
    came or went meanwhile. Those follow that have settings only, or jobs of other speakers: a lane that changes
    meanwhile may be told twice. A page can be empty though more follow: `cursor` is None at the end. Safe to repeat.
    """
    return Call(
        LANES, (keys.base,), (_check_cursor(cursor), check_limit(limit)), partial(_decode_lanes, keys.queue), keys.queue
    )


def get_lane(keys: QueueKeys, lane: str) -> Call[LaneInfo]:
    """Read one lane: what waits in it, what runs, and its settings. It costs the same however many lanes there are.

    Of a lane that nothing is known of, since it has neither jobs nor settings, it is told that it has none: zeros, and
    what holds without a setting. Raises `InvalidNameError` before anything is sent. Safe to repeat.
    """
    group = check_lane(lane)
    return Call(LANES, (keys.base,), (b"", b"", group), partial(_answer_one, keys.queue, lane), keys.queue)


def _check_cursor(cursor: str | None) -> bytes:
    if cursor is None:
        return b""
    try:
        if isinstance(cursor, str) and cursor:
            return cursor.encode(_BYTES)
    except UnicodeEncodeError:
        pass
    raise InvalidOptionError("cursor", cursor, "None, or the cursor of the page before")


def _decode_lanes(queue: str, reply: Reply) -> LanePage:
    with suppress(MalformedReplyError):
        match reply:
            case [b"lanes", bytes(cursor), list(page)]:
                return LanePage(tuple([_info(told) for told in page]), cursor.decode(_BYTES) or None)
            case _:
                pass
    raise reply_error(LANES, queue, reply)


def _answer_one(queue: str, name: str, reply: Reply) -> LaneInfo:
    with suppress(MalformedReplyError):
        match reply:
            case [b"lanes", b"", []]:
                return LaneInfo(lane=name, depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None)
            case [b"lanes", b"", [told]]:
                return _info(told)
            case _:
                pass
    raise reply_error(LANES, queue, reply)


def _info(reply: Reply) -> LaneInfo:
    match reply:
        case [name, depth, in_flight, limit, weight, (0 | 1) as parked, oldest]:
            return LaneInfo(
                lane=decode_lane(name),
                depth=decode_int(depth),
                in_flight=decode_int(in_flight),
                limit=_setting(limit),
                weight=max(_setting(weight) or 1, 1),
                paused=parked == 1,
                oldest=decode_id_cursor(oldest),
            )
        case _:
            raise MalformedReplyError


def _setting(reply: Reply) -> int | None:
    return None if reply == b"" else decode_int(reply)


DEPTH = Transition(name="depth", keys=("lane",), args=(), idempotent=True, section="4.16.12")


def depth(keys: QueueKeys, lane: str) -> Call[int]:
    """Count the jobs that wait in the lane; those in flight are not among them. 0 for a lane that nobody knows.

    Raises `InvalidNameError` before anything is sent. Safe to repeat, and cheap: nothing is walked.
    """
    return Call(DEPTH, (keys.lane(lane),), (), partial(_decode_depth, keys.queue), keys.queue)


def _decode_depth(queue: str, reply: Reply) -> int:
    match reply:
        case int(count) if count >= 0:
            return count
        case _:
            raise reply_error(DEPTH, queue, reply)


WAITING = Transition(name="waiting", keys=("base",), args=("after", "limit"), idempotent=True, section="ours")


def waiting(keys: QueueKeys, *, after: bytes | None = None, limit: int = MAX_BATCH_SIZE) -> Call[WaitingJobs]:
    """Count the jobs that wait in up to `limit` lanes, 1 to 1000, after the one that `after` names.

    Live lanes only, in byte order: a lane of another speaker counts from when a claim has met it. Call again with the
    `after` of the answer until that is None, and add up. The server is asked once for each lane of the slice. Safe to
    repeat.
    """
    return Call(
        WAITING,
        (keys.base,),
        (_check_after(after), check_limit(limit)),
        partial(_decode_waiting, keys.queue),
        keys.queue,
    )


def _check_after(after: bytes | None) -> bytes:
    if after is None:
        return b""
    if not isinstance(after, bytes) or not after:
        raise InvalidOptionError("after", after, "None, or that of the answer before")
    return after


def _decode_waiting(queue: str, reply: Reply) -> WaitingJobs:
    with suppress(MalformedReplyError):
        match reply:
            case [b"waiting", int(count), after] if count >= 0:
                return WaitingJobs(count, decode_bytes(after) or None)
            case _:
                pass
    raise reply_error(WAITING, queue, reply)


GPAUSE = Transition(name="gpause", keys=("paused", "ring"), args=("group",), idempotent=True, section="4.16.6")


def gpause(keys: QueueKeys, lane: str) -> Call[LaneUpdated]:
    """Park the lane: its jobs wait, new ones join them, and those that run go on. Other lanes are served as before.

    A lane can be parked before it has any job. Takes time in proportion to the lanes that have work. Raises
    `InvalidNameError` before anything is sent. Safe to repeat.
    """
    return Call(
        GPAUSE, (keys.paused, keys.ring), (check_lane(lane),), partial(_decode_gpause, keys.queue, lane), keys.queue
    )


def _decode_gpause(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GPAUSE, queue, reply)


GRESUME = Transition(
    name="gresume",
    keys=("paused", "ring", "glimit", "gactive", "wake"),
    args=("base", "group"),
    idempotent=True,
    section="4.16.7",
)


def gresume(keys: QueueKeys, lane: str) -> Call[LaneUpdated]:
    """Serve the lane again, within its limit, and wake parked workers for it. One that is not parked stays as it is.

    Raises `InvalidNameError` before anything is sent; `WrongTypeError` when another program damaged a key of the lane, which then
    stays parked. Safe to repeat.
    """
    return Call(
        GRESUME,
        (keys.paused, keys.ring, keys.group_limit, keys.group_active, keys.wake),
        (keys.base, check_lane(lane)),
        partial(_decode_gresume, keys.queue, lane),
        keys.queue,
    )


def _decode_gresume(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GRESUME, queue, reply)


GLIMIT = Transition(
    name="glimit",
    keys=("glimit", "gactive", "ring", "paused", "wake"),
    args=("base", "group", "most"),
    idempotent=True,
    section="4.16.8",
)


def glimit(keys: QueueKeys, lane: str, limit: int | None) -> Call[LaneUpdated]:
    """Let at most `limit` jobs of the lane run at a time, 1 to `MAX_CONCURRENCY_LIMIT`; None takes the limit away.

    Jobs that run already, more than a lowered limit allows, end in their own time; a raised one wakes parked workers.
    Raises `InvalidNameError` or `InvalidOptionError` before anything is sent; `WrongTypeError` when another program damaged a key of
    the lane, and nothing changed. Safe to repeat.
    """
    return Call(
        GLIMIT,
        (keys.group_limit, keys.group_active, keys.ring, keys.paused, keys.wake),
        (keys.base, check_lane(lane), check_concurrency_limit("limit", "lane", limit)),
        partial(_decode_glimit, keys.queue, lane),
        keys.queue,
    )


def _decode_glimit(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GLIMIT, queue, reply)


GWEIGHT = Transition(name="gweight", keys=("gweight",), args=("group", "weight"), idempotent=True, section="4.16.5")


def gweight(keys: QueueKeys, lane: str, weight: int | None) -> Call[LaneUpdated]:
    """Let the lane serve up to `weight` jobs in a turn, 1 to 1000; None takes the weight away, which stands for 1.

    It holds from the lane's next turn on. Raises `InvalidNameError` or `InvalidOptionError` before anything is sent. Safe to
    repeat.
    """
    return Call(
        GWEIGHT,
        (keys.group_weight,),
        (check_lane(lane), check_weight(weight)),
        partial(_decode_gweight, keys.queue, lane),
        keys.queue,
    )


def _decode_gweight(queue: str, lane: str, reply: Reply) -> LaneUpdated:
    if reply == 1:
        return LaneUpdated(lane)
    raise reply_error(GWEIGHT, queue, reply)


GREASSIGN = Transition(
    name="greassign",
    keys=("job", "lane", "ring", "paused", "glimit", "gactive", "wake"),
    args=("id", "destination", "base"),
    idempotent=True,
    section="4.16.9",
)


def greassign(keys: QueueKeys, job_id: JobId, lane: str) -> Call[Reassigned | AlreadyInLane | NotInLane | Gone]:
    """Move a job that waits in a lane to the lane `lane`, where it stands in mint order.

    On `AlreadyInLane`, it is a job of that lane, wherever it is. On `NotInLane`, it runs, is scheduled or dead, and
    keeps its lane. On `Gone`, there is no such job; a job without a lane answers `Gone` too. None of the three changed
    anything. Raises `InvalidNameError` before anything is sent. Safe to repeat: the second answer is `AlreadyInLane`.
    """
    return Call(
        GREASSIGN,
        (
            keys.job(job_id),
            keys.lane(lane),
            keys.ring,
            keys.paused,
            keys.group_limit,
            keys.group_active,
            keys.wake,
        ),
        (job_id, check_lane(lane), keys.base),
        partial(_decode_greassign, job_id, lane),
        job_id,
    )


def _decode_greassign(job_id: JobId, lane: str, reply: Reply) -> Reassigned | AlreadyInLane | NotInLane | Gone:
    match reply:
        case int(1):
            return Reassigned(job_id, lane)
        case int(0):
            return AlreadyInLane(job_id, lane)
        case -1:
            return Gone(job_id)
        case -2:
            return NotInLane(job_id)
        case _:
            raise reply_error(GREASSIGN, job_id, reply)


GDRAIN = Transition(
    name="gdrain",
    keys=("base", "lane", "ring"),
    args=("group", "limit"),
    optional_args=1,
    idempotent=True,
    section="4.16.10",
)


def gdrain(keys: QueueKeys, lane: str, *, limit: int = 1000) -> Call[Drained]:
    """Delete up to `limit` waiting jobs of the lane, 1 to 1000. Its running, scheduled and dead jobs stay.

    Flow parents are not told. When the answer says `more`, call again. Raises `InvalidNameError` before anything is sent;
    `WrongTypeError` when another program damaged a key of the lane. Safe to repeat: it deletes what waits by then.
    """
    return Call(
        GDRAIN,
        (keys.base, keys.lane(lane), keys.ring),
        (check_lane(lane), check_limit(limit)),
        partial(_decode_gdrain, keys.queue, limit),
        keys.queue,
    )


def _decode_gdrain(queue: str, limit: int, reply: Reply) -> Drained:
    match reply:
        case int(count) if count >= 0:
            return Drained(count, count >= limit)
        case _:
            raise reply_error(GDRAIN, queue, reply)
