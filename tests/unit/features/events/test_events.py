"""Which events are published, tested against the in-memory server."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from echomq import Context, EchoMQ, Fail, Snooze
from echomq.app import state_of
from echomq.client import EventType
from echomq.errors import ClosedError, InvalidOptionError
from echomq.features.events.subscription import EventGap, Subscription
from echomq.protocol import Claimed, NewJob
from echomq.protocol.events import QueueEvent
from echomq.protocol.schedules.records import Occurrence
from echomq.testing import MemoryApp, memory_app

app = EchoMQ(queue="mail", events=True, shards={"wide": 4})


@app.task(name="send", max_attempts=2, backoff=1)
async def send(ctx: Context, behavior: str = "succeed") -> str:
    match behavior:
        case "raise":
            raise ValueError("secret")
        case "fail":
            raise Fail("cancelled: secret")
        case "snooze":
            raise Snooze(5)
        case "report":
            await ctx.aprogress(0.5)
            await ctx.alog("line")
        case "cancel":
            await app.ajobs("mail").cancel(ctx.job_id, reason="secret")
            await asyncio.Event().wait()
    return "secret"


@pytest.fixture
def memory() -> Iterator[MemoryApp]:
    with memory_app(app) as started:
        yield started


@pytest.fixture
def events(memory: MemoryApp) -> Iterator[Subscription]:
    with app.events("mail", "wide") as subscription:
        yield subscription


def read(events: Subscription) -> list[QueueEvent]:
    return list(iter(lambda: events.get(0), None))


def summary(events: Subscription) -> list[tuple[str, dict[str, str]]]:
    received = read(events)
    assert "secret" not in repr(received)
    return [(event.type, {k: v for k, v in event.fields.items() if k in ("state", "reason")}) for event in received]


def test_successful_job_is_enqueued_started_and_completed(memory: MemoryApp, events: Subscription) -> None:
    job = send.options(lane=7).enqueue()
    memory.drain()
    known = {"task": "send", "lane": "7"}
    assert read(events) == [
        QueueEvent("enqueued", "mail", job.job_id, {**known, "state": "pending"}),
        QueueEvent("started", "mail", job.job_id, {**known, "attempt": "1"}),
        QueueEvent("completed", "mail", job.job_id, {**known, "attempt": "1"}),
    ]


def test_every_failed_attempt_is_reported_and_the_last_one_is_dead(memory: MemoryApp, events: Subscription) -> None:
    send.enqueue("raise")
    memory.drain(raise_errors=False)
    assert summary(events)[1:] == [("started", {}), ("failed", {"state": "scheduled"})]
    memory.clock.advance(60)
    memory.drain(raise_errors=False)
    assert summary(events) == [("started", {}), ("failed", {"state": "dead"}), ("dead", {"reason": "failed"})]


@pytest.mark.parametrize(
    ("behavior", "expected"),
    [
        ("fail", [("failed", {"state": "dead"}), ("dead", {"reason": "failed"})]),
        ("snooze", [("delayed", {})]),
        ("cancel", [("cancelled", {})]),
    ],
)
def test_outcome_of_an_attempt(memory: MemoryApp, events: Subscription, behavior: str, expected: Any) -> None:
    send.enqueue(behavior)
    memory.drain(raise_errors=False)
    assert summary(events)[2:] == expected


def test_expired_job_is_dead_without_an_attempt(memory: MemoryApp, events: Subscription) -> None:
    send.options(expires_in=1).enqueue()
    memory.clock.advance(60)
    memory.drain()
    assert summary(events)[1:] == [("dead", {"reason": "expired"})]


def test_waiting_job_is_cancelled_once(events: Subscription) -> None:
    job = send.options(delay=60).enqueue()
    job.cancel()
    job.cancel()
    assert summary(events) == [("enqueued", {"state": "scheduled"}), ("cancelled", {})]


@pytest.mark.parametrize(("max_attempts", "expected"), [(1, "dead"), (2, "requeued")])
def test_expired_lease_is_reported(memory: MemoryApp, events: Subscription, max_attempts: int, expected: str) -> None:
    send.options(max_attempts=max_attempts).enqueue()
    assert isinstance(app.jobs("mail").consumer.claim(lease_ms=1000), Claimed)
    memory.clock.advance(60)
    memory.drain()
    assert summary(events)[1] == (expected, {"reason": "lease_expired"})


@pytest.mark.parametrize("queue", ["mail", "wide"])
def test_every_way_to_enqueue_publishes_each_new_job_once(events: Subscription, queue: str) -> None:
    task, jobs = send.options(queue=queue), app.jobs(queue)
    mixed = [task.message(), task.options(delay=5).message(), task.options(lane="a", delay=5).message()]
    handles = [*task.enqueue_many([task.message()] * 1001), *task.enqueue_many(mixed)]
    ids = [handle.job_id for handle in handles]
    ids += [jobs.enqueue(b"raw").job_id, jobs.enqueue_at(b"raw", at_ms=1).job_id]
    ids += [verdict.job_id for verdict in jobs.enqueue_many([b"raw"] * 8)]
    jobs.enqueue(b"raw", job_id=ids[0])
    jobs.enqueue_many([NewJob(ids[1], b"raw")])
    received = read(events)
    assert sorted(event.job_id for event in received) == sorted(ids)
    assert {(event.type, event.queue, event.task) for event in received} == {
        ("enqueued", queue, "send"),
        ("enqueued", queue, None),
    }


def test_jobs_of_schedules_are_published(memory: MemoryApp, events: Subscription) -> None:
    app.schedule("digest", send.message(), every=60)
    manual = app.schedules("mail").run_now("digest")
    assert isinstance(manual, Occurrence)
    memory.clock.advance(61)
    report = memory.drain()
    enqueued = {event.job_id: event.fields["schedule"] for event in read(events) if event.type == "enqueued"}
    assert len(report) == 2
    assert enqueued == {attempt.job_id: "digest" for attempt in report}


async def test_types_select_events(memory: MemoryApp) -> None:
    async with app.aevents("mail", types=[EventType.PROGRESS, "started"]) as events:
        await send.aenqueue("report")
        await memory.adrain()
        assert [event and event.type for event in [await events.get(0) for _ in range(3)]] == [
            "started",
            "progress",
            None,
        ]


async def test_full_buffer_drops_the_oldest_events_and_reports_how_many(memory: MemoryApp) -> None:
    gaps: list[EventGap] = []
    async with app.aevents("mail", max_buffered=2, on_gap=gaps.append) as events:
        handles = await send.aenqueue_many([send.message()] * 5)
        received = [await events.get(0) for _ in range(3)]
    assert [event and event.job_id for event in received] == [handles[3].job_id, handles[4].job_id, None]
    assert gaps == [EventGap("overflow", 3)]


async def test_gap_is_logged_by_default(memory: MemoryApp, caplog: pytest.LogCaptureFixture) -> None:
    async with app.aevents("mail", max_buffered=1) as events:
        await send.aenqueue_many([send.message()] * 2)
        await events.get()
    assert [(record.name, record.levelname) for record in caplog.records] == [("echomq.events", "WARNING")]


async def test_closing_ends_the_iteration(memory: MemoryApp) -> None:
    subscription = app.aevents("mail")

    async def collect() -> list[QueueEvent]:
        return [event async for event in subscription]

    reader = asyncio.create_task(collect())
    while not subscription.is_connected:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)
    await subscription.aclose()
    assert await reader == []
    with pytest.raises(ClosedError):
        await subscription.get()


@pytest.mark.parametrize(
    ("option", "variable", "expected"), [(None, "", False), (None, "1", True), (False, "1", False), (True, "0", True)]
)
def test_option_overrides_the_environment(option: bool | None, variable: str, expected: bool) -> None:
    assert state_of(EchoMQ(events=option, environ={"ECHOMQ_EVENTS": variable})).publishes_events is expected


def test_invalid_settings_are_rejected() -> None:
    for call in (
        lambda: EchoMQ(environ={"ECHOMQ_EVENTS": "maybe"}),
        lambda: EchoMQ(events="yes"),  # type: ignore[arg-type]
        app.aevents,
        lambda: app.aevents("mail", max_buffered=0),
    ):
        with pytest.raises(InvalidOptionError):
            call()
