"""Enqueueing tasks on a real server."""

import asyncio
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.engine.producer.minter_sync import SyncMinter
from echomq.engine.session.connections import AsyncConnectionManager
from echomq.errors import InvalidArgumentsError, InvalidOptionError, OutcomeUnknownError, PayloadTooLargeError
from echomq.protocol.call import Call
from echomq.protocol.queries.records import StoredJob
from echomq.tasks import JobHandle, Task
from tests.support.servers import RealServer, valkey_server


def define_welcome(app: EchoMQ, queue: str) -> Task[..., str]:
    @app.task(queue=queue)
    async def welcome(user_id: int, subject: str = "hello") -> str:
        return f"{user_id} {subject}"

    return welcome


def row_of(app: EchoMQ, handle: JobHandle[Any]) -> StoredJob:
    row = app.jobs(handle.definition.queue).get_job(handle.job_id)
    assert isinstance(row, StoredJob)
    return row


def arguments_in(app: EchoMQ, row: StoredJob) -> tuple[Any, ...]:
    """Return the arguments that a worker would pass to the task."""
    request = app.registry.decode(row.payload)
    return request.to_call_args({})


def test_enqueue_sync_stores_decodable_job(app: EchoMQ, queue: str) -> None:
    task = define_welcome(app, queue)
    handle = task.enqueue(42, subject="hi")
    assert handle.is_new
    row = row_of(app, handle)
    assert (row.state, row.lane, row.max_attempts) == ("pending", None, None)
    assert arguments_in(app, row) == ((), {"user_id": 42, "subject": "hi"})


