"""Handles beyond their results: where a job stands, cancelling it, following it."""

import asyncio
from contextlib import aclosing
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import ClosedError, JobFailedError, ResultTimeoutError, TaskMismatchError
from echomq.protocol.records import AlreadyDead, Cancelled, CancelRequested, Gone, Token
from echomq.protocol.states import JobState
from echomq.tasks import JobChanged, JobHandle, JobLogged, JobProgressed
from tests.integration.client.helpers import claim_one, define_double, define_no_result
from tests.support.servers import RealServer

# --- status and cancel ------------------------------------------------------------------------------------------------


async def test_the_status_follows_a_job(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).options(delay=3_600).enqueue(21)
        scheduled = await handle.status()
        assert scheduled.state is JobState.SCHEDULED
        assert scheduled.due_at_ms is not None
        await app.jobs(queue).promote_now(handle.job_id)
        assert (await handle.status()).state is JobState.PENDING
        one = await asyncio.to_thread(claim_one, app, queue)
        await app.jobs(queue).update_progress(one.job_id, b"half", token=one.token)
        running = await asyncio.to_thread(handle.status_sync)
        assert (running.state, running.attempts, running.progress) == (JobState.ACTIVE, 1, b"half")
        await app.jobs(queue).complete(one.job_id, one.token, result=b"42", result_ttl_ms=60_000)
        assert str(await handle.status()) == "it was done by attempt 1"
        gone = await doubling_handle_of_nothing(app, queue).status()
        assert (gone.state, gone.state.is_terminal) == (JobState.ABSENT, True)


def doubling_handle_of_nothing(app: EchoMQ, queue: str) -> JobHandle[int]:
    task = app.registry.get("double")
    return task.handle(app.jobs_sync(queue).mint())


async def test_cancelling_removes_what_waits_and_asks_for_what_runs(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = define_double(app, queue)
        waiting, running = await task.options(lane="acme").enqueue(1), await task.enqueue(2)
        assert isinstance(await waiting.cancel("not needed"), Cancelled)
        assert isinstance(await waiting.cancel(), Gone)
        one = await asyncio.to_thread(claim_one, app, queue)
        assert isinstance(await asyncio.to_thread(running.cancel_sync, "not needed"), CancelRequested)
        await app.jobs(queue).bury(one.job_id, one.token, error="cancelled: not needed")
        assert isinstance(await running.cancel(), AlreadyDead)
        with pytest.raises(JobFailedError, match="cancelled: not needed"):
            await running.result(timeout=30)


# --- events -----------------------------------------------------------------------------------------------------------


async def test_a_job_is_followed_until_it_is_done(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        jobs = app.jobs(queue)
        handle, other = await define_double(app, queue).enqueue_many([(21,), (22,)])
        told: list[Any] = []
        stages: list[tuple[JobState, int]] = []
        async for event in handle.events():
            match event:
                case JobChanged(status):
                    stages.append((status.state, status.attempts))
                    if status.state is JobState.PENDING:
                        one, two = [await asyncio.to_thread(claim_one, app, queue) for _ in range(2)]
                        assert (one.job_id, two.job_id) == (handle.job_id, other.job_id)
                        await jobs.update_progress(two.job_id, b"of another", token=two.token)
                        await jobs.update_progress(one.job_id, b"half", token=one.token)
                        await jobs.add_log(one.job_id, b"page 3", token=one.token)
                        await jobs.add_log(one.job_id, b"x" * 5_000, token=one.token)
                case JobProgressed(progress):
                    told.append(progress)
                case JobLogged(line):
                    told.append(line)
            if len(told) == 3 and stages[-1] == (JobState.ACTIVE, 1):
                await jobs.complete(handle.job_id, Token(1), result=b"42")
        assert told == ["half", "page 3", None]
        assert stages == [(JobState.PENDING, 0), (JobState.ACTIVE, 1), (JobState.COMPLETED, 1)]


async def test_following_goes_on_over_a_lost_link_and_says_why_it_ended(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        async with aclosing(handle.events()) as events:
            assert isinstance(await anext(events), JobChanged)
            await asyncio.to_thread(server.execute, "CLIENT", "KILL", "TYPE", "pubsub")
            await asyncio.to_thread(server.execute, "CLIENT", "KILL", "TYPE", "normal")
            one = await asyncio.to_thread(claim_one, app, queue)
            running = await anext(events)
            assert isinstance(running, JobChanged)
            assert running.status.state is JobState.ACTIVE
            await app.jobs(queue).bury(one.job_id, one.token, error="no paper")
            last = [event async for event in events]
            assert [str(event.status) for event in last if isinstance(event, JobChanged)] == [
                "it is dead after 1 attempt (no paper)"
            ]


async def test_following_ends_with_what_ends_the_wait(server: RealServer, queue: str) -> None:
    app = EchoMQ(server.url)
    handle = await define_double(app, queue).enqueue(21)
    events = handle.events()
    await anext(events)
    await app.aclose()
    with pytest.raises(ClosedError):
        async for _ in events:
            pass
    with EchoMQ(server.url) as other:
        other.jobs_sync(queue).drain()


async def test_whoever_stops_to_follow_listens_no_more(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        async with aclosing(handle.events()) as events, aclosing(handle.events()) as others:
            await anext(events)
            await anext(others)
            assert listeners(server, app, queue) == 1
        looks = [await asyncio.to_thread(listeners, server, app, queue) for _ in range(100)]
        assert looks[-1] == 0  # leaving is told to the server and not waited for


def listeners(server: RealServer, app: EchoMQ, queue: str) -> int:
    reply = server.execute("PUBSUB", "NUMSUB", app.jobs(queue).keys.events.decode())
    return int(reply.rsplit(b":", 1)[1])


async def test_a_handle_of_another_tasks_job_says_so_and_does_nothing(app: EchoMQ, queue: str) -> None:
    double, forget = define_double(app, queue), define_no_result(app, queue)
    job = (await double.enqueue(1)).job_id
    wrong = forget.handle(job)
    said = f"the job {job} is of the task double, and not of forget"
    for stage in (JobState.PENDING, JobState.DEAD):
        assert (await double.handle(job).status()).state is stage
        for ask in (wrong.status, wrong.result, wrong.cancel, wrong.events().__anext__):
            with pytest.raises(TaskMismatchError, match=said):
                await ask()
        for ask_sync in (wrong.status_sync, wrong.result_sync, wrong.cancel_sync):
            with pytest.raises(TaskMismatchError, match=said):
                await asyncio.to_thread(ask_sync)
        if stage is JobState.PENDING:
            one = claim_one(app, queue)
            assert one.job_id == job
            await app.jobs(queue).bury(job, one.token, error="why")


async def test_a_job_that_another_task_has_the_id_of_is_not_taken_for_ones_own(app: EchoMQ, queue: str) -> None:
    double, forget = define_double(app, queue), define_no_result(app, queue)
    job = (await double.enqueue(1)).job_id
    again = await forget.options(job_id=job).enqueue(1)
    assert not again.is_new
    with pytest.raises(TaskMismatchError, match="is of the task double"):
        await again.result(timeout=10)


async def test_a_job_without_an_envelope_has_any_handle(app: EchoMQ, queue: str) -> None:
    double = define_double(app, queue)
    job = (await app.jobs(queue).enqueue(b"raw")).job_id
    assert (await double.handle(job).status()).state is JobState.PENDING
    with pytest.raises(ResultTimeoutError):
        await double.handle(job).result(timeout=0.01)
    assert isinstance(await double.handle(job).cancel(), Cancelled)
