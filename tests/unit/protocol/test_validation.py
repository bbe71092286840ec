"""Handles reject invalid arguments before they build a `Call`."""

from collections.abc import Callable
from typing import Any, cast

import pytest

from echomq._utils.errors import InvalidIdError
from echomq.errors import InvalidNameError, InvalidOptionError, PayloadTooLargeError, ValidationError
from echomq.protocol import Completion, NewJob, NewSchedule
from echomq.protocol.ack.calls import MAX_ERROR_BYTES, bury, complete, complete_many, delay, release, retry
from echomq.protocol.attempt.calls import (
    add_log,
    clear_crashes,
    extend,
    extend_many,
    get_attempt_info,
    has_dependents,
    mark_started,
    mark_stopping,
    update_progress,
)
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gbclaim, gclaim, gwclaim, take, wake
from echomq.protocol.enqueue.calls import enqueue, enqueue_at, enqueue_in, enqueue_many, genqueue
from echomq.protocol.ids import MAX_ID_TIMESTAMP_MS, BrandedId, JobId
from echomq.protocol.jobs.calls import MAX_REASON_BYTES, cancel, remove, reschedule, update_data
from echomq.protocol.lanes.calls import (
    depth,
    gdrain,
    get_lane,
    glimit,
    gpause,
    greassign,
    gresume,
    gweight,
    lanes,
    waiting,
)
from echomq.protocol.maintenance.calls import greap_group, promote, purge, reap, repair
from echomq.protocol.nodes.calls import lease_node, return_node
from echomq.protocol.queries.calls import browse, counts, logs, metrics
from echomq.protocol.queries.records import BrowsedJob
from echomq.protocol.queues.calls import drain, obliterate, set_concurrency
from echomq.protocol.results.calls import watch_many
from echomq.protocol.schedules.calls import (
    due_schedules,
    fire_schedule,
    list_schedules,
    register_schedule,
    resume_schedule,
    run_schedule,
)
from echomq.protocol.schedules.records import ScheduleCursor
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import SetName
from echomq.protocol.steps.calls import save_step
from echomq.protocol.steps.records import NewRecord, RecordKind
from echomq.protocol.timing.misfire import FiringPlan
from echomq.protocol.timing.triggers import Cron, Every
from echomq.protocol.validation import (
    MAX_ATTEMPTS_LIMIT,
    MAX_CHECKPOINT_BYTES,
    MAX_CONCURRENCY_LIMIT,
    MAX_LANE_WEIGHT,
    MAX_LEASE_MS,
    MAX_PROGRESS_BYTES,
    MAX_TIMESTAMP_MS,
)
from tests.support.errors import raises
from tests.unit.protocol.cases.catalog import JOB, KEYS, TOKEN

CallBuilder = Callable[[int], Call[object]]

# Call builders that take a fencing token.
TOKENS: dict[str, Callable[[Any], Call[object]]] = {
    "add_log": lambda token: add_log(KEYS, JOB, b"", token=token),
    "complete": lambda token: complete(KEYS, JOB, token),
    "complete_many": lambda token: complete_many(KEYS, [Completion(JOB, token)]),
    "delay": lambda token: delay(KEYS, JOB, token, delay_ms=0),
    "extend": lambda token: extend(KEYS, JOB, token, lease_ms=1),
    "extend_many": lambda token: extend_many(KEYS, [(JOB, token)], lease_ms=1),
    "release": lambda token: release(KEYS, JOB, token),
    "retry": lambda token: retry(KEYS, JOB, token, delay_ms=0, max_attempts=0, error=""),
    "update_data": lambda token: update_data(KEYS, JOB, b"", token=token),
    "bury": lambda token: bury(KEYS, JOB, token, error=""),
    "save_step": lambda token: save_step(KEYS, JOB, token, NewRecord("checkpoint", RecordKind.CHECKPOINT, b"")),
    "mark_started": lambda token: mark_started(KEYS, [(JOB, token)]),
    "clear_crashes": lambda token: clear_crashes(KEYS, JOB, token),
    "mark_stopping": lambda token: mark_stopping(KEYS, [(JOB, token)]),
    "update_progress": lambda token: update_progress(KEYS, JOB, b"", token=token),
}

