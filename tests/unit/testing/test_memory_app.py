"""An application in memory: the same object, its tasks, handles and faces, without a server."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from echomq import Context, EchoMQ, Every, JobFailedError, ResultTimeoutError
from echomq.errors import InvalidOptionError
from echomq.protocol.call import Call, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.records import Cancelled, Duplicate, Enqueued, Logs
from echomq.protocol.states import JobState
from echomq.testing import ManualClock, MemoryApp, memory_app
from echomq.testing.errors import RequiresServerError
from echomq.testing.model.engine import Model

NOWHERE = "unix:///nowhere/at/all.sock"
NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)

app = EchoMQ(NOWHERE)
mail = app.jobs_sync("mail")  # made before any block, as a program does it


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


def test_a_task_is_enqueued_run_and_answered_without_a_server(test: MemoryApp) -> None:
    handle = welcome.enqueue_sync(42)
    assert handle.status_sync().state is JobState.PENDING
    test.drain_sync()
    assert handle.result_sync(timeout=0) == "welcome 42"
    assert welcome.handle(str(handle.job_id)).result_sync(timeout=0) == "welcome 42"


async def test_so_it_is_in_an_event_loop(test: MemoryApp) -> None:
    handles = await welcome.enqueue_many([(1,), (2,)])
    await test.drain()
    assert [await handle.result(timeout=1) for handle in handles] == ["welcome 1", "welcome 2"]


async def test_a_result_that_is_awaited_before_the_drain_arrives(test: MemoryApp) -> None:
    handle = await welcome.enqueue(7)
    result = asyncio.create_task(handle.result(timeout=10))
    await asyncio.sleep(0)
    await test.drain()
    assert await result == "welcome 7"


def test_a_thread_that_waits_for_a_result_gets_it(test: MemoryApp) -> None:
    handle = welcome.enqueue_sync(7)
    got: list[str] = []
    thread = threading.Thread(target=lambda: got.append(handle.result_sync(timeout=10)))
    thread.start()
    test.drain_sync()
    thread.join()
    assert got == ["welcome 7"]


def test_threads_may_use_it_at_once(test: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    inside: list[int] = []

    def reply(model: Model, call: Call[Any]) -> Reply:
        inside.append(1)
        time.sleep(0)  # let the others try
        assert len(inside) == 1, "one step at a time"
        inside.pop()
        return plain(model, call)

    plain = Model.reply
    monkeypatch.setattr(Model, "reply", reply)
    with ThreadPoolExecutor(8) as threads:
        jobs = [job for some in threads.map(_enqueue_many, range(8)) for job in some]
    assert len(set(jobs)) == mail.counts()["pending"] == 8 * 50


def _enqueue_many(_: int) -> list[JobId]:
    return [welcome.enqueue_sync(number).job_id for number in range(50)]


def test_a_failed_job_raises_from_its_handle(test: MemoryApp) -> None:
    handle = broken.enqueue_sync()
    test.drain_sync(raise_errors=False)
    with pytest.raises(JobFailedError, match="it is broken"):
        handle.result_sync(timeout=0)


def test_what_nobody_runs_is_still_waiting(test: MemoryApp) -> None:
    handle = welcome.enqueue_sync(1)
    with pytest.raises(ResultTimeoutError, match="with no job ahead of it"):
        handle.result_sync(timeout=0)
    assert isinstance(handle.cancel_sync(), Cancelled)
    assert not test.enqueued()


def test_faces_that_were_made_before_the_block_work_in_it(test: MemoryApp) -> None:
    answer = mail.enqueue(b"raw", lane="acme")
    assert isinstance(answer, Enqueued)
    assert isinstance(mail.enqueue(b"raw", job_id=answer.job_id), Duplicate)
    (lane,) = test.app.lanes_sync("mail").list_all()
    assert (lane.lane, lane.depth) == ("acme", 1)
    test.app.schedules_sync("mail").register("hourly", Every(3_600_000), b"raw")
    (schedule,) = test.app.schedules_sync("mail").list_all()
    assert schedule.next_at_ms == (NOON + timedelta(hours=1)).timestamp() * 1000


def test_nothing_is_kept_from_one_block_to_the_next() -> None:
    with memory_app(app):
        welcome.enqueue_sync(1)
    with memory_app(app) as test:
        assert test.enqueued() == []


def test_blocks_can_be_within_one_another_and_the_inner_one_counts() -> None:
    with memory_app(app) as outer:
        welcome.enqueue_sync(1)
        with memory_app(app) as inner:
            assert inner.enqueued() == []
        assert len(outer.enqueued(welcome)) == 1


def test_ids_and_times_are_those_of_the_clock(test: MemoryApp) -> None:
    handle = welcome.enqueue_sync(1)
    assert handle.job_id.minted_at_ms == NOON.timestamp() * 1000
    test.clock.advance(timedelta(days=3))
    assert welcome.enqueue_sync(1).job_id.minted_at_ms == (NOON + timedelta(days=3)).timestamp() * 1000
    assert app.session.server_clock.now_ms_sync() == test.clock.unix_ms()


def test_more_jobs_than_an_id_has_numbers_for_in_one_ms_have_ids_of_their_own(test: MemoryApp) -> None:
    jobs = mail.enqueue_many([b""] * 5000)
    assert len({answer.job_id for answer in jobs}) == 5000
    assert mail.counts()["pending"] == 5000
    assert test.clock.now == NOON


def test_a_node_number_of_ones_own_is_kept() -> None:
    with memory_app(EchoMQ(NOWHERE, node_id=7)) as test:
        assert test.app.jobs_sync("mail").mint().node == 7


def test_closing_has_no_effect_in_the_block_and_the_object_serves_again(test: MemoryApp) -> None:
    with test.app:
        welcome.enqueue_sync(1)
    asyncio.run(test.app.aclose())
    test.drain_sync()
    with memory_app(app) as again:
        welcome.enqueue_sync(2)
        again.assert_enqueued(welcome, 2)


def test_what_another_block_has_left_in_the_object_is_restored() -> None:
    own = EchoMQ(NOWHERE)
    held = own.session.node_lease._by_pid  # nothing else shows what a server had leased to it before
    with memory_app(own):
        own.jobs_sync("mail").mint()
    assert own.session.node_lease._by_pid is held
    assert own.session.server_clock.cached_ms() is None


def test_a_new_application_is_made_where_none_is_given() -> None:
    with memory_app() as test:

        @test.app.task
        def add(a: int, b: int) -> int:
            return a + b

        handle = add.enqueue_sync(1, 2)
        test.drain_sync()
        assert handle.result_sync(timeout=0) == 3


async def test_there_is_nothing_for_a_worker_to_wait_on(test: MemoryApp) -> None:
    with pytest.raises(RequiresServerError, match=r"no wake-ups of .* to wait for: its jobs are run by `drain`"):
        await test.app.session.create_long_poll("mail")


def test_progress_logs_and_a_checkpoint_are_kept_as_on_a_server(test: MemoryApp) -> None:
    @test.app.task(queue="progress", max_attempts=2)
    def report(ctx: Context) -> int:
        if ctx.checkpoint_value is None:
            ctx.progress_sync(0.5, "half")
            ctx.log_sync("begun")
            ctx.checkpoint_sync({"row": 10})
            ctx.retry(60)
        assert isinstance(ctx.checkpoint_value, dict)
        return int(ctx.checkpoint_value["row"])

    handle = report.enqueue_sync()
    test.drain_sync()
    assert handle.status_sync().progress == b'{"fraction":0.5,"message":"half"}'
    logs = test.app.jobs_sync("progress").logs(handle.job_id)
    assert isinstance(logs, Logs)
    assert logs.lines == (b"begun",)

    test.clock.advance(60)
    test.drain_sync()
    assert handle.result_sync(timeout=0) == 10


class TestManualClock:
    def test_it_begins_at_the_present(self) -> None:
        before = datetime.now(UTC) - timedelta(milliseconds=1)
        assert before <= ManualClock().now <= datetime.now(UTC)

    def test_it_moves_when_told_and_never_back(self) -> None:
        clock = ManualClock(NOON)
        clock.advance(1.5)
        clock.move_to(NOON + timedelta(minutes=1))
        assert clock.now == NOON + timedelta(minutes=1)
        with pytest.raises(InvalidOptionError, match="goes forward"):
            clock.move_to(NOON)
        with pytest.raises(InvalidOptionError, match="duration"):
            clock.advance(-1)
        assert clock.unix_ms() == clock.monotonic_ms()
        assert repr(clock) == "ManualClock(2030-05-01T12:01:00+00:00)"


def test_ids_parse_as_those_of_a_server(test: MemoryApp) -> None:
    handle = welcome.options(job_id=JobId.parse("JOB0SVsEr2G3Qf")).enqueue_sync(1)
    assert handle.is_new
    assert not welcome.options(job_id="JOB0SVsEr2G3Qf").enqueue_sync(1).is_new
    assert len(test.enqueued(welcome)) == 1
