"""Workers of tasks leave schedules alone whose tasks they do not know, and it costs them next to nothing."""

import asyncio
import logging

import pytest

from echomq import Context, EchoMQ, Every, MisfirePolicy, Worker, WorkerOptions
from echomq.protocol.records import StoredSchedule
from tests.support.server_probe import ServerProbe, record_commands
from tests.support.servers import RealServer
from tests.support.workers import PATIENCE_S, eventually, fast_options, running_worker

HOUR_MS = 3_600_000


def worker(app: EchoMQ, queue: str, *, enough: int, **options: float) -> tuple[Worker, asyncio.Event]:
    """Return a worker of the one task `known`, and what says that so many jobs of it have run."""
    done, runs = asyncio.Event(), [0]

    @app.task(queue=queue)
    async def known(ctx: Context) -> None:
        runs[0] += 1
        if runs[0] >= enough:
            done.set()

    return Worker(app, queue, options=fast_options(**options)), done


async def fires(app: EchoMQ, queue: str, name: str) -> int:
    stored = await app.schedules(queue).get(name)
    assert isinstance(stored, StoredSchedule)
    return stored.fires


async def test_only_workers_that_know_its_task_fire_a_schedule(
    server: RealServer, app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    schedules = app.schedules(queue)
    await schedules.register("old", Every(20), b'{"task": "renamed"}')
    await schedules.register("new", Every(20), b'{"task": "known"}')
    await schedules.register("none", Every(20), b"no envelope")
    serving_worker, done = worker(app, queue, enough=10)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        async with running_worker(serving_worker), asyncio.timeout(PATIENCE_S):
            await done.wait()
    assert await fires(app, queue, "old") == 0
    assert await fires(app, queue, "none") > 0
    (told,) = [line for line in caplog.messages if "schedule old" in line]
    assert "the task renamed, which this worker does not know" in told
    assert f"`echomq schedule remove {queue} old`" in told

    async with EchoMQ(server.url) as other:

        @other.task(queue=queue)
        async def renamed() -> None: ...

        async def has_fired() -> bool:
            return await fires(app, queue, "old") > 0

        async with running_worker(Worker(other, queue, options=fast_options())):
            await eventually(has_fired)


async def test_more_of_them_than_a_slice_hold_up_no_other(app: EchoMQ, queue: str) -> None:
    schedules = app.schedules(queue)
    for number in range(25):
        await schedules.register(f"old-{number}", Every(1), b'{"task": "renamed"}')
    await schedules.register("new", Every(20), b'{"task": "known"}', misfire=MisfirePolicy.all())
    serving_worker, done = worker(app, queue, enough=10, maintenance_batch_size=4)
    async with running_worker(serving_worker), asyncio.timeout(PATIENCE_S):
        await done.wait()
    assert [await fires(app, queue, f"old-{number}") for number in (0, 24)] == [0, 0]


@pytest.mark.parametrize(("overdue_ms", "looks_most"), [(120_000, 1), (0, 20)])
async def test_an_idle_worker_does_not_spin_over_one_that_nobody_fires(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe, overdue_ms: int, looks_most: int
) -> None:
    """Parking tells for a minute that it is due, and the worker looks ever more seldom; then only sweeps do."""
    schedules = app.schedules(queue)
    await schedules.register("old", Every(HOUR_MS), b'{"task": "renamed"}')
    due_ms = (await schedules.list()).now_ms - overdue_ms
    await probe.client.command("ZADD", schedules.keys.schedules, due_ms, "old")
    async with running_worker(Worker(app, queue, options=WorkerOptions())):
        await probe.wait_for_blocked(1)
        async with record_commands(server, probe) as said:
            await asyncio.sleep(0.5)  # a span in which a worker that spins would look hundreds of times
    assert said.count("due_schedules") <= looks_most
    assert said.count("take") + said.count("take_blocking") <= looks_most + 1
