"""browse: one page of a set, in its order or against it (ours, docs/wire.md; protocol 4.11).

counts: how many jobs are in each set, and how many ended in each way (protocol 4.18.6).

get_job: read a job's row (protocol 4.18.7).

get_state: where a job is (protocol 4.18.7).

glance: what a list tells of its jobs (ours, docs/wire.md).

logs: a slice of a job's log (ours, docs/wire.md).

metrics: how often something happened (protocol 4.18.8).
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq.errors import InvalidOptionError
from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.decoding import (
    MalformedReplyError,
    decode_bytes,
    decode_int,
    decode_job_id,
    decode_lane,
    decode_per_job,
    decode_state,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import (
    Absent,
    BrowsedJob,
    Corrupt,
    Counts,
    Gone,
    JobSummary,
    Logs,
    Metrics,
    Page,
    StoredJob,
)
from echomq.protocol.states import COUNT_NAMES, SET_NAMES, CountName, JobState, SetName
from echomq.protocol.validation import check_batch, check_limit, check_number

__all__ = [
    "BROWSE",
    "COUNTS",
    "GET_JOB",
    "GET_STATE",
    "GLANCE",
    "LOGS",
    "METRICS",
    "browse",
    "check_count_name",
    "counts",
    "get_job",
    "get_state",
    "get_summaries",
    "logs",
    "metrics",
]


BROWSE = Transition(
    name="browse",
    keys=("set",),
    args=("limit", "newest_first", "after_score", "after_id"),
    idempotent=True,
    section="ours",
)

_UNTIMED: Final = (SetName.PENDING, SetName.DEAD)


def browse(
    keys: QueueKeys,
    name: SetName,
    *,
    lane: str | None = None,
    limit: int = 100,
    newest_first: bool | None = None,
    after: BrowsedJob | None = None,
) -> Call[Page]:
    """Read up to `limit` members of a set, 1 to 1000, strictly after the place of `after`.

    With `lane`, which goes with pending alone, the jobs that wait in that lane; without it, those that wait in none.
    Ask for the next page with the `after` of the page before, and the same order. None for `newest_first` means newest
    first in pending and dead, soonest first in active and schedule. A member that came or went between two pages is
    seen or not; no other is seen twice or missed. Raises `InvalidOptionError`, and `InvalidNameError` for what cannot be a lane's
    name, before anything is sent. Safe to repeat.
    """
    if name not in SET_NAMES:
        raise InvalidOptionError("name", name, f"one of {', '.join(SET_NAMES)}")
    name = SetName(name)
    if lane is not None and name is not SetName.PENDING:
        raise InvalidOptionError(
            "lane", lane, "a lane with pending only: jobs wait in lanes, and are elsewhere in one set"
        )
    backwards = name in _UNTIMED if newest_first is None else newest_first
    place = _place(after)
    set_keys = {
        SetName.PENDING: keys.pending if lane is None else keys.lane(lane),
        SetName.ACTIVE: keys.active,
        SetName.SCHEDULE: keys.schedule,
        SetName.DEAD: keys.dead,
    }
    return Call(
        BROWSE,
        (set_keys[name],),
        (check_limit(limit), b"1" if backwards else b"", *place),
        partial(_decode_browse, keys.queue, name, limit),
        keys.queue,
    )


def _place(after: BrowsedJob | None) -> tuple[Arg, Arg]:
    if after is None:
        return b"", b""
    if not isinstance(after, BrowsedJob):
        raise InvalidOptionError("after", after, "None, or the `after` of the page before")
    job = JobId.parse(after.job_id)
    if after.score is not None:
        return after.score, job
    return (0 if after.at_ms is None else check_number("at_ms", after.at_ms)), job


def _decode_browse(queue: str, name: SetName, limit: int, reply: Reply) -> Page:
    with suppress(MalformedReplyError):
        if isinstance(reply, list):
            jobs = tuple([_browsed(name, member) for member in reply])
            return Page(name, jobs, jobs[-1] if len(jobs) >= limit else None)
    raise reply_error(BROWSE, queue, reply)


def _browsed(name: SetName, member: Reply) -> BrowsedJob:
    match member:
        case [job, score]:
            return BrowsedJob(decode_job_id(job), None if name in _UNTIMED else _instant(score), decode_bytes(score))
        case _:
            raise MalformedReplyError


def _instant(score: Reply) -> int | None:
    # The instants of this edition are whole; another speaker can have written any number.
    try:
        return int(float(decode_bytes(score)))
    except OverflowError:
        return None
    except ValueError:
        raise MalformedReplyError from None


COUNTS = Transition(
    name="counts",
    keys=("base",),
    args=(),
    more_keys="set",
    more_args=("metric",),
    idempotent=True,
    section="4.18.6",
)

_METRICS: Final = (CountName.COMPLETED, CountName.FAILED)


def counts(keys: QueueKeys, names: Sequence[CountName | str] = COUNT_NAMES) -> Call[Counts]:
    """Count the jobs of sets, and how many jobs completed or died in all, at one instant.

    `pending` counts the flat set only, not the lanes. `scheduled`, the state, stands for `schedule`, the set. Raises
    `InvalidOptionError` for a name that cannot be counted. Safe to repeat, and cheap: nothing is walked.
    """
    if isinstance(names, str):
        raise InvalidOptionError("names", names, "a sequence of names")
    wanted = dict.fromkeys(check_count_name(name) for name in names)
    sets = [name for name in wanted if name not in _METRICS]
    metrics = [name for name in wanted if name in _METRICS]
    set_keys = {
        CountName.PENDING: keys.pending,
        CountName.ACTIVE: keys.active,
        CountName.SCHEDULE: keys.schedule,
        CountName.DEAD: keys.dead,
    }
    return Call(
        COUNTS,
        (keys.base, *[set_keys[name] for name in sets]),
        [name.encode() for name in metrics],
        partial(_decode_counts, keys.queue, (*sets, *metrics)),
        keys.queue,
    )


def check_count_name(name: CountName | str) -> CountName:
    """Return what the name stands for, or raise `InvalidOptionError`."""
    try:
        return CountName(name)
    except ValueError:
        allowed = ", ".join(known.value for known in COUNT_NAMES)
        raise InvalidOptionError("the name to count", name, f"one of {allowed}") from None


def _decode_counts(queue: str, names: tuple[CountName, ...], reply: Reply) -> Counts:
    if isinstance(reply, list) and len(reply) == len(names) and all(isinstance(count, int) for count in reply):
        return Counts(dict(zip(names, reply, strict=True)))
    raise reply_error(COUNTS, queue, reply)


GET_JOB = Transition(name="get_job", keys=("job",), args=(), idempotent=True, section="4.18.7")

_OWN_FIELDS: Final = frozenset(
    (
        b"state",
        b"attempts",
        b"payload",
        b"group",
        b"last_error",
        b"progress",
        b"max_attempts",
        b"unspent",
        b"died_at",
        b"schedule",
        b"tick",
        b"checkpoint",
        b"cancel",
        b"watchers",
    )
)


def get_job(keys: QueueKeys, job_id: JobId) -> Call[StoredJob | Absent]:
    """Read everything that is stored about a job.

    `Absent` means that there is no job: it was completed or removed, or its row is one that a late speaker left behind.
    The row's state can lag behind the sets; `get_state` asks these. Raises `WrongTypeError` when the row is no hash. Safe to
    repeat.
    """
    return Call(GET_JOB, (keys.job(job_id),), (), partial(_decode_get_job, job_id), job_id)


def _decode_get_job(job_id: JobId, reply: Reply) -> StoredJob | Absent:
    with suppress(MalformedReplyError):
        fields = _fields(reply)
        return _stored(job_id, fields) if b"attempts" in fields else Absent(job_id)
    raise reply_error(GET_JOB, job_id, reply)


def _fields(reply: Reply) -> dict[bytes, bytes]:
    if not isinstance(reply, list) or len(reply) % 2:
        raise MalformedReplyError
    return {decode_bytes(name): decode_bytes(value) for name, value in zip(reply[::2], reply[1::2], strict=True)}


def _stored(job_id: JobId, fields: dict[bytes, bytes]) -> StoredJob:
    return StoredJob(
        job_id=job_id,
        state=decode_state(fields.get(b"state", b"")),
        attempts=decode_int(fields[b"attempts"]),
        payload=fields.get(b"payload"),
        lane=_words(fields.get(b"group")),
        last_error=_words(fields.get(b"last_error")),
        progress=fields.get(b"progress"),
        max_attempts=_count(fields.get(b"max_attempts")),
        uncounted=_count(fields.get(b"unspent")) or 0,
        died_at_ms=_count(fields.get(b"died_at")),
        schedule=_words(fields.get(b"schedule")),
        tick_ms=_count(fields.get(b"tick")),
        checkpoint=fields.get(b"checkpoint"),
        cancel_reason=_words(fields.get(b"cancel")),
        watchers=tuple((_words(fields.get(b"watchers")) or "").split()),
        extra={name: value for name, value in fields.items() if name not in _OWN_FIELDS},
    )


def _words(value: bytes | None) -> str | None:
    return None if value is None else value.decode("utf-8", "replace")


def _count(value: bytes | None) -> int | None:
    return None if value is None else decode_int(value)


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
        partial(_decode_get_state, job_id),
        job_id,
    )


def _decode_get_state(job_id: JobId, reply: Reply) -> JobState:
    if isinstance(reply, bytes) and reply in _STATES:
        return _STATES[reply]
    raise reply_error(GET_STATE, job_id, reply)


GLANCE = Transition(
    name="glance",
    keys=("base",),
    args=("error_bytes", "payload_bytes"),
    more_args=("id",),
    idempotent=True,
    section="ours",
)

_Answer = JobSummary | Gone | Corrupt


def get_summaries(
    keys: QueueKeys, jobs: Sequence[JobId], *, error_bytes: int, payload_bytes: int
) -> Call[tuple[JobSummary | Gone | Corrupt, ...]]:
    """Read of 1 to 1000 jobs what a list tells of them: see `JobSummary`.

    Of an error the first `error_bytes` are told, and a payload only if it has at most `payload_bytes`; with 0 none is
    read. The answers stand in the order of the jobs and may be fewer, at least one: behind 4 MiB of errors and payloads
    the reply ends; ask again for the rest. `Gone`: there is no such job. `Corrupt`: another program replaced its row.
    Changes nothing, so it is safe to repeat.
    """
    check_batch("jobs", jobs)
    asked = tuple([JobId.parse(job) for job in jobs])
    bounds = (check_number("error_bytes", error_bytes), check_number("payload_bytes", payload_bytes))
    return Call(GLANCE, (keys.base,), (*bounds, *asked), partial(_decode_glance, keys.queue, asked), keys.queue)


def _decode_glance(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    with suppress(MalformedReplyError):
        return decode_per_job(jobs, reply, _one)
    raise reply_error(GLANCE, queue, reply)


def _one(job_id: JobId, said: Reply) -> _Answer:
    match said:
        case b"gone":
            return Gone(job_id)
        case b"broken":
            return Corrupt(job_id)
        case [attempts, group, died_at, error, payload]:
            return JobSummary(
                job_id,
                decode_int(attempts),
                None if group is None else decode_lane(group),
                None if died_at is None else decode_int(died_at),
                None if error is None else decode_bytes(error).decode("utf-8", "replace"),
                None if payload is None else decode_bytes(payload),
            )
        case _:
            raise MalformedReplyError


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
    return Call(LOGS, (keys.job(job_id), keys.job_logs(job_id)), args, partial(_decode_logs, job_id), job_id)


def _decode_logs(job_id: JobId, reply: Reply) -> Logs | Gone:
    match reply:
        case [b"logs", int(total), list(lines)] if all(isinstance(line, bytes) for line in lines):
            return Logs(tuple(lines), total)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise reply_error(LOGS, job_id, reply)


METRICS = Transition(name="metrics", keys=("metrics", "data"), args=(), idempotent=True, section="4.18.8")


def metrics(keys: QueueKeys, name: CountName) -> Call[Metrics]:
    """Ask how many jobs completed, or died, since the queue began. Safe to repeat.

    Raises `InvalidOptionError` for a name that is no metric. The series is reserved by the protocol; nothing writes it.
    """
    pairs: dict[CountName, tuple[bytes, bytes]] = {
        CountName.COMPLETED: (keys.metrics_completed, keys.metrics_completed_data),
        CountName.FAILED: (keys.metrics_failed, keys.metrics_failed_data),
    }
    if name not in pairs:
        raise InvalidOptionError("name", name, f"{' or '.join(pairs)}")
    return Call(METRICS, pairs[name], (), partial(_decode_metrics, keys.queue), keys.queue)


def _decode_metrics(queue: str, reply: Reply) -> Metrics:
    match reply:
        case [int(count), int(length)]:
            return Metrics(count, length)
        case _:
            raise reply_error(METRICS, queue, reply)
