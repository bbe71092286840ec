"""Workers fire what repeats: at its instant, once, and whatever becomes of a worker or of a job.

Where a beat is an hour, an idle worker finds what is due by nothing but what its asks are told.
"""

import asyncio
import contextlib
from typing import Final

import pytest

from echomq import Context, EchoMQ, Every, JobId, MisfirePolicy, Worker
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Failed, StoredSchedule
from echomq.worker import WorkerOptions
from tests.support.server_probe import ServerProbe, record_commands
from tests.support.servers import RealServer
from tests.support.workers import PATIENCE_S, eventually, running_worker, wait_for_counts, worker_process

HOUR_MS: Final = 3_600_000
BY_ASKING_ALONE: Final = {
    "poll_interval": 3600,
    "reap_interval": 3600,
    "promote_interval": 3600,
    "schedule_interval": 3600,
}


class Runs:
    """A handler that notes which jobs it runs, until there were so many."""

    def __init__(self, app: EchoMQ, queue: str, enough: int) -> None:
        self._jobs = app.jobs(queue)
        self._enough = enough
        self.ids: list[JobId] = []
        self._done = asyncio.Event()

    async def __call__(self, run: Context) -> None:
        self.ids.append(run.job_id)
        if len(self.ids) == self._enough:
            self._done.set()

    async def done(self) -> None:
        async with asyncio.timeout(PATIENCE_S):
            await self._done.wait()


def worker(app: EchoMQ, queue: str, handler: Runs, **options: float) -> Worker:
    return Worker.raw(app, queue, handler, options=WorkerOptions(**{**BY_ASKING_ALONE, **options}))  # type: ignore[arg-type]  # whole numbers


async def stored(app: EchoMQ, queue: str, name: str) -> StoredSchedule:
    answer = await app.schedules(queue).get(name)
    assert isinstance(answer, StoredSchedule)
    return answer


# --- at its instant ---------------------------------------------------------------------------------------------------


