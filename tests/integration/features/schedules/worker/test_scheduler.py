"""Workers fire each schedule tick exactly once, even if workers or jobs fail.

With `NO_POLLING`, an idle worker learns about due times only from fetch replies.
"""

import asyncio
import contextlib
from typing import Final

import pytest

from echomq import Context, EchoMQ, Every, JobId, MisfirePolicy, Worker
from echomq.protocol import Failed
from echomq.protocol.keys import QueueKeys
from echomq.protocol.schedules.records import StoredSchedule
from echomq.worker import WorkerOptions
from tests.support.server_probe import ServerProbe, record_commands
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, running_worker, wait_for_counts, worker_process

HOUR_MS: Final = 3_600_000
NO_POLLING: Final = {
    "poll_interval": 3600,
    "maintenance_interval": 3600,
}


class RecordingHandler:
    """A handler that records job ids. `done` waits until it has run `expected` jobs."""

    def __init__(self, expected: int) -> None:
        self._expected = expected
        self.ids: list[JobId] = []
        self._done = asyncio.Event()

    async def __call__(self, ctx: Context) -> None:
        self.ids.append(ctx.job_id)
        if len(self.ids) == self._expected:
            self._done.set()

    async def done(self) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await self._done.wait()


def make_worker(app: EchoMQ, queue: str, handler: RecordingHandler, **options: float) -> Worker:
    return Worker.raw(app, queue, handler, options=WorkerOptions(**{**NO_POLLING, **options}))  # type: ignore[arg-type]


async def load_schedule(app: EchoMQ, queue: str, name: str) -> StoredSchedule:
    schedule = await app.aschedules(queue).get(name)
    assert isinstance(schedule, StoredSchedule)
    return schedule


# Firing on time