MAX_INT = 2**53 - 1

DAILY = NewSchedule(name="n", trigger=Cron("@daily"), payload=b"")


def register(**overrides: object) -> Call[object]:
    fields = {"name": "n", "trigger": Every.from_ms(5), "payload": b"", **overrides}
    return register_schedule(KEYS, NewSchedule(**fields))  # type: ignore[arg-type]  # deliberately untyped


# (call builder, minimum, maximum) for each integer argument.
NUMBERS: dict[str, tuple[CallBuilder, int, int]] = {
    "add_log keep": (lambda n: add_log(KEYS, JOB, b"", keep=n), 1, MAX_INT),
    "browse limit": (lambda n: browse(KEYS, SetName.DEAD, limit=n), 1, MAX_BATCH_SIZE),
    "claim lease": (lambda n: claim(KEYS, lease_ms=n), 1, MAX_LEASE_MS),
    "complete ttl": (lambda n: complete(KEYS, JOB, TOKEN, result_ttl_ms=n), 0, MAX_INT),
    "complete_many ttl": (lambda n: complete_many(KEYS, [Completion(JOB, TOKEN, b"", n)]), 0, MAX_INT),
    "delay in": (lambda n: delay(KEYS, JOB, TOKEN, delay_ms=n), 0, MAX_INT),
    "delay at": (lambda n: delay(KEYS, JOB, TOKEN, at_ms=n), 0, MAX_INT),
    "drain limit": (lambda n: drain(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "enqueue max_attempts": (lambda n: enqueue(KEYS, JOB, b"", max_attempts=n), 1, MAX_ATTEMPTS_LIMIT),
    "enqueue_many max_attempts": (lambda n: enqueue_many(KEYS, [NewJob(JOB, b"", n)]), 1, MAX_ATTEMPTS_LIMIT),
    "enqueue_at at": (lambda n: enqueue_at(KEYS, JOB, b"", at_ms=n), 0, MAX_INT),
    "enqueue_in delay": (lambda n: enqueue_in(KEYS, JOB, b"", delay_ms=n), 0, MAX_INT),
    "enqueue_in max_attempts": (
        lambda n: enqueue_in(KEYS, JOB, b"", delay_ms=0, max_attempts=n),
        1,
        MAX_ATTEMPTS_LIMIT,
    ),
    "extend lease": (lambda n: extend(KEYS, JOB, TOKEN, lease_ms=n), 1, MAX_LEASE_MS),
    "extend_many lease": (lambda n: extend_many(KEYS, [(JOB, TOKEN)], lease_ms=n), 1, MAX_LEASE_MS),
    "gbclaim lease": (lambda n: gbclaim(KEYS, lease_ms=n), 1, MAX_LEASE_MS),
    "gbclaim size": (lambda n: gbclaim(KEYS, lease_ms=1, size=n), 1, MAX_BATCH_SIZE),
    "gclaim lease": (lambda n: gclaim(KEYS, lease_ms=n), 1, MAX_LEASE_MS),
    "gdrain limit": (lambda n: gdrain(KEYS, "red", limit=n), 1, MAX_BATCH_SIZE),
    "genqueue max_attempts": (lambda n: genqueue(KEYS, JOB, b"", lane="red", max_attempts=n), 1, MAX_ATTEMPTS_LIMIT),
    "glimit limit": (lambda n: glimit(KEYS, "red", n), 1, MAX_CONCURRENCY_LIMIT),
    "greap_group limit": (lambda n: greap_group(KEYS, "red", limit=n), 1, MAX_BATCH_SIZE),
    "greap_group max_attempts": (lambda n: greap_group(KEYS, "red", max_attempts=n), 1, MAX_INT),
    "gweight weight": (lambda n: gweight(KEYS, "red", n), 1, MAX_LANE_WEIGHT),
    "gwclaim lease": (lambda n: gwclaim(KEYS, lease_ms=n), 1, MAX_LEASE_MS),
    "lanes limit": (lambda n: lanes(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "set_concurrency limit": (lambda n: set_concurrency(KEYS, n), 1, MAX_CONCURRENCY_LIMIT),
    "take lease": (lambda n: take(KEYS, lease_ms=n, size=1), 1, MAX_LEASE_MS),
    "take size": (lambda n: take(KEYS, lease_ms=1, size=n), 1, MAX_BATCH_SIZE),
    "take park": (lambda n: take(KEYS, lease_ms=1, size=1, park_ms=n), 1, 3_600_000),
    "waiting limit": (lambda n: waiting(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "wake wakeups": (lambda n: wake(KEYS, wakeups=n), 1, MAX_BATCH_SIZE),
    "lease_node node": (lambda n: lease_node(b"me", node=n, mark_ms=0, lease_ms=1), 0, 1023),
    "lease_node mark": (lambda n: lease_node(b"me", node=None, mark_ms=n, lease_ms=1), 0, MAX_ID_TIMESTAMP_MS),
    "lease_node lease": (lambda n: lease_node(b"me", node=None, mark_ms=0, lease_ms=n), 1, MAX_LEASE_MS),
    "logs start": (lambda n: logs(KEYS, JOB, start=n), 0, MAX_INT),
    "logs count": (lambda n: logs(KEYS, JOB, count=n), 1, MAX_BATCH_SIZE),
    "obliterate budget": (lambda n: obliterate(KEYS, budget=n), 1, MAX_BATCH_SIZE),
    "promote limit": (lambda n: promote(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "purge age": (lambda n: purge(KEYS, age_ms=n), 0, MAX_INT),
    "purge limit": (lambda n: purge(KEYS, age_ms=0, limit=n), 1, MAX_BATCH_SIZE),
    "reap limit": (lambda n: reap(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "reap max_crashes": (lambda n: reap(KEYS, max_crashes=n), 1, MAX_INT),
    "reap max_attempts": (lambda n: reap(KEYS, max_attempts=n), 1, MAX_INT),
    "register_schedule max_attempts": (lambda n: register(max_attempts=n), 1, MAX_ATTEMPTS_LIMIT),
    "register_schedule after": (lambda n: register_schedule(KEYS, DAILY, after_ms=n), 0, MAX_TIMESTAMP_MS),
    "resume_schedule after": (
        lambda n: resume_schedule(KEYS, "n", trigger=DAILY.trigger, after_ms=n),
        0,
        MAX_TIMESTAMP_MS,
    ),
    "run_schedule tick": (lambda n: run_schedule(KEYS, "n", JOB, tick_ms=n), 0, MAX_INT),
    "due_schedules limit": (lambda n: due_schedules(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "list_schedules limit": (lambda n: list_schedules(KEYS, limit=n), 1, MAX_BATCH_SIZE),
    "fire_schedule due": (lambda n: fire_schedule(KEYS, "n", due_ms=n, jobs=[]), 0, MAX_INT),
    "fire_schedule next": (
        lambda n: fire_schedule(KEYS, "n", due_ms=0, jobs=[], plan=FiringPlan((), 0, n)),
        0,
        MAX_INT,
    ),
    "fire_schedule dropped": (
        lambda n: fire_schedule(KEYS, "n", due_ms=0, jobs=[], plan=FiringPlan((), n, 1)),
        0,
        MAX_INT,
    ),
    "repair budget": (lambda n: repair(KEYS, budget=n), 1, MAX_BATCH_SIZE),
    "reschedule in": (lambda n: reschedule(KEYS, JOB, delay_ms=n), 0, MAX_INT),
    "reschedule at": (lambda n: reschedule(KEYS, JOB, at_ms=n), 0, MAX_INT),
    "retry delay": (lambda n: retry(KEYS, JOB, TOKEN, delay_ms=n, max_attempts=0, error=""), 0, MAX_INT),
    "retry max_attempts": (lambda n: retry(KEYS, JOB, TOKEN, delay_ms=0, max_attempts=n, error=""), 0, MAX_INT),
    "return_node node": (lambda n: return_node(b"me", n, last_ms=0), 0, 1023),
    "return_node last": (lambda n: return_node(b"me", 0, last_ms=n), 0, MAX_INT),
}

# Call builders that take a bytes argument.
BYTES: dict[str, Callable[[bytes], Call[object]]] = {
    "add_log": lambda value: add_log(KEYS, JOB, value),
    "complete": lambda value: complete(KEYS, JOB, TOKEN, result=value),
    "complete_many": lambda value: complete_many(KEYS, [Completion(JOB, TOKEN, value)]),
    "enqueue": lambda value: enqueue(KEYS, JOB, value),
    "enqueue_many": lambda value: enqueue_many(KEYS, [NewJob(JOB, value)]),
    "enqueue_at": lambda value: enqueue_at(KEYS, JOB, value, at_ms=0),
    "enqueue_in": lambda value: enqueue_in(KEYS, JOB, value, delay_ms=0),
    "genqueue": lambda value: genqueue(KEYS, JOB, value, lane="red"),
    "lease_node": lambda value: lease_node(value, node=None, mark_ms=0, lease_ms=1),
    "return_node": lambda value: return_node(value, 0, last_ms=0),
    "register_schedule": lambda value: register(payload=value),
    "update_data": lambda value: update_data(KEYS, JOB, value),
    "save_step": lambda value: save_step(KEYS, JOB, TOKEN, NewRecord("checkpoint", RecordKind.CHECKPOINT, value)),
    "update_progress": lambda value: update_progress(KEYS, JOB, value),
}


def as_params(table: dict[str, object]) -> list[object]:
    return [pytest.param(value, id=name) for name, value in table.items()]


@pytest.mark.parametrize("build", as_params({**TOKENS}))
def test_rejects_invalid_token(build: Callable[[object], object]) -> None:
    build(1)
    for token in (0, -1, 2**53, True, 1.0, "1", b"1"):
        with raises(InvalidOptionError, name="token"):
            build(token)


@pytest.mark.parametrize(
    ("build", "minimum", "maximum"), [pytest.param(*case, id=name) for name, case in NUMBERS.items()]
)
def test_enforces_integer_range(build: CallBuilder, minimum: int, maximum: int) -> None:
    build(minimum)
    build(maximum)
    for value in (minimum - 1, maximum + 1, True, 1.0, "1", float("nan")):
        with pytest.raises(InvalidOptionError):
            build(value)  # type: ignore[arg-type]  # deliberately invalid


@pytest.mark.parametrize("build", as_params({**BYTES}))
@pytest.mark.parametrize(
    "value", ["text", 1, bytearray(b"x"), memoryview(b"x")], ids=lambda value: type(value).__name__
)
def test_rejects_non_bytes_values(build: Callable[[object], object], value: object) -> None:
    build(b"x")
    with pytest.raises(ValidationError, match="must be bytes"):
        build(value)


@pytest.mark.parametrize("size", [0, MAX_BATCH_SIZE + 1])
def test_rejects_empty_and_oversized_batches(size: int) -> None:
    with pytest.raises(InvalidOptionError):
        enqueue_many(KEYS, [NewJob(JOB, b"")] * size)
    with pytest.raises(InvalidOptionError):
        complete_many(KEYS, [Completion(JOB, TOKEN)] * size)
    with pytest.raises(InvalidOptionError):
        extend_many(KEYS, [(JOB, TOKEN)] * size, lease_ms=1)
    with pytest.raises(InvalidOptionError):
        get_attempt_info(KEYS, [JOB] * size)
    with pytest.raises(InvalidOptionError):
        watch_many(KEYS, "me", [JOB] * size)


def test_accepts_maximum_batch_size() -> None:
    assert len(enqueue_many(KEYS, [NewJob(JOB, b"")] * MAX_BATCH_SIZE).args) == 5 * MAX_BATCH_SIZE
    assert len(complete_many(KEYS, [Completion(JOB, TOKEN)] * MAX_BATCH_SIZE).args) == 4 * MAX_BATCH_SIZE
    assert len(extend_many(KEYS, [(JOB, TOKEN)] * MAX_BATCH_SIZE, lease_ms=1).args) == 2 * MAX_BATCH_SIZE + 2


@pytest.mark.parametrize(
    "build",
    [
        lambda: delay(KEYS, JOB, TOKEN),
        lambda: delay(KEYS, JOB, TOKEN, delay_ms=1, at_ms=1),
        lambda: reschedule(KEYS, JOB),
        lambda: reschedule(KEYS, JOB, delay_ms=1, at_ms=1),
    ],
)
def test_requires_exactly_one_of_delay_and_timestamp(build: Callable[[], object]) -> None:
    with pytest.raises(InvalidOptionError, match="exactly one"):
        build()


@pytest.mark.parametrize("names", [["pendin"], ["pending", "schedulded"], "pending", [None], [["dead"]]], ids=repr)
def test_counts_rejects_unknown_names(names: list[str]) -> None:
    with pytest.raises(InvalidOptionError):
        counts(KEYS, names)


def test_counts_deduplicates_names() -> None:
    assert len(counts(KEYS, ["dead", "dead", "failed", "failed"]).keys) == 2


@pytest.mark.parametrize("name", ["pending", "x", None])
def test_metrics_rejects_non_counter_names(name: object) -> None:
    with pytest.raises(InvalidOptionError, match="completed or failed"):
        metrics(KEYS, name)  # type: ignore[arg-type]  # deliberately invalid


@pytest.mark.parametrize("name", ["completed", "", None])
def test_browse_rejects_non_set_names(name: object) -> None:
    with pytest.raises(InvalidOptionError, match="pending, active, schedule, dead"):
        browse(KEYS, name)  # type: ignore[arg-type]  # deliberately invalid


def test_scheduled_is_an_alias_of_schedule() -> None:
    assert SetName("scheduled") is SetName.SCHEDULE
    assert browse(KEYS, SetName("scheduled")).keys == (KEYS.schedule,)
    assert tuple(counts(KEYS, ["scheduled", "schedule"]).keys) == (KEYS.base, KEYS.schedule)


@pytest.mark.parametrize("name", [SetName.ACTIVE, SetName.SCHEDULE, SetName.DEAD])
def test_browse_accepts_lane_only_for_pending(name: SetName) -> None:
    with pytest.raises(InvalidOptionError, match=r"^lane .* pending"):
        browse(KEYS, name, lane="red")


@pytest.mark.parametrize("cursor", ["", "x", "-1", "1.5", "٣", 17, b"17", "1" * 21], ids=repr)
@pytest.mark.parametrize("handle", [obliterate, repair], ids=["obliterate", "repair"])
def test_rejects_invalid_scan_cursor(handle: Callable[..., object], cursor: object) -> None:
    handle(KEYS, cursor="18446744073709551615")
    with pytest.raises(InvalidOptionError):
        handle(KEYS, cursor=cursor)


@pytest.mark.parametrize("dedup_id", ["", "a b", "{x}", "x" * 256])
def test_remove_rejects_invalid_dedup_id(dedup_id: str) -> None:
    with pytest.raises(InvalidNameError):
        remove(KEYS, JOB, dedup_id=dedup_id)


@pytest.mark.parametrize("owner", [b"", b"x" * 129])
def test_rejects_empty_and_oversized_owner(owner: bytes) -> None:
    with pytest.raises(ValidationError):
        lease_node(owner, node=None, mark_ms=0, lease_ms=1)
    with pytest.raises(ValidationError):
        return_node(owner, 0, last_ms=0)


@pytest.mark.parametrize(
    ("error", "sent"),
    [
        ("", b""),
        ("é", "é".encode()),
        ("a\ud800b", b"a?b"),
        ("x" * MAX_ERROR_BYTES, b"x" * MAX_ERROR_BYTES),
        ("x" * (MAX_ERROR_BYTES + 1), b"x" * MAX_ERROR_BYTES),
        # Truncation never splits a character.
        ("x" * (MAX_ERROR_BYTES - 1) + "é", b"x" * (MAX_ERROR_BYTES - 1)),
    ],
    ids=["empty", "text", "lone surrogate", "longest", "too long", "cut character"],
)
def test_error_message_is_truncated_to_valid_utf8(error: str, sent: bytes) -> None:
    for call in (retry(KEYS, JOB, TOKEN, delay_ms=0, max_attempts=0, error=error), bury(KEYS, JOB, TOKEN, error=error)):
        assert call.args[call.transition.args.index("reason")] == sent


def test_cancel_reason_is_validated_and_truncated() -> None:
    assert cancel(KEYS, JOB, reason="x" * 5000).args[1] == b"x" * MAX_REASON_BYTES
    assert cancel(KEYS, JOB, reason="\ud800").args[1] == b"?"
    with pytest.raises(InvalidOptionError, match=r"^reason "):
        cancel(KEYS, JOB, reason=cast("str", b"x"))


IDS: dict[str, Callable[[object], Call[object]]] = {
    "complete_many": lambda job_id: complete_many(KEYS, [Completion(cast("JobId", job_id), TOKEN)]),
    "enqueue_many": lambda job_id: enqueue_many(KEYS, [NewJob(cast("JobId", job_id), b"")]),
    "extend_many": lambda job_id: extend_many(KEYS, [(cast("JobId", job_id), TOKEN)], lease_ms=1),
    "purge": lambda job_id: purge(KEYS, age_ms=0, after=cast("JobId", job_id)),
    "has_dependents": lambda job_id: has_dependents(KEYS, [cast("JobId", job_id)]),
    "get_attempt_info": lambda job_id: get_attempt_info(KEYS, [cast("JobId", job_id)]),
    "watch_many": lambda job_id: watch_many(KEYS, "me", [cast("JobId", job_id)]),
    "browse": lambda job_id: browse(KEYS, SetName.DEAD, after=BrowsedJob(cast("JobId", job_id), None)),
}


@pytest.mark.parametrize("build", as_params({**IDS}))
def test_rejects_invalid_job_id(build: Callable[[object], object]) -> None:
    build(JOB)
    foreign = "ORD0NgWEfAEJfs"
    for job_id in ("", "JOB!", foreign, BrandedId.parse(foreign), b"JOB\xff", 5, bytearray(JOB.encode())):
        with pytest.raises(InvalidIdError):
            build(job_id)


@pytest.mark.parametrize("build", as_params({**IDS}))
def test_accepts_job_id_as_string(build: Callable[[object], Call[object]]) -> None:
    assert build(str(JOB)).args == build(JOB).args


@pytest.mark.parametrize("error", [None, b"bytes", 5, ValueError("x")], ids=repr)
def test_retry_rejects_non_string_error(error: object) -> None:
    with pytest.raises(InvalidOptionError, match=r"^error "):
        retry(KEYS, JOB, TOKEN, delay_ms=0, max_attempts=0, error=cast("str", error))


def test_enforces_checkpoint_size_limit() -> None:
    save_step(KEYS, JOB, TOKEN, NewRecord("checkpoint", RecordKind.CHECKPOINT, b"x" * MAX_CHECKPOINT_BYTES))
    with pytest.raises(PayloadTooLargeError, match=r"65,?536"):
        save_step(KEYS, JOB, TOKEN, NewRecord("checkpoint", RecordKind.CHECKPOINT, b"x" * (MAX_CHECKPOINT_BYTES + 1)))


def test_enforces_progress_size_limit() -> None:
    update_progress(KEYS, JOB, b"x" * MAX_PROGRESS_BYTES)
    with pytest.raises(PayloadTooLargeError, match=r"4,?096"):
        update_progress(KEYS, JOB, b"x" * (MAX_PROGRESS_BYTES + 1))


# Call builders that take a lane name.
LANES: dict[str, Callable[[str], Call[object]]] = {
    "browse": lambda lane: browse(KEYS, SetName.PENDING, lane=lane),
    "depth": lambda lane: depth(KEYS, lane),
    "enqueue_at": lambda lane: enqueue_at(KEYS, JOB, b"", at_ms=0, lane=lane),
    "enqueue_in": lambda lane: enqueue_in(KEYS, JOB, b"", delay_ms=0, lane=lane),
    "enqueue_many": lambda lane: enqueue_many(KEYS, [NewJob(JOB, b"", None, lane)]),
    "gdrain": lambda lane: gdrain(KEYS, lane),
    "genqueue": lambda lane: genqueue(KEYS, JOB, b"", lane=lane),
    "glimit": lambda lane: glimit(KEYS, lane, 1),
    "gpause": lambda lane: gpause(KEYS, lane),
    "greap_group": lambda lane: greap_group(KEYS, lane),
    "greassign": lambda lane: greassign(KEYS, JOB, lane),
    "gresume": lambda lane: gresume(KEYS, lane),
    "gweight": lambda lane: gweight(KEYS, lane, 1),
    "register_schedule": lambda lane: register(lane=lane),
    "get_lane": lambda lane: get_lane(KEYS, lane),
}


@pytest.mark.parametrize("build", as_params({**LANES}))
@pytest.mark.parametrize("lane", ["", "a b", "{x}", "x" * 129, b"red", 7.5], ids=repr)
def test_rejects_invalid_lane_name(build: Callable[[object], object], lane: object) -> None:
    for valid in ("PRT00000000001", "acme@eu", "a.b_c-d+e", "a:b", "é", 7, "x" * 128):
        build(valid)
    with pytest.raises(InvalidNameError, match="lane name" if isinstance(lane, str) else "lane name must be a str"):
        build(lane)


@pytest.mark.parametrize("listener", ["", "a b", "a\n", "é", "x" * 65, b"me", 7], ids=repr)
def test_rejects_invalid_listener_name(listener: object) -> None:
    watch_many(KEYS, "x" * 64, [JOB])
    with pytest.raises(InvalidOptionError, match="listener"):
        watch_many(KEYS, cast("str", listener), [JOB])


@pytest.mark.parametrize("timekeeper", ["", "a b", "a\n", "é", "x" * 65, b"me", 7], ids=repr)
def test_rejects_invalid_timekeeper_name(timekeeper: object) -> None:
    for build in (
        lambda name: take(KEYS, lease_ms=1, size=1, timekeeper=name),
        lambda name: wake(KEYS, wakeups=1, timekeeper=name),
    ):
        build("x" * 64)
        with pytest.raises(InvalidOptionError, match="timekeeper"):
            build(cast("str", timekeeper))


@pytest.mark.parametrize("wakeups", ["1", 1, None, bytearray(b"1")], ids=repr)
def test_take_requires_wakeups_as_bytes(wakeups: object) -> None:
    take(KEYS, lease_ms=1, size=1, wakeups=b"any token")
    with pytest.raises(InvalidOptionError, match="wakeups"):
        take(KEYS, lease_ms=1, size=1, wakeups=cast("bytes", wakeups))


@pytest.mark.parametrize("cursor", ["", 17, b"lanes red", "\u20ac"], ids=repr)
def test_lanes_rejects_invalid_cursor(cursor: object) -> None:
    lanes(KEYS, cursor="lanes red")
    with pytest.raises(InvalidOptionError, match="cursor"):
        lanes(KEYS, cursor=cast("str", cursor))


def test_zero_concurrency_limit_suggests_pausing() -> None:
    with pytest.raises(InvalidOptionError, match=r"^lane concurrency limit .*pause it"):
        glimit(KEYS, "red", 0)
    with pytest.raises(InvalidOptionError, match=r"^queue concurrency limit .*pause it"):
        set_concurrency(KEYS, 0)


def test_none_clears_a_setting() -> None:
    for call in (glimit(KEYS, "red", None), gweight(KEYS, "red", None), set_concurrency(KEYS, None)):
        assert call.args[-1] == b""


@pytest.mark.parametrize("after", [b"", "red", 7], ids=repr)
def test_waiting_rejects_invalid_cursor(after: object) -> None:
    waiting(KEYS, after=b"\xff")
    with pytest.raises(InvalidOptionError, match="after"):
        waiting(KEYS, after=cast("bytes", after))


@pytest.mark.parametrize("after", [b"n", "n", 7, (b"1", b"n")], ids=repr)
def test_list_schedules_rejects_invalid_cursor(after: object) -> None:
    list_schedules(KEYS, after=ScheduleCursor(b"1", b"n"))
    with pytest.raises(InvalidOptionError, match="after"):
        list_schedules(KEYS, after=cast("ScheduleCursor", after))
