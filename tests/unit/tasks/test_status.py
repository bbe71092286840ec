"""The sentences that say where a job stands, and what its progress tells."""

import pytest

from echomq.protocol.states import JobState
from echomq.tasks import JobProgressed, JobStatus
from tests.unit.tasks.helpers import JOB_ID

DUE_MS = 1_900_000_000_000


@pytest.mark.parametrize(
    ("status", "sentence"),
    [
        (
            JobStatus(job_id=JOB_ID, state=JobState.SCHEDULED, due_at_ms=DUE_MS),
            "it is scheduled for 2030-03-17 17:46:40 UTC",
        ),
        (JobStatus(job_id=JOB_ID, state=JobState.SCHEDULED), "it is scheduled for later"),
        (
            JobStatus(job_id=JOB_ID, state=JobState.SCHEDULED, due_at_ms=2**53, attempts=2, error="no paper\nand more"),
            f"it is scheduled for {2**53} ms since 1970, after attempt 2 failed (no paper)",
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.SCHEDULED, due_at_ms=DUE_MS, attempts=4, unknown_task_count=4),
            ("it is scheduled for 2030-03-17 17:46:40 UTC, and workers that took it do not know its task (4 times)"),
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.PENDING, attempts=1, unknown_task_count=1),
            "it waits in no lane, and workers that took it do not know its task (1 time)",
        ),
        (JobStatus(job_id=JOB_ID, state=JobState.PENDING), "it waits in no lane"),
        (JobStatus(job_id=JOB_ID, state=JobState.PENDING, ahead=1), "it waits in no lane, with 1 job ahead of it"),
        (
            JobStatus(job_id=JOB_ID, state=JobState.PENDING, lane="acme", ahead=1000, ahead_is_lower_bound=True),
            "it waits in the lane acme, with 1000 or more jobs ahead of it",
        ),
        (
            JobStatus(
                job_id=JOB_ID, state=JobState.PENDING, lane="acme", ahead=0, pauses=("the queue mail", "the lane")
            ),
            "it waits in the lane acme, and the queue mail is paused, and the lane is paused, with no job ahead of it",
        ),
        (
            JobStatus(
                job_id=JOB_ID,
                state=JobState.PENDING,
                queue="mail",
                active_jobs=0,
                workers=0,
                server="valkey://here:1/0",
            ),
            (
                "it waits in no lane, and no worker serves the queue mail now on valkey://here:1/0:"
                " start one, as `echomq worker module:app --queues mail`"
            ),
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.PENDING, queue="mail", ahead=0, active_jobs=0),
            (
                "it waits in no lane, with no job ahead of it,"
                " and no job of the queue mail runs now: does a worker serve it?"
            ),
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.PENDING, queue="mail", ahead=0, active_jobs=0, workers=1),
            "it waits in no lane, with no job ahead of it",
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.PENDING, queue="mail", ahead=1, active_jobs=1, workers=0),
            "it waits in no lane, with 1 job ahead of it",
        ),
        (
            JobStatus(
                job_id=JOB_ID,
                state=JobState.SCHEDULED,
                queue="mail",
                due_at_ms=DUE_MS,
                overdue_ms=65_000,
                active_jobs=0,
                workers=0,
                attempts=1,
                error="no paper",
            ),
            (
                "it was due at 2030-03-17 17:46:40 UTC, 65 s ago, and no worker serves the queue mail now: start one,"
                " as `echomq worker module:app --queues mail`, after attempt 1 failed (no paper)"
            ),
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.DEAD, attempts=1, error="expired: it was to begin 7 ms earlier"),
            "it expired and never began (it was to begin 7 ms earlier)",
        ),
        (JobStatus(job_id=JOB_ID, state=JobState.DEAD, attempts=2, error="cancelled: no"), "it was cancelled (no)"),
        (
            JobStatus(job_id=JOB_ID, state=JobState.DEAD, attempts=2, error="cancelled"),
            "it was cancelled (no reason is given)",
        ),
        (JobStatus(job_id=JOB_ID, state=JobState.DEAD, attempts=1, error="x"), "it is dead after 1 attempt (x)"),
        (JobStatus(job_id=JOB_ID, state=JobState.ACTIVE, attempts=2), "attempt 2 of it runs"),
        (
            JobStatus(job_id=JOB_ID, state=JobState.ACTIVE, attempts=1, started_at_ms=DUE_MS),
            "attempt 1 of it runs since 2030-03-17 17:46:40 UTC",
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.DEAD, attempts=3, error=" "),
            "it is dead after 3 attempts (without an error)",
        ),
        (
            JobStatus(job_id=JOB_ID, state=JobState.DEAD, attempts=3, error="x" * 300),
            f"it is dead after 3 attempts ({'x' * 199}…)",
        ),
    ],
)
def test_where_a_job_stands_is_a_sentence(status: JobStatus, sentence: str) -> None:
    assert str(status) == sentence


@pytest.mark.parametrize("stage", JobState)
def test_every_stage_has_a_sentence(stage: JobState) -> None:
    assert str(JobStatus(job_id=JOB_ID, state=stage))


@pytest.mark.parametrize(
    ("progress", "told"),
    [
        ('{"fraction":0.5,"message":"half"}', (0.5, "half", None)),
        ('{"value":[1,2]}', (None, None, [1, 2])),
        ('{"fraction":"much","message":7}', (None, None, None)),
        ("[1]", (None, None, None)),
        ("half", (None, None, None)),
        ("[" * 100_000, (None, None, None)),
    ],
)
def test_progress_tells_what_it_can(progress: str, told: tuple[object, ...]) -> None:
    event = JobProgressed(progress)
    assert (event.fraction, event.message, event.value) == told


@pytest.mark.parametrize(
    ("progress", "told"),
    [
        (b'{"fraction":0.5,"message":"half"}', (0.5, "half")),
        (b'{"fraction":1}', (1, None)),
        (b'{"message":"\xff"}', (None, None)),
        (b"50%", (None, None)),
        (None, (None, None)),
    ],
)
def test_a_status_tells_progress_as_events_do(progress: bytes | None, told: tuple[object, ...]) -> None:
    status = JobStatus(job_id=JOB_ID, state=JobState.ACTIVE, progress=progress)
    assert (status.fraction, status.message) == told
