"""Waiting times, error groups and the bounds of the inspector, on the in-memory server with a manual clock."""

from collections.abc import Iterator

import pytest

from echomq import EchoMQ, JobState
from echomq.app import state_of
from echomq.errors import InvalidOptionError
from echomq.features.admin.search.results import ErrorGrouper, ListedJob
from echomq.protocol import Taken
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.protocol.timing.triggers import Every
from echomq.tasks import JobRecord
from echomq.testing import MemoryApp, memory_app

QUEUE = "mail"
DAY_S = 86_400
JOB_ID = JobId.parse("JOB0NgWefAEJfs")


@pytest.fixture
def memory() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(queue=QUEUE)) as created:
        yield created


@pytest.fixture
def app(memory: MemoryApp) -> EchoMQ:
    return memory.app


def bury(app: EchoMQ, count: int) -> list[JobId]:
    jobs = app.jobs(QUEUE)
    ids = [verdict.job_id for verdict in jobs.enqueue_many([b"x"] * count)]
    while isinstance(claimed := jobs.consumer.take(lease_ms=1000, size=1000), Taken) and claimed.jobs:
        for job in claimed.jobs:
            jobs.consumer.bury(job.job_id, job.token, error="failed")
    return ids


def dead(error: str, task: str = "charge") -> JobRecord:
    return JobRecord(job_id=JOB_ID, queue=QUEUE, state=JobState.DEAD, task=task, error=error)


@pytest.mark.parametrize("lane", [None, "acme"])
def test_delayed_job_waits_only_since_it_became_ready(memory: MemoryApp, app: EchoMQ, lane: str | None) -> None:
    jobs, inspector = app.jobs(QUEUE), app.inspector()
    jobs.enqueue_in(b"x", delay_ms=DAY_S * 1000, lane=lane)
    assert inspector.backlog(QUEUE).oldest_wait is None
    memory.clock.advance(DAY_S - 10)
    jobs.enqueue(b"x", lane=lane)
    memory.clock.advance(10)
    jobs.promote()
    memory.clock.advance(1)
    assert inspector.backlog(QUEUE).oldest_wait == 11


def test_retried_dead_job_waits_only_since_the_retry(memory: MemoryApp, app: EchoMQ) -> None:
    bury(app, 1)
    memory.clock.advance(DAY_S)
    app.bulk().retry(f"queue:{QUEUE}")
    memory.clock.advance(2)
    assert app.inspector().backlog(QUEUE).oldest_wait == 2


def test_expired_leases_and_due_schedules_are_runnable_without_a_worker(memory: MemoryApp, app: EchoMQ) -> None:
    jobs, inspector = app.jobs(QUEUE), app.inspector()
    job_id = jobs.enqueue(b"x").job_id
    jobs.consumer.claim(lease_ms=1000)
    app.schedules(QUEUE).register("daily", Every(DAY_S), b"x")
    assert inspector.backlog(QUEUE).runnable == 0
    memory.clock.advance(DAY_S + 1)
    backlog = inspector.backlog(QUEUE)
    assert (backlog.pending, backlog.runnable, backlog.oldest_wait) == (0, 1, DAY_S)
    assert [reason.code for reason in inspector.why(job_id, queue=QUEUE)] == ["no_worker", "lease_expired"]


def test_backlog_is_scanned_in_batches_and_ranked_across_them(memory: MemoryApp, app: EchoMQ) -> None:
    jobs = app.jobs(QUEUE)
    jobs.enqueue(b"x", lane="z-slow")
    memory.clock.advance(60)
    jobs.enqueue_many([b"x"] * 3, lane="a-large")
    for number in range(500):
        jobs.enqueue(b"x", lane=f"m{number}")

    first, last = state_of(app).backend.sync.merged_queue(QUEUE).scan_backlog()

    assert (first.lanes_scanned, first.lanes_total, first.pending, first.is_complete) == (500, 502, 502, False)
    assert (last.lanes_scanned, last.pending, last.oldest_wait, last.is_complete) == (502, 504, 60, True)
    assert (last.largest_lanes[0].lane, last.slowest_lanes[0].lane) == ("a-large", "z-slow")
    assert len(last.largest_lanes) == len(last.slowest_lanes) == 100


