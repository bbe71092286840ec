"""Tasks of an application and a real server: what is enqueued arrives as a job that a worker can read."""

import asyncio
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.client._sync.jobs import SyncJobs
from echomq.client.connections import AsyncConnectionManager
from echomq.errors import InvalidArgumentsError, InvalidOptionError, OutcomeUnknownError, PayloadTooLargeError
from echomq.protocol.call import Call
from echomq.protocol.records import StoredJob
from echomq.tasks import JobHandle, Task
from tests.support.servers import RealServer, valkey_server


def welcoming(app: EchoMQ, queue: str) -> Task[..., str]:
    @app.task(queue=queue)
    async def welcome(user_id: int, subject: str = "hello") -> str:
        return f"{user_id} {subject}"

    return welcome


def row_of(app: EchoMQ, handle: JobHandle[Any]) -> StoredJob:
    row = app.jobs_sync(handle.definition.queue).get_job(handle.job_id)
    assert isinstance(row, StoredJob)
    return row


def arguments_in(app: EchoMQ, row: StoredJob) -> tuple[Any, ...]:
    """Return what a worker would call the function with."""
    request = app.registry.decode(row.payload)
    return request.to_call_args({})


def test_what_is_enqueued_in_plain_code_is_what_a_worker_reads(app: EchoMQ, queue: str) -> None:
    task = welcoming(app, queue)
    handle = task.enqueue_sync(42, subject="hi")
    assert handle.is_new
    row = row_of(app, handle)
    assert (row.state, row.lane, row.max_attempts) == ("pending", None, None)
    assert arguments_in(app, row) == ((), {"user_id": 42, "subject": "hi"})


