"""complete: the holder of a job reports that it is done (protocol 4.6).

complete_many: many completions in one step, each judged on its own (ours, docs/wire.md).

retry: the holder of a job reports that the attempt failed (protocol 4.7).

release: the holder hands a job back, and the attempt is not spent (ours, docs/wire.md).

delay: the holder postpones a job, which keeps its attempts (protocol 4.8).
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq.protocol.call import Arg, Call, ErrorReply, Reply, Transition, reply_error
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import (
    Completed,
    Completion,
    Corrupt,
    Dead,
    Delayed,
    Gone,
    Released,
    Scheduled,
    Stale,
    Token,
)
from echomq.protocol.validation import (
    MAX_ATTEMPTS_LIMIT,
    MAX_SAFE_INTEGER,
    check_batch,
    check_bytes,
    check_due,
    check_number,
    check_token,
    truncate_utf8,
)

__all__ = [
    "COMPLETE",
    "COMPLETE_MANY",
    "DELAY",
    "MAX_ERROR_BYTES",
    "RELEASE",
    "RETRY",
    "_encode_result",
    "bury",
    "complete",
    "complete_many",
    "delay",
    "release",
    "retry",
]


COMPLETE = Transition(
    name="complete",
    keys=("active", "job"),
    args=("id", "token", "base", "result_ttl_ms", "result"),
    optional_args=2,
    idempotent=True,
    section="4.6",
)


def complete(
    keys: QueueKeys, job_id: JobId, token: Token, *, result: bytes | None = None, result_ttl_ms: int | None = None
) -> Call[Completed | Gone | Stale]:
    """End a job: its row, its lease and everything that hangs on it are deleted, and a flow parent is told.

    With a `result_ttl_ms` above 0 the result is kept that long for `get_result`; an empty result is kept as empty. A
    flow parent is given the result, or the job's id when there is none or it is empty.

    On `Stale`, drop the result: another attempt decides. On `Gone`, the job was completed or removed. Safe to repeat:
    the state is the same, and the second answer is `Gone`, which then means that the first call arrived.
    """
    args: tuple[Arg, ...] = (job_id, check_token(token), keys.base)
    if result is not None or result_ttl_ms is not None:
        args = (*args, *_encode_result(result, result_ttl_ms))
    return Call(COMPLETE, (keys.active, keys.job(job_id)), args, partial(_decode_complete, job_id), job_id)


def _encode_result(result: bytes | None, result_ttl_ms: int | None) -> tuple[Arg, Arg]:
    """Return the TTL and the result as they travel, empty for None. Raises `ValidationError`."""
    return (
        b"" if result_ttl_ms is None else check_number("result_ttl_ms", result_ttl_ms),
        b"" if result is None else check_bytes("result", result),
    )


def _decode_complete(job_id: JobId, reply: Reply) -> Completed | Gone | Stale:
    match reply:
        case int(1):
            return Completed(job_id)
        case int(0):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(COMPLETE, job_id, reply)


COMPLETE_MANY = Transition(
    name="complete_many",
    keys=("active", "base"),
    args=(),
    more_args=("id", "token", "result_ttl_ms", "result"),
    idempotent=True,
    section="ours",
)

_NOTHING: Final[tuple[Arg, Arg]] = (b"", b"")

_Answer = Completed | Gone | Stale | Corrupt
_ANSWERS: dict[object, Callable[[JobId], _Answer]] = {
    b"completed": Completed,
    b"gone": Gone,
    b"stale": Stale,
    b"broken": Corrupt,
}


def complete_many(keys: QueueKeys, items: Sequence[Completion]) -> Call[tuple[Completed | Gone | Stale | Corrupt, ...]]:
    """End 1 to 1000 jobs. The answers stand in the order of the items, each as that of `complete`.

    `Corrupt` means that another program damaged the job's row, or a key of its group or flow parent: nothing changed for
    it, `complete` says which key, and `remove` clears the job away. Safe to repeat: what was completed answers `Gone`
    then.
    """
    check_batch("completions", items)
    jobs: list[JobId] = []
    args: list[Arg] = []
    for item in items:
        token, result, ttl_ms = item.token, item.result, item.result_ttl_ms
        job = item.job_id if type(item.job_id) is JobId else JobId.parse(item.job_id)
        if type(token) is not int or not 0 < token <= MAX_SAFE_INTEGER:  # as `check_token`, which says what is wrong
            token = check_token(token)
        jobs.append(job)
        kept = _NOTHING if result is None and ttl_ms is None else _encode_result(result, ttl_ms)
        args += (job, token, *kept)
    return Call(
        COMPLETE_MANY,
        (keys.active, keys.base),
        args,
        partial(_decode_complete_many, keys.queue, tuple(jobs)),
        keys.queue,
    )


def _decode_complete_many(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    if isinstance(reply, list) and len(reply) == len(jobs):
        with suppress(KeyError, TypeError):  # an answer that it does not know, one that cannot be
            return tuple([_ANSWERS[word](job) for job, word in zip(jobs, reply, strict=True)])
    raise reply_error(COMPLETE_MANY, queue, reply)


RETRY = Transition(
    name="retry",
    keys=("active", "schedule", "dead", "job"),
    # `error` is a function of Lua, so the bound name is another.
    args=("id", "token", "delay_ms", "max_attempts", "reason", "base"),
    idempotent=True,
    section="4.7",
)

MAX_ERROR_BYTES: Final = 16 * 1024
"""The longest error text that is kept, in bytes of UTF-8. The rest is cut off."""


def retry(
    keys: QueueKeys, job_id: JobId, token: Token, *, delay_ms: int, max_attempts: int, error: str
) -> Call[Scheduled | Dead | Stale]:
    """Report a failed attempt: the job waits `delay_ms` for the next one, or dies when it has none left.

    The cap is the row's own `max_attempts` when it has one, else the argument; 0 lets the job die at once in either
    case. Attempts handed back by `release` do not count. The error is kept as text, cut to 16 KiB of UTF-8; what is no
    text is refused with `InvalidOptionError`.

    On `Stale`, do nothing: the job is gone or another attempt decides. Safe to repeat: the state is the same, and the
    second answer is `Stale`, unless the job came back and waits ready by then, when this attempt ends it once more.
    """
    args = (
        job_id,
        check_token(token),
        check_number("delay_ms", delay_ms),
        check_number("max_attempts", max_attempts),
        truncate_utf8("error", error, MAX_ERROR_BYTES),
        keys.base,
    )
    return Call(RETRY, _keys(keys, job_id), args, partial(_decode_retry, job_id), job_id)


def bury(keys: QueueKeys, job_id: JobId, token: Token, *, error: str) -> Call[Dead | Gone | Stale]:
    """Report a failed attempt that no other one may follow: the job is dead, whatever attempts it has left.

    It is `retry` with a cap of 0. On `Stale`, do nothing: another attempt decides, or this one was ended already. On
    `Gone`, the job was completed or removed. Safe to repeat: the second answer is `Stale`.
    """
    args = (job_id, check_token(token), 0, 0, truncate_utf8("error", error, MAX_ERROR_BYTES), keys.base)
    return Call(RETRY, _keys(keys, job_id), args, partial(_burial, job_id), job_id)


def _keys(keys: QueueKeys, job_id: JobId) -> tuple[bytes, ...]:
    return keys.active, keys.schedule, keys.dead, keys.job(job_id)


def _decode_retry(job_id: JobId, reply: Reply) -> Scheduled | Dead | Stale:
    match reply:
        case b"scheduled":
            return Scheduled(job_id)
        case b"dead":
            return Dead(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(RETRY, job_id, reply)


def _burial(job_id: JobId, reply: Reply) -> Dead | Gone | Stale:
    match reply:
        case b"dead":
            return Dead(job_id)
        case ErrorReply(code="EMQSTALE", text=text):
            return Gone(job_id) if text == "EMQSTALE job gone" else Stale(job_id)
        case _:
            raise reply_error(RETRY, job_id, reply)


RELEASE = Transition(
    name="release",
    keys=("active", "job", "base"),
    args=("id", "token", "unbegun"),
    optional_args=1,
    idempotent=True,
    section="ours",
)


def release(
    keys: QueueKeys, job_id: JobId, token: Token, *, not_started: bool = False
) -> Call[Released | Stale | Gone]:
    """Hand a leased job back: it is ready at once, in its own place, and the attempt does not count against its cap.

    `not_started` says that nothing of the work was begun, which `revisit` tells later attempts.
    On `Stale`, do nothing: the lease lapsed or another attempt decides. On `Gone`, the job was removed while it ran.
    Safe to repeat: the second answer is `Stale`, which then means that the first call arrived.
    """
    return Call(
        RELEASE,
        (keys.active, keys.job(job_id), keys.base),
        (job_id, check_token(token), *([b"1"] if not_started else [])),
        partial(_decode_release, job_id),
        job_id,
    )


def _decode_release(job_id: JobId, reply: Reply) -> Released | Stale | Gone:
    match reply:
        case [b"released"]:
            return Released(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise reply_error(RELEASE, job_id, reply)


DELAY = Transition(
    name="delay",
    keys=("job", "active", "schedule"),
    args=("id", "token", "mode", "value", "unspent", "unknown"),
    optional_args=2,
    idempotent=True,
    section="4.8",
)


def delay(
    keys: QueueKeys,
    job_id: JobId,
    token: Token,
    *,
    delay_ms: int | None = None,
    at_ms: int | None = None,
    uncounted: bool = False,
    unknown_deferrals: int | None = None,
) -> Call[Delayed | Gone | Stale]:
    """Postpone the job that is held, by `delay_ms` from now or until `at_ms`, Unix ms: exactly one of the two.

    The lease ends and the job waits in schedule. With `uncounted` this attempt does not count against its cap. `unknown_deferrals`
    says that the caller does not know the job's task, and how often in a row that was so, this time included: `revisit`
    tells the next attempt. On `Stale`, do nothing: another attempt decides. On `Gone`, the job was removed while it
    ran. Safe to repeat: the second answer is `Stale`, unless the job came back and waits ready by then, when it is
    postponed once more.
    """
    mode, value = check_due(delay_ms=delay_ms, at_ms=at_ms)
    args: tuple[Arg, ...] = (job_id, check_token(token), mode, value)
    if unknown_deferrals is not None:
        args = (
            *args,
            b"1" if uncounted else b"",
            check_number("unknown", unknown_deferrals, minimum=1, maximum=MAX_ATTEMPTS_LIMIT),
        )
    elif uncounted:
        args = (*args, b"1")
    return Call(DELAY, (keys.job(job_id), keys.active, keys.schedule), args, partial(_decode_delay, job_id), job_id)


def _decode_delay(job_id: JobId, reply: Reply) -> Delayed | Gone | Stale:
    match reply:
        case int(1):
            return Delayed(job_id)
        case ErrorReply(text="EMQSTALE job gone"):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(DELAY, job_id, reply)