@pytest.mark.slow
@pytest.mark.parametrize("state", ["pending", "completed"])
def test_scan_examines_a_bounded_number_of_jobs_and_can_be_resumed(memory: MemoryApp, app: EchoMQ, state: str) -> None:
    @app.task(name="common")
    async def common() -> None: ...

    @app.task(name="rare")
    async def rare() -> None: ...

    wanted = rare.enqueue()
    common.enqueue_many([()] * 1300)
    if state == "completed":
        memory.drain(limit=2000)

    first = next(app.inspector().scan(f"state:{state} task:rare"))
    second = app.inspector().jobs(f"state:{state} task:rare", cursor=first.cursor)

    assert (first.jobs, first.scanned, first.total, first.is_complete) == ((), 1000, 1301, False)
    assert (second.scanned, second.total) == (1301, 1301)
    assert ([job.record.job_id for job in second.jobs], second.cursor) == ([wanted.job_id], None)


@pytest.mark.parametrize("cursor", ["", "x", "nan,JOB1", "9:", "0:x"])
def test_invalid_cursor_is_rejected(app: EchoMQ, cursor: str) -> None:
    inspector = app.inspector()
    for state in ("pending", "dead", "completed"):
        with pytest.raises(InvalidOptionError):
            inspector.jobs(f"state:{state}", cursor=cursor)
    with pytest.raises(InvalidOptionError):
        inspector.lanes(QUEUE, cursor=cursor)


@pytest.mark.parametrize(
    "errors",
    [
        ("ValueError: order 17 not found", "ValueError: order 123456 not found\n  File other.py"),
        ("x.Gone: 550e8400-e29b-41d4-a716-446655440000", "x.Gone: abcdefab-cdef-4abc-8def-abcdefabcdef"),
        ("x.Declined: cus_N3fA9 owes 1,200.50", "x.Declined: cus_77bQz owes 3"),
        ("OSError: 10.0.0.5:6379 at 2026-01-02T03:04:05Z", "OSError: 10.1.2.3:80 at 2027-11-12T13:14:15Z"),
        ("x.Bounce: ann@example.com is full", "x.Bounce: bob+shop@mail.example.org is full"),
        ("ValueError: can't parse 'Ann Lee'", "ValueError: can't parse 'bob/and/co'"),
        ("x.Failed: GET https://a.test/u/1?token=abc", "x.Failed: GET https://a.test/u/22?token=xyz"),
        ("ValueError: missing [1, 2, 3]", "ValueError: missing [4]"),
    ],
)
def test_ids_and_numbers_do_not_split_a_group(errors: tuple[str, str]) -> None:
    assert dead(errors[0]).group == dead(errors[1]).group


def hide_names(_task: str | None, values: dict[str, str]) -> dict[str, str]:
    return {name: value.replace("Ada", "someone") for name, value in values.items()}


def test_group_of_a_record_finds_it_under_a_redaction_hook(app: EchoMQ, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ECHOMQ_REDACT", f"{__name__}:hide_names")
    jobs = app.jobs(QUEUE)
    job_id = jobs.enqueue(b"x").job_id
    jobs.consumer.claim(lease_ms=60_000)
    jobs.consumer.bury(job_id, Token(1), error="ValueError: Ada is unknown")
    (job,) = app.inspector().jobs("state:dead").jobs
    assert app.inspector().count(f"group:{job.record.group}") == 1


def test_different_failures_are_different_groups() -> None:
    errors = ["KeyError: 'email'", "KeyError: 'phone'", "ValueError: 'email'", "s3.Error: x", "s4.Error: x", "x", ""]
    assert len({dead(error, task).group for error in errors for task in ("a", "b")}) == 2 * len(errors)


def test_frequent_error_is_counted_exactly_among_many_distinct_ones() -> None:
    grouper = ErrorGrouper(lambda job: job.error or "")
    for batch in range(12):
        jobs = [dead("frequent"), dead("frequent"), *(dead("rare", f"{batch}-{n}") for n in range(250))]
        grouper.add(ListedJob(job) for job in jobs)
    groups = grouper.groups()
    assert (len(groups), groups[0].message, groups[0].count) == (100, "frequent", 24)


@pytest.mark.parametrize("result_ttl", [None, 60])
def test_completed_job_does_not_count_released_claims(memory: MemoryApp, app: EchoMQ, result_ttl: int | None) -> None:
    @app.task(result_ttl=result_ttl)
    def send() -> None: ...

    handle, consumer = send.enqueue(), app.jobs(QUEUE).consumer
    consumer.claim(lease_ms=1000)
    consumer.release(handle.job_id, Token(1), unstarted=True)
    memory.drain()
    assert (handle.status().state, handle.status().attempts) == (JobState.COMPLETED, 1)


def test_deferral_before_the_start_is_not_an_attempt(memory: MemoryApp, app: EchoMQ) -> None:
    handle = app.task_by_name("added_later").enqueue()
    memory.drain(QUEUE, raise_errors=False)
    assert (handle.status().unknown_task_count, handle.status().attempts) == (1, 0)
