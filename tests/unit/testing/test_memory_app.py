"""Tasks, handles and low-level clients under `memory_app`."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from unittest.mock import call, patch

import pytest

from echomq import Context, EchoMQ, Every, JobFailedError, JobState, ResultTimeoutError, Retry
from echomq.app import state_of
from echomq.errors import InvalidOptionError, UsageError
from echomq.protocol import Cancelled, Duplicate, Enqueued
from echomq.protocol.call import Reply
from echomq.protocol.ids import JobId
from echomq.testing import MemoryApp, memory_app
from echomq.testing.clock import ManualClock
from echomq.testing.server import commands, lua
from echomq.testing.server.store import Store

NOWHERE = "unix:///nowhere/at/all.sock"
NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)

app = EchoMQ(NOWHERE)
mail = app.jobs("mail")  # Created before memory_app(), as in application code.


@app.task(queue="mail")
async def welcome(user_id: int) -> str:
    return f"welcome {user_id}"


@app.task(queue="mail", max_attempts=1)
def broken() -> str:
    raise ValueError("it is broken")


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(app, clock=ManualClock(NOON)) as test:
        yield test


def test_enqueue_drain_and_result_sync(test: MemoryApp) -> None:
    handle = welcome.enqueue(42)
    assert handle.status().state is JobState.PENDING
    test.drain()
    assert handle.result(timeout=0) == "welcome 42"
    assert welcome.handle(str(handle.job_id)).result(timeout=0) == "welcome 42"


async def test_enqueue_drain_and_result_async(test: MemoryApp) -> None:
    handles = await welcome.aenqueue_many([(1,), (2,)])
    await test.adrain()
    assert [await handle.aresult(timeout=1) for handle in handles] == ["welcome 1", "welcome 2"]


async def test_drain_wakes_waiting_coroutine(test: MemoryApp) -> None:
    handle = await welcome.aenqueue(7)
    result = asyncio.create_task(handle.aresult(timeout=10))
    await asyncio.sleep(0)
    await test.adrain()
    assert await result == "welcome 7"


def test_drain_wakes_waiting_thread(test: MemoryApp) -> None:
    handle = welcome.enqueue(7)
    results: list[str] = []
    thread = threading.Thread(target=lambda: results.append(handle.result(timeout=10)))
    thread.start()
    test.drain()
    thread.join()
    assert results == ["welcome 7"]


def test_serializes_calls_from_multiple_threads(test: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    active_calls: list[int] = []

    def execute(store: Store, *words: bytes) -> Reply:
        active_calls.append(1)
        time.sleep(0)  # Yield to the other threads.
        assert len(active_calls) == 1, "calls must not overlap"
        active_calls.pop()
        return commands.execute(store, *words)

    monkeypatch.setattr(lua, "execute", execute)
    with ThreadPoolExecutor(8) as threads:
        jobs = [job for batch in threads.map(_enqueue_many, range(8)) for job in batch]
    assert len(set(jobs)) == mail.counts()["pending"] == 8 * 50


def _enqueue_many(_: int) -> list[JobId]:
    return [welcome.enqueue(number).job_id for number in range(50)]


def test_result_of_failed_job_raises(test: MemoryApp) -> None:
    handle = broken.enqueue()
    test.drain(raise_errors=False)
    with pytest.raises(JobFailedError, match="it is broken"):
        handle.result(timeout=0)


def test_result_times_out_without_drain(test: MemoryApp) -> None:
    handle = welcome.enqueue(1)
    with pytest.raises(ResultTimeoutError, match=r"0 jobs ahead.*drain"):
        handle.result(timeout=0)
    assert isinstance(handle.cancel(), Cancelled)
    assert not test.enqueued()


def test_existing_clients_are_redirected(test: MemoryApp) -> None:
    verdict = mail.enqueue(b"raw", lane="acme")
    assert isinstance(verdict, Enqueued)
    assert isinstance(mail.enqueue(b"raw", job_id=verdict.job_id), Duplicate)
    (lane,) = test.app.lanes("mail").list_all()
    assert (lane.lane, lane.depth) == ("acme", 1)
    test.app.schedules("mail").register("hourly", Every.from_ms(3_600_000), b"raw")
    (schedule,) = test.app.schedules("mail").list_all()
    assert schedule.next_at_ms == (NOON + timedelta(hours=1)).timestamp() * 1000


def test_each_memory_app_starts_empty() -> None:
    with memory_app(app):
        welcome.enqueue(1)
    with memory_app(app) as test:
        assert test.enqueued() == []


def test_innermost_memory_app_wins() -> None:
    with memory_app(app) as outer:
        welcome.enqueue(1)
        with memory_app(app) as inner:
            assert inner.enqueued() == []
        assert len(outer.enqueued(welcome)) == 1


def test_ids_and_server_time_follow_the_manual_clock(test: MemoryApp) -> None:
    handle = welcome.enqueue(1)
    assert handle.job_id.minted_at_ms == NOON.timestamp() * 1000
    test.clock.advance(timedelta(days=3))
    assert welcome.enqueue(1).job_id.minted_at_ms == (NOON + timedelta(days=3)).timestamp() * 1000
    assert state_of(app).session.server_clock.now_ms() == test.clock.unix_ms()


def test_ids_stay_unique_when_sequence_overflows_on_frozen_clock(test: MemoryApp) -> None:
    jobs = mail.enqueue_many([b""] * 5000)
    assert len({verdict.job_id for verdict in jobs}) == 5000
    assert mail.counts()["pending"] == 5000
    assert test.clock.now == NOON


def test_close_is_ignored_under_test(test: MemoryApp) -> None:
    with test.app:
        welcome.enqueue(1)
    asyncio.run(test.app.aclose())
    test.drain()
    with memory_app(app) as nested:
        welcome.enqueue(2)
        nested.assert_enqueued(welcome, 2)


def test_original_session_is_restored() -> None:
    other_app = EchoMQ(NOWHERE)
    node_id_lease = state_of(other_app).session.node_id_lease
    with memory_app(other_app):
        other_app.jobs("mail").mint()
    assert state_of(other_app).session.node_id_lease is node_id_lease
    assert state_of(other_app).session.server_clock.cached_ms() is None


def test_creates_an_application_by_default() -> None:
    with memory_app() as test:

        @test.app.task
        def add(a: int, b: int) -> int:
            return a + b

        handle = add.enqueue(1, 2)
        test.drain()
        assert handle.result(timeout=0) == 3


async def test_long_polling_requires_a_server(test: MemoryApp) -> None:
    with pytest.raises(UsageError, match="drain"):
        await state_of(test.app).session.create_long_poll(test.app.ajobs("mail").keys)


def test_stores_progress_logs_and_checkpoints(test: MemoryApp) -> None:
    @test.app.task(queue="progress", max_attempts=2)
    def report(ctx: Context) -> int:
        if ctx.checkpoint_value is None:
            ctx.progress(0.5, "half")
            ctx.log("started")
            ctx.checkpoint({"row": 10})
            raise Retry(60)
        assert isinstance(ctx.checkpoint_value, dict)
        return int(ctx.checkpoint_value["row"])

    handle = report.enqueue()
    test.drain()
    assert handle.status().progress == b'{"fraction":0.5,"message":"half"}'
    assert next(handle.output()).value == "started"

    test.clock.advance(60)
    test.drain()
    assert handle.result(timeout=0) == 10


def test_progress_reports_do_not_call_a_mock_of_sleep(test: MemoryApp) -> None:
    @test.app.task(queue="progress")
    def poll(ctx: Context) -> None:
        for done in range(3):
            ctx.progress(done / 3)
            time.sleep(60)

    poll.enqueue()
    with patch("time.sleep") as sleep:
        test.drain()
    assert sleep.call_args_list == [call(60)] * 3


class TestManualClock:
    def test_starts_at_current_time(self) -> None:
        before = datetime.now(UTC) - timedelta(milliseconds=1)
        assert before <= ManualClock().now <= datetime.now(UTC)

    def test_only_moves_forward(self) -> None:
        clock = ManualClock(NOON)
        clock.advance(1.5)
        clock.move_to(NOON + timedelta(minutes=1))
        assert clock.now == NOON + timedelta(minutes=1)
        with pytest.raises(InvalidOptionError, match="or later"):
            clock.move_to(NOON)
        with pytest.raises(InvalidOptionError, match="duration"):
            clock.advance(-1)
        assert clock.unix_ms() == clock.monotonic_ms()
        assert repr(clock) == "ManualClock(2030-05-01T12:01:00+00:00)"


def test_explicit_job_id_is_idempotent(test: MemoryApp) -> None:
    handle = welcome.options(job_id=JobId.parse("JOB0SVsEr2G3Qf")).enqueue(1)
    assert handle.is_new
    assert not welcome.options(job_id="JOB0SVsEr2G3Qf").enqueue(1).is_new
    assert len(test.enqueued(welcome)) == 1
