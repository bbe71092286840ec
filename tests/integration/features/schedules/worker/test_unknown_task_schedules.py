"""Workers skip the schedules of tasks that they do not have."""

import asyncio
import logging

import pytest

from echomq import Context, EchoMQ, Every, MisfirePolicy, Worker, WorkerOptions
from echomq.protocol.schedules.records import StoredSchedule
from tests.support.server_probe import ServerProbe, record_commands
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def make_worker(app: EchoMQ, queue: str, *, expected: int, **options: float) -> tuple[Worker, asyncio.Event]:
    """Return a worker with the single task `known`, and an event that is set after `expected` runs."""
    done, runs = asyncio.Event(), [0]

    @app.task(name="known", queue=queue)
    async def known(ctx: Context) -> None:
        runs[0] += 1
        if runs[0] >= expected:
            done.set()

    return Worker(app, queue, options=fast_options(**options)), done


async def fire_count(app: EchoMQ, queue: str, name: str) -> int:
    stored = await app.aschedules(queue).get(name)
    assert isinstance(stored, StoredSchedule)
    return stored.fires


async def test_schedule_is_fired_only_by_worker_with_its_task(
    server: RealServer, app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    schedules = app.aschedules(queue)
    await schedules.register("old", Every.from_ms(20), b'{"task": "renamed"}')
    await schedules.register("new", Every.from_ms(20), b'{"task": "known"}')
    await schedules.register("none", Every.from_ms(20), b"no envelope")
    worker, done = make_worker(app, queue, expected=10)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
            await done.wait()
    assert await fire_count(app, queue, "old") == 0
    assert await fire_count(app, queue, "none") > 0
    (warning,) = [line for line in caplog.messages if "schedule old" in line]
    assert "task renamed is not registered in this worker" in warning
    assert f"`echomq schedule remove {queue} old`" in warning

    async with EchoMQ(server.url) as other:

        @other.task(name="renamed", queue=queue)
        async def renamed() -> None: ...

        async def has_fired() -> bool:
            return await fire_count(app, queue, "old") > 0

        async with running_worker(Worker(other, queue, options=fast_options())):
            await eventually(has_fired)


@pytest.mark.smoke
async def test_many_skipped_schedules_do_not_block_others(app: EchoMQ, queue: str) -> None:
    schedules = app.aschedules(queue)
    for number in range(25):
        await schedules.register(f"old-{number}", Every.from_ms(1), b'{"task": "renamed"}')
    await schedules.register("new", Every.from_ms(20), b'{"task": "known"}', misfire=MisfirePolicy.all())
    worker, done = make_worker(app, queue, expected=10, maintenance_batch_size=4)
    async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
        await done.wait()
    assert [await fire_count(app, queue, f"old-{number}") for number in (0, 24)] == [0, 0]


@pytest.mark.parametrize(("overdue_ms", "max_checks"), [(120_000, 1), (0, 20)])
async def test_idle_worker_does_not_spin_on_skipped_schedule(
    server: RealServer, app: EchoMQ, queue: str, probe: ServerProbe, overdue_ms: int, max_checks: int
) -> None:
    """Fetch replies report the schedule as due for a minute, during which the worker must back off."""
    schedules = app.aschedules(queue)
    await schedules.register("old", Every.from_ms(HOUR_MS), b'{"task": "renamed"}')
    due_ms = (await schedules.list()).now_ms - overdue_ms
    await probe.client.command("ZADD", schedules.keys.schedules, due_ms, "old")
    async with running_worker(Worker(app, queue, options=WorkerOptions())):
        await probe.wait_for_blocked(1)
        async with record_commands(server, probe) as commands:
            await asyncio.sleep(0.5)  # a spinning worker would send hundreds of commands in this time
    assert commands.count("due_schedules") <= max_checks
    assert commands.count("take") <= max_checks + 1