async def test_enqueue_stores_decodable_job(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = define_welcome(app, queue)
        handles = await asyncio.gather(*(task.aenqueue(number) for number in range(100)))
        rows = [await app.ajobs(queue).get_job(handle.job_id) for handle in handles]
        read = [arguments_in(app, row) for row in rows if isinstance(row, StoredJob)]
    assert read == [((), {"user_id": number}) for number in range(100)]


def test_options_are_stored(app: EchoMQ, queue: str) -> None:
    task = define_welcome(app, queue)
    row = row_of(app, task.options(lane="acme", max_attempts=7, headers={"trace": "1"}, timeout=2.5).enqueue(42))
    request = app.registry.decode(row.payload)
    assert (row.lane, row.max_attempts, request.headers, request.timeout_ms) == ("acme", 7, {"trace": "1"}, 2_500)


def test_delay_and_at_schedule_the_job(app: EchoMQ, queue: str) -> None:
    task = define_welcome(app, queue)
    sent_at = time.monotonic()
    start_ms = state_of(app).session.server_clock.now_ms()
    trip_ms = 1_000 * (time.monotonic() - sent_at) + 1  # The uncertainty of the clock reading.
    due_at = datetime.fromtimestamp(start_ms // 1000 + 7_200, UTC)
    delayed, timed = task.options(delay=3_600).enqueue(1), task.options(at=due_at).enqueue(2)
    page = app.jobs(queue).browse("schedule")
    assert [entry.job_id for entry in page.jobs] == [delayed.job_id, timed.job_id]
    due = [entry.at_ms for entry in page.jobs]
    assert due[0] is not None
    assert -trip_ms <= due[0] - start_ms - 3_600_000 < 60_000
    assert due[1] == round(due_at.timestamp() * 1000)


def test_explicit_job_id_makes_enqueue_idempotent(app: EchoMQ, queue: str) -> None:
    task = define_welcome(app, queue)
    job_id = app.jobs(queue).mint()
    assert [task.options(job_id=job_id).enqueue(1).is_new for _ in range(2)] == [True, False]
    assert [task.options(job_id=str(job_id), delay=60).enqueue(1).is_new for _ in range(2)] == [False, False]
    assert app.jobs(queue).counts()["pending"] == 1


def test_expiry_counts_from_due_time_on_server_clock(app: EchoMQ, queue: str) -> None:
    task = define_welcome(app, queue)
    now_ms = state_of(app).session.server_clock.now_ms()
    handles = [
        task.options(expires_in=60).enqueue(1),
        task.options(expires_in=60, delay=3_600).enqueue(1),
        task.options(expires_in=60, at=datetime.fromtimestamp(now_ms / 1000, UTC) + timedelta(hours=2)).enqueue(1),
        task.options(expires_in=60, at=datetime.fromtimestamp(1, UTC)).enqueue(1),
        *task.options(expires_in=60).enqueue_many([(1,)]),
    ]
    expire_at = [app.registry.decode(row_of(app, handle).payload).envelope.expires_at for handle in handles]
    after_ms = [None if timestamp is None else timestamp - now_ms for timestamp in expire_at]
    expected_ms = [60_000, 3_660_000, 7_260_000, 60_000, 60_000]
    assert all(
        actual is not None and 0 <= actual - expected < 5_000
        for actual, expected in zip(after_ms, expected_ms, strict=True)
    ), after_ms


class RoundTripCounter:
    """Counts pipelined round trips."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.trips = 0
        run_all = AsyncConnectionManager.run_all

        async def counted(manager: AsyncConnectionManager, calls: Sequence[Call[Any]]) -> list[Any]:
            self.trips += 1
            return await run_all(manager, calls)

        monkeypatch.setattr(AsyncConnectionManager, "run_all", counted)


async def test_mixed_enqueue_many_is_pipelined_and_ordered(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EchoMQ(server.url) as app:
        task = define_welcome(app, queue)
        existing_id = await app.ajobs(queue).mint()
        await task.options(job_id=existing_id).aenqueue(0)
        counter = RoundTripCounter(monkeypatch)
        items = [
            [
                task.message(3 * index),
                task.options(lane=f"l{index}").message(3 * index + 1),
                task.options(delay=60 + index).message(3 * index + 2),
            ]
            for index in range(400)
        ]
        handles = await task.aenqueue_many(
            [*(message for group in items for message in group), task.options(job_id=existing_id).message(9)]
        )
        assert counter.trips == 2  # One for immediate jobs and one for delayed jobs.
        assert [handle.is_new for handle in handles] == [True] * 1_200 + [False]
        assert len({handle.job_id for handle in handles}) == 1_201
        for index in (0, 1, 2, 598, 599, 1_199):
            row = await app.ajobs(queue).get_job(handles[index].job_id)
            assert isinstance(row, StoredJob)
            assert arguments_in(app, row)[1] == {"user_id": index}
            assert (row.lane, row.state) == (
                f"l{index // 3}" if index % 3 == 1 else None,
                "scheduled" if index % 3 == 2 else "pending",
            )


async def test_empty_or_invalid_input_enqueues_nothing(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = define_welcome(app, queue)
        assert await task.aenqueue_many([]) == task.enqueue_many([]) == []
        with pytest.raises(InvalidArgumentsError):
            await task.aenqueue_many([(1,), ("x",)])
        with pytest.raises(InvalidOptionError):
            await task.options(delay=-1).aenqueue(1)
        assert (await app.ajobs(queue).counts())["pending"] == 0


def test_oversized_payload_enqueues_nothing(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url, max_payload_bytes=100) as app:
        task = define_welcome(app, queue)
        for send in (
            lambda: task.enqueue(1, "x" * 100),
            lambda: task.options(delay=1).enqueue(1, "x" * 100),
            lambda: task.enqueue_many([(1,), (1, "x" * 100)]),
            lambda: task.enqueue_many([task.message(1), task.options(delay=1).message(1, "x" * 100)]),
        ):
            with pytest.raises(PayloadTooLargeError):
                send()
        assert app.jobs(queue).counts()["pending"] == 0


def test_id_collision_does_not_lose_a_job(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A newly minted id that already exists must not be reported as a duplicate."""
    task = define_welcome(app, queue)
    first = task.enqueue(1)
    cls, calls = SyncMinter, [[first.job_id, first.job_id]]
    original = cls.mint_many
    monkeypatch.setattr(cls, "mint_many", lambda jobs, count: calls.pop() if calls else original(jobs, count))
    handles = task.enqueue_many([task.message(2), task.options(delay=60).message(3)])
    assert not calls
    assert all(handle.is_new for handle in handles)
    assert len({handle.job_id for handle in [first, *handles]}) == 3
    assert arguments_in(app, row_of(app, first))[1] == {"user_id": 1}


def test_handle_can_be_recreated_from_id(app: EchoMQ, queue: str) -> None:
    task = define_welcome(app, queue)
    handle = task.enqueue(1)
    recreated = task.handle(str(handle.job_id))
    assert (recreated.job_id, recreated.definition) == (handle.job_id, handle.definition)


async def test_unknown_outcome_can_be_retried_with_explicit_job_id(queue: str) -> None:
    with valkey_server(persistent=True) as server:
        async with EchoMQ(server.url, enqueue_retry_timeout=0) as app:
            task = define_welcome(app, queue)
            job_id = await app.ajobs(queue).mint()
            await task.aenqueue(0)
            server.freeze()
            sending = asyncio.ensure_future(task.options(job_id=job_id).aenqueue(1))
            for _ in range(10):  # Let the call be written.
                await asyncio.sleep(0)
            server.kill()
            with pytest.raises(OutcomeUnknownError) as caught:
                await sending
            assert caught.value.idempotent
            server.start()
            assert (await task.options(job_id=job_id).aenqueue(1)).job_id == job_id
            assert not (await task.options(job_id=job_id).aenqueue(1)).is_new