async def test_what_is_enqueued_in_asyncio_is_what_a_worker_reads(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = welcoming(app, queue)
        handles = await asyncio.gather(*(task.enqueue(number) for number in range(100)))
        rows = [await app.jobs(queue).get_job(handle.job_id) for handle in handles]
        read = [arguments_in(app, row) for row in rows if isinstance(row, StoredJob)]
    assert read == [((), {"user_id": number}) for number in range(100)]


def test_options_of_a_call_reach_the_server(app: EchoMQ, queue: str) -> None:
    task = welcoming(app, queue)
    row = row_of(app, task.options(lane="acme", max_attempts=7, headers={"trace": "1"}, timeout=2.5).enqueue_sync(42))
    request = app.registry.decode(row.payload)
    assert (row.lane, row.max_attempts, request.headers, request.timeout_ms) == ("acme", 7, {"trace": "1"}, 2_500)


def test_a_job_for_later_waits_for_its_time(app: EchoMQ, queue: str) -> None:
    task = welcoming(app, queue)
    asked_s = time.monotonic()
    begun_ms = app.session.server_clock.now_ms_sync()
    trip_ms = 1_000 * (time.monotonic() - asked_s) + 1  # nobody can tell when in this time the server looked
    at = datetime.fromtimestamp(begun_ms // 1000 + 7_200, UTC)
    after, until = task.options(delay=3_600).enqueue_sync(1), task.options(at=at).enqueue_sync(2)
    page = app.jobs_sync(queue).browse("schedule")
    assert [each.job_id for each in page.jobs] == [after.job_id, until.job_id]
    due = [each.at_ms for each in page.jobs]
    assert due[0] is not None
    assert -trip_ms <= due[0] - begun_ms - 3_600_000 < 60_000
    assert due[1] == round(at.timestamp() * 1000)


def test_an_id_of_the_callers_own_makes_enqueuing_repeatable(app: EchoMQ, queue: str) -> None:
    task = welcoming(app, queue)
    job = app.jobs_sync(queue).mint()
    assert [task.options(job_id=job).enqueue_sync(1).is_new for _ in range(2)] == [True, False]
    assert [task.options(job_id=str(job), delay=60).enqueue_sync(1).is_new for _ in range(2)] == [False, False]
    assert app.jobs_sync(queue).counts()["pending"] == 1


def test_expiry_is_an_instant_of_the_servers_clock_counted_from_when_the_job_is_due(app: EchoMQ, queue: str) -> None:
    task = welcoming(app, queue)
    now_ms = app.session.server_clock.now_ms_sync()
    handles = [
        task.options(expires_in=60).enqueue_sync(1),
        task.options(expires_in=60, delay=3_600).enqueue_sync(1),
        task.options(expires_in=60, at=datetime.fromtimestamp(now_ms / 1000, UTC) + timedelta(hours=2)).enqueue_sync(1),
        task.options(expires_in=60, at=datetime.fromtimestamp(1, UTC)).enqueue_sync(1),
        *task.options(expires_in=60).enqueue_many_sync([(1,)]),
    ]
    expire_at = [app.registry.decode(row_of(app, handle).payload).envelope.expires_at for handle in handles]
    after_ms = [None if instant is None else instant - now_ms for instant in expire_at]
    wanted_ms = [60_000, 3_660_000, 7_260_000, 60_000, 60_000]
    assert all(
        one is not None and 0 <= one - wanted < 5_000 for one, wanted in zip(after_ms, wanted_ms, strict=True)
    ), after_ms


class Counting:
    """Counts the round trips of an application's asyncio face."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.trips = 0
        run_all = AsyncConnectionManager.run_all

        async def counted(link: AsyncConnectionManager, calls: Sequence[Call[Any]]) -> list[Any]:
            self.trips += 1
            return await run_all(link, calls)

        monkeypatch.setattr(AsyncConnectionManager, "run_all", counted)


async def test_many_of_all_kinds_go_out_together_and_each_is_answered_in_order(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EchoMQ(server.url) as app:
        task = welcoming(app, queue)
        own = await app.jobs(queue).mint()
        await task.options(job_id=own).enqueue(0)
        counting = Counting(monkeypatch)
        items = [
            [
                task.message(3 * at),
                task.options(lane=f"l{at}").message(3 * at + 1),
                task.options(delay=60 + at).message(3 * at + 2),
            ]
            for at in range(400)
        ]
        handles = await task.enqueue_many(
            [*(one for some in items for one in some), task.options(job_id=own).message(9)]
        )
        assert counting.trips == 2  # those that are ready, and those for later
        assert [handle.is_new for handle in handles] == [True] * 1_200 + [False]
        assert len({handle.job_id for handle in handles}) == 1_201
        for at in (0, 1, 2, 598, 599, 1_199):
            row = await app.jobs(queue).get_job(handles[at].job_id)
            assert isinstance(row, StoredJob)
            assert arguments_in(app, row)[1] == {"user_id": at}
            assert (row.lane, row.state) == (
                f"l{at // 3}" if at % 3 == 1 else None,
                "scheduled" if at % 3 == 2 else "pending",
            )


async def test_nobody_or_nothing_to_send_sends_nothing(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = welcoming(app, queue)
        assert await task.enqueue_many([]) == task.enqueue_many_sync([]) == []
        with pytest.raises(InvalidArgumentsError):
            await task.enqueue_many([(1,), ("x",)])
        with pytest.raises(InvalidOptionError):
            await task.options(delay=-1).enqueue(1)
        assert (await app.jobs(queue).counts())["pending"] == 0


def test_a_payload_over_the_limit_is_refused_with_nothing_sent(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url, max_payload_bytes=100) as app:
        task = welcoming(app, queue)
        for send in (
            lambda: task.enqueue_sync(1, "x" * 100),
            lambda: task.options(delay=1).enqueue_sync(1, "x" * 100),
            lambda: task.enqueue_many_sync([(1,), (1, "x" * 100)]),
            lambda: task.enqueue_many_sync([task.message(1), task.options(delay=1).message(1, "x" * 100)]),
        ):
            with pytest.raises(PayloadTooLargeError):
                send()
        assert app.jobs_sync(queue).counts()["pending"] == 0


def test_an_id_that_was_minted_twice_costs_no_job(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fresh id that exists already is a collision, never a success."""
    task = welcoming(app, queue)
    first = task.enqueue_sync(1)
    kind, calls = SyncJobs, [[first.job_id, first.job_id]]
    plain = kind.mint_many
    monkeypatch.setattr(kind, "mint_many", lambda jobs, count: calls.pop() if calls else plain(jobs, count))
    handles = task.enqueue_many_sync([task.message(2), task.options(delay=60).message(3)])
    assert not calls
    assert all(handle.is_new for handle in handles)
    assert len({handle.job_id for handle in [first, *handles]}) == 3
    assert arguments_in(app, row_of(app, first))[1] == {"user_id": 1}


def test_a_handle_is_remade_from_an_id(app: EchoMQ, queue: str) -> None:
    task = welcoming(app, queue)
    handle = task.enqueue_sync(1)
    again = task.handle(str(handle.job_id))
    assert (again.job_id, again.definition) == (handle.job_id, handle.definition)


async def test_a_link_that_is_lost_under_enqueuing_is_an_honest_unknown(queue: str) -> None:
    """With an id of one's own the call is repeated until it is known, and the job is there once."""
    with valkey_server(persistent=True) as server:
        async with EchoMQ(server.url) as app:
            task = welcoming(app, queue)
            job = await app.jobs(queue).mint()
            await task.enqueue(0)
            server.freeze()
            sending = asyncio.ensure_future(task.options(job_id=job).enqueue(1))
            for _ in range(10):  # turns of the loop, in which the call is written
                await asyncio.sleep(0)
            server.kill()
            with pytest.raises(OutcomeUnknownError) as lost:
                await sending
            assert lost.value.idempotent
            server.start()
            assert (await task.options(job_id=job).enqueue(1)).job_id == job
            assert not (await task.options(job_id=job).enqueue(1)).is_new