async def test_an_idle_worker_fires_a_schedule_when_it_is_due_without_asking_meanwhile(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    runs = Runs(app, queue, 10)
    async with running_worker(worker(app, queue, runs)):
        await probe.wait_for_blocked(1)
        async with record_commands(server, probe) as said:
            await app.schedules(queue).register("s", Every(100), b"", misfire=MisfirePolicy.all())
            await runs.done()
    told = await stored(app, queue, "s")
    assert told.dropped == 0
    assert told.fires >= 10
    # Some look for what else is due, as leases are.
    assert said.count("due_schedules") <= 3 * told.fires + 5


async def test_what_another_speaker_has_registered_is_fired_as_well(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    keys, runs = QueueKeys(queue), Runs(app, queue, 5)
    due_ms = (await app.schedules(queue).list()).now_ms + 100
    await probe.client.command("HSET", keys.repeatable(b"r"), "every_ms", "50", "template", "t")
    await probe.client.command("ZADD", keys.repeat, due_ms, "r")
    serving_worker = worker(app, queue, runs)
    async with running_worker(serving_worker):
        await runs.done()
    assert serving_worker.stats.fired >= 5


async def three_wait(app: EchoMQ, queue: str) -> None:
    """Wait until three jobs are ready. Soon there are more, however slowly this looks."""

    async def is_so() -> bool:
        return (await app.jobs(queue).counts())["pending"] >= 3

    await eventually(is_so)


async def test_a_worker_without_a_free_slot_fires_too(app: EchoMQ, queue: str) -> None:
    free = asyncio.Event()

    async def handler(_: Context) -> None:
        await free.wait()

    busy = Worker.raw(app, queue, handler, options=WorkerOptions(concurrency=1, schedule_interval=0.02))
    await app.jobs(queue).enqueue(b"")
    async with running_worker(busy):
        await wait_for_counts(app.jobs(queue), active=1)
        await app.schedules(queue).register("s", Every(30), b"")
        await three_wait(app, queue)
        free.set()


async def test_a_paused_queue_gets_its_jobs_all_the_same(app: EchoMQ, queue: str) -> None:
    await app.jobs(queue).pause()
    await app.schedules(queue).register("s", Every(20), b"")
    async with running_worker(worker(app, queue, Runs(app, queue, 1), schedule_interval=0.01)):
        await three_wait(app, queue)


# --- exactly once -----------------------------------------------------------------------------------------------------


async def test_w35_each_tick_is_fired_exactly_once_however_many_workers_fire_it(app: EchoMQ, queue: str) -> None:
    runs = Runs(app, queue, 120)
    workers = [worker(app, queue, runs, schedule_interval=(1 + at) / 1000) for at in range(4)]
    await app.schedules(queue).register("s", Every(10), b"", misfire=MisfirePolicy.all(max_catch_up=1000))
    async with (
        running_worker(workers[0]),
        running_worker(workers[1]),
        running_worker(workers[2]),
        running_worker(workers[3]),
    ):
        await runs.done()
    await app.schedules(queue).pause("s")
    told = await stored(app, queue, "s")
    assert sum(each.stats.fired for each in workers) == told.fires
    assert len(set(runs.ids)) == len(runs.ids)
    assert told.dropped == 0


@pytest.mark.parametrize("moment", [1, 2], ids=["found due", "fired"])
async def test_case_63_a_worker_that_is_killed_when_it_fires_costs_no_tick_and_doubles_none(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe, moment: int
) -> None:
    schedules = app.schedules(queue)
    registered = await schedules.register("s", Every(HOUR_MS), b"", misfire=MisfirePolicy.all())
    assert registered.next_at_ms is not None
    await probe.client.command("ZADD", QueueKeys(queue).schedules, registered.next_at_ms - HOUR_MS, "s")
    async with worker_process(server.url, queue, dies_at=moment, **BY_ASKING_ALONE) as doomed:
        await doomed.wait_for_line("dies")
        await doomed.exit_code()
    assert (await stored(app, queue, "s")).fires == moment - 1
    runs = Runs(app, queue, 1)
    async with running_worker(worker(app, queue, runs)):
        await runs.done()
        await wait_for_counts(app.jobs(queue), completed=1, pending=0)
    told = await stored(app, queue, "s")
    assert (told.fires, told.dropped, told.next_at_ms) == (1, 0, registered.next_at_ms)


async def test_w35_no_tick_is_lost_or_doubled_however_workers_are_killed(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    period_ms, kills = 10, 4
    schedules, jobs = app.schedules(queue), app.jobs(queue)
    await schedules.register("s", Every(period_ms, 0), b"quiet", misfire=MisfirePolicy.all(max_catch_up=1000))
    first = (await stored(app, queue, "s")).next_at_ms
    assert first is not None
    async with contextlib.AsyncExitStack() as stack:
        fleet = [await stack.enter_async_context(worker_process(server.url, queue, lease=0.5)) for _ in range(2)]
        for number in range(kills):
            before = (await stored(app, queue, "s")).fires

            async def are_more(than: int = before) -> bool:
                return (await stored(app, queue, "s")).fires > than + 10

            await eventually(are_more)
            fleet[number].kill()
            fleet.append(await stack.enter_async_context(worker_process(server.url, queue, lease=0.5)))
        await schedules.pause("s")
        told = await stored(app, queue, "s")
        await wait_for_counts(jobs, completed=told.fires, pending=0, active=0, dead=0)
    assert told.last_tick_ms is not None
    assert (told.last_tick_ms - first) % period_ms == 0
    assert told.fires == (told.last_tick_ms - first) // period_ms + 1, "one job for each tick, none left out"
    assert told.dropped == 0


async def test_case_63_what_is_overdue_for_long_is_fired_by_the_next_worker_that_begins(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    """An instant that parking tells nobody of any more: nobody was there when it came."""
    registered = await app.schedules(queue).register("s", Every(HOUR_MS), b"")
    assert registered.next_at_ms is not None
    await probe.client.command("ZADD", QueueKeys(queue).schedules, registered.next_at_ms - 30 * HOUR_MS, "s")
    runs = Runs(app, queue, 1)
    async with running_worker(worker(app, queue, runs, schedule_interval=0.05)):
        await runs.done()
    told = await stored(app, queue, "s")
    assert (told.fires, told.dropped, told.next_at_ms) == (1, 29, registered.next_at_ms)


# --- it goes on -------------------------------------------------------------------------------------------------------


async def test_case_53_one_whose_runs_fail_or_do_not_overlap_goes_on(app: EchoMQ, queue: str) -> None:
    fails: list[JobId] = []
    go_on = asyncio.Event()

    async def handler(run: Context) -> None:
        if run.payload == b"long":
            await go_on.wait()
        fails.append(run.job_id)
        if len(fails) >= 3:
            go_on.set()
        raise ValueError

    options = WorkerOptions(**BY_ASKING_ALONE)  # type: ignore[arg-type]  # whole numbers
    schedules = app.schedules(queue)
    await schedules.register("long", Every(20), b"long", overlaps=False)
    await schedules.register("fails", Every(30), b"fails", max_attempts=1)
    async with running_worker(Worker.raw(app, queue, handler, options=options)):
        async with asyncio.timeout(PATIENCE_S):
            await go_on.wait()
    told = await stored(app, queue, "long")
    assert told.dropped > 0, "its ticks went on while its job ran"
    assert (await stored(app, queue, "fails")).fires >= 3
    assert isinstance(await app.jobs(queue).get_result(fails[0]), Failed)


async def test_case_63_the_next_one_does_not_hang_on_the_job_of_the_last(app: EchoMQ, queue: str) -> None:
    jobs, schedules = app.jobs(queue), app.schedules(queue)
    await jobs.pause()
    await schedules.register("s", Every(50), b"")
    async with running_worker(worker(app, queue, Runs(app, queue, 1), schedule_interval=0.01)):
        await wait_for_counts(jobs, pending=1)
        first = (await stored(app, queue, "s")).last_job_id
        assert first is not None
        await jobs.remove(first)

        async def is_another() -> bool:
            return (await stored(app, queue, "s")).last_job_id != first

        await eventually(is_another)