@pytest.mark.slow
async def test_idle_worker_fires_schedule_without_polling(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    recorder = RecordingHandler(10)
    async with running_worker(make_worker(app, queue, recorder)):
        await probe.wait_for_blocked(1)
        async with record_commands(server, probe) as commands:
            await app.aschedules(queue).register("s", Every.from_ms(100), b"", misfire=MisfirePolicy.all())
            await recorder.done()
    schedule = await load_schedule(app, queue, "s")
    assert schedule.skipped == 0
    assert schedule.fires >= 10
    # Other due times, such as leases, also trigger a check.
    assert commands.count("due_schedules") <= 3 * schedule.fires + 5


async def test_fires_repeatable_job_of_another_client(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    keys, recorder = QueueKeys(queue), RecordingHandler(5)
    due_ms = (await app.aschedules(queue).list()).now_ms + 100
    await probe.client.command("HSET", keys.repeatable(b"r"), "every_ms", "50", "template", "t")
    await probe.client.command("ZADD", keys.repeat, due_ms, "r")
    worker = make_worker(app, queue, recorder)
    async with running_worker(worker):
        await recorder.done()
    assert worker.stats.fired >= 5


async def wait_for_pending(app: EchoMQ, queue: str, minimum: int = 3) -> None:
    """Wait for at least `minimum` pending jobs. An exact count could be missed while the schedule keeps firing."""

    async def has_enough() -> bool:
        return (await app.ajobs(queue).counts())["pending"] >= minimum

    await eventually(has_enough)


async def test_fires_while_all_slots_are_busy(app: EchoMQ, queue: str) -> None:
    proceed = asyncio.Event()

    async def handler(_: Context) -> None:
        await proceed.wait()

    busy = Worker.raw(app, queue, handler, options=WorkerOptions(concurrency=1, maintenance_interval=0.02))
    await app.ajobs(queue).enqueue(b"")
    async with running_worker(busy):
        await wait_for_counts(app.ajobs(queue), active=1)
        await app.aschedules(queue).register("s", Every.from_ms(30), b"")
        await wait_for_pending(app, queue)
        proceed.set()


async def test_fires_while_queue_is_paused(app: EchoMQ, queue: str) -> None:
    await app.ajobs(queue).pause()
    await app.aschedules(queue).register("s", Every.from_ms(20), b"")
    async with running_worker(make_worker(app, queue, RecordingHandler(1), maintenance_interval=0.01)):
        await wait_for_pending(app, queue)


# Exactly once


@pytest.mark.slow
async def test_competing_workers_fire_each_tick_once(app: EchoMQ, queue: str) -> None:
    recorder = RecordingHandler(120)
    workers = [make_worker(app, queue, recorder, maintenance_interval=(1 + index) / 1000) for index in range(4)]
    await app.aschedules(queue).register("s", Every.from_ms(10), b"", misfire=MisfirePolicy.all(max_catch_up=1000))
    async with (
        running_worker(workers[0]),
        running_worker(workers[1]),
        running_worker(workers[2]),
        running_worker(workers[3]),
    ):
        await recorder.done()
    await app.aschedules(queue).pause("s")
    schedule = await load_schedule(app, queue, "s")
    assert sum(worker.stats.fired for worker in workers) == schedule.fires
    assert len(set(recorder.ids)) == len(recorder.ids)
    assert schedule.skipped == 0


@pytest.mark.slow
@pytest.mark.parametrize("moment", [1, 2], ids=["before-firing", "after-firing"])
async def test_tick_fires_once_if_worker_is_killed_while_firing(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe, moment: int
) -> None:
    schedules = app.aschedules(queue)
    registered = await schedules.register("s", Every.from_ms(HOUR_MS), b"", misfire=MisfirePolicy.all())
    assert registered.next_at_ms is not None
    await probe.client.command("ZADD", QueueKeys(queue).schedules, registered.next_at_ms - HOUR_MS, "s")
    async with worker_process(server.url, queue, dies_at=moment, **NO_POLLING) as victim:
        await victim.wait_for_line("dies")
        await victim.exit_code()
    assert (await load_schedule(app, queue, "s")).fires == moment - 1
    recorder = RecordingHandler(1)
    async with running_worker(make_worker(app, queue, recorder)):
        await recorder.done()
        await wait_for_counts(app.ajobs(queue), completed=1, pending=0)
    schedule = await load_schedule(app, queue, "s")
    assert (schedule.fires, schedule.skipped, schedule.next_at_ms) == (1, 0, registered.next_at_ms)


@pytest.mark.slow
async def test_repeated_worker_kills_lose_or_duplicate_no_tick(server: RealServer, app: EchoMQ, queue: str) -> None:
    period_ms, kills = 10, 4
    schedules, jobs = app.aschedules(queue), app.ajobs(queue)
    await schedules.register("s", Every.from_ms(period_ms, 0), b"quiet", misfire=MisfirePolicy.all(max_catch_up=1000))
    first = (await load_schedule(app, queue, "s")).next_at_ms
    assert first is not None
    async with contextlib.AsyncExitStack() as stack:
        fleet = [await stack.enter_async_context(worker_process(server.url, queue, lease=0.5)) for _ in range(2)]
        for number in range(kills):
            before = (await load_schedule(app, queue, "s")).fires

            async def has_fired_more(baseline: int = before) -> bool:
                return (await load_schedule(app, queue, "s")).fires > baseline + 10

            await eventually(has_fired_more)
            fleet[number].kill()
            fleet.append(await stack.enter_async_context(worker_process(server.url, queue, lease=0.5)))
        await schedules.pause("s")
        schedule = await load_schedule(app, queue, "s")
        await wait_for_counts(jobs, completed=schedule.fires, pending=0, active=0, dead=0)
    assert schedule.last_tick_ms is not None
    assert (schedule.last_tick_ms - first) % period_ms == 0
    assert schedule.fires == (schedule.last_tick_ms - first) // period_ms + 1, "exactly one job per tick"
    assert schedule.skipped == 0


async def test_long_overdue_schedule_is_fired_at_startup(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    """Fetch replies do not report due times this old, so only the sweep can find it."""
    registered = await app.aschedules(queue).register("s", Every.from_ms(HOUR_MS), b"")
    assert registered.next_at_ms is not None
    await probe.client.command("ZADD", QueueKeys(queue).schedules, registered.next_at_ms - 30 * HOUR_MS, "s")
    recorder = RecordingHandler(1)
    async with running_worker(make_worker(app, queue, recorder, maintenance_interval=0.05)):
        await recorder.done()
    schedule = await load_schedule(app, queue, "s")
    assert (schedule.fires, schedule.skipped, schedule.next_at_ms) == (1, 29, registered.next_at_ms)


# Independence from earlier jobs


async def test_schedule_continues_after_failed_or_overlapping_runs(app: EchoMQ, queue: str) -> None:
    failed: list[JobId] = []
    proceed = asyncio.Event()

    async def handler(ctx: Context) -> None:
        if ctx.payload == b"long":
            await proceed.wait()
        failed.append(ctx.job_id)
        if len(failed) >= 3:
            proceed.set()
        raise ValueError

    options = WorkerOptions(**NO_POLLING)  # type: ignore[arg-type]
    schedules = app.aschedules(queue)
    await schedules.register("long", Every.from_ms(20), b"long", overlaps=False)
    await schedules.register("fails", Every.from_ms(30), b"fails", max_attempts=1)
    async with running_worker(Worker.raw(app, queue, handler, options=options)):
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await proceed.wait()
    schedule = await load_schedule(app, queue, "long")
    assert schedule.skipped > 0, "ticks were skipped while the job ran"
    assert (await load_schedule(app, queue, "fails")).fires >= 3
    assert isinstance(await app.ajobs(queue).get_result(failed[0]), Failed)


async def test_schedule_continues_after_its_job_is_removed(app: EchoMQ, queue: str) -> None:
    jobs, schedules = app.ajobs(queue), app.aschedules(queue)
    await jobs.pause()
    await schedules.register("s", Every.from_ms(50), b"")
    async with running_worker(make_worker(app, queue, RecordingHandler(1), maintenance_interval=0.01)):
        await wait_for_pending(app, queue, minimum=1)
        first = (await load_schedule(app, queue, "s")).last_job_id
        assert first is not None
        await jobs.remove(first)

        async def has_fired_again() -> bool:
            return (await load_schedule(app, queue, "s")).last_job_id != first

        await eventually(has_fired_again)
