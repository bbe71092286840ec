"""Registration of schedules at worker startup and at run time."""

import asyncio
import logging
import re

import pytest

from echomq import Context, Cron, EchoMQ, Every, Worker, WorkerOptions
from echomq.app import state_of
from echomq.errors import InvalidArgumentsError
from echomq.protocol import NewSchedule
from echomq.protocol.keys import QueueKeys
from echomq.protocol.schedules.records import StoredSchedule
from tests.support.server_probe import ServerProbe
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker


def register_tidy_task(app: EchoMQ, queue: str) -> asyncio.Event:
    """Register a task named `tidy` and return an event that is set when it runs."""
    ran = asyncio.Event()

    @app.task(name="tidy", queue=queue)
    async def tidy(ctx: Context) -> None:
        ran.set()

    return ran


async def load_schedules(app: EchoMQ, queue: str) -> dict[str, StoredSchedule]:
    return {schedule.name: schedule async for schedule in app.aschedules(queue).list_all()}


async def run_until_registered(app: EchoMQ, queue: str, *names: str) -> dict[str, StoredSchedule]:
    """Run a worker until it has registered the named schedules, and return all stored schedules."""
    before = await load_schedules(app, queue)

    async def has_declared() -> bool:
        now = await load_schedules(app, queue)
        return all(
            name in now and (name not in before or now[name].declared_at_ms != before[name].declared_at_ms)
            for name in names
        )

    async with running_worker(Worker(app, queue, options=fast_options())):
        await eventually(has_declared)
    return await load_schedules(app, queue)


async def test_declared_schedules_are_registered_and_fired(app: EchoMQ, queue: str) -> None:
    ran = register_tidy_task(app, queue)
    app.every(0.05)(app.registry.get("tidy"))
    app.cron("0 3 * * *", tz="Europe/Berlin", name="at-night")(app.registry.get("tidy"))
    async with running_worker(Worker(app, options=WorkerOptions())), asyncio.timeout(WAIT_TIMEOUT_S):
        await ran.wait()
    found = await load_schedules(app, queue)
    assert set(found) == {"tidy", "at-night"}
    assert found["tidy"].fires >= 1
    assert found["tidy"].source == __name__


async def test_restart_and_option_changes_keep_next_run_time(server: RealServer, app: EchoMQ, queue: str) -> None:
    register_tidy_task(app, queue)
    app.every(3600)(app.registry.get("tidy"))
    first = (await run_until_registered(app, queue, "tidy"))["tidy"]
    again = (await run_until_registered(app, queue, "tidy"))["tidy"]
    assert (again.next_at_ms, again.trigger) == (first.next_at_ms, first.trigger)
    async with EchoMQ(server.url) as newer:
        register_tidy_task(newer, queue)
        newer.every(3600, lane="acme")(newer.registry.get("tidy"))
        changed = (await run_until_registered(newer, queue, "tidy"))["tidy"]
    assert (changed.lane, changed.next_at_ms, changed.trigger) == ("acme", first.next_at_ms, first.trigger)


async def test_restart_keeps_pause_and_manual_schedules(app: EchoMQ, queue: str) -> None:
    register_tidy_task(app, queue)
    app.every(3600)(app.registry.get("tidy"))
    await app.aschedules(queue).register("manual", Every.from_ms(3_600_000), b"")
    await run_until_registered(app, queue, "tidy")
    await app.aschedules(queue).pause("tidy")
    found = await run_until_registered(app, queue, "tidy")
    assert found["tidy"].paused
    assert found["manual"].source is None


async def test_undeclared_schedule_is_logged_but_kept(
    server: RealServer, app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    register_tidy_task(app, queue)
    app.every(3600)(app.registry.get("tidy"))
    app.every(3600, name="obsolete")(app.registry.get("tidy"))
    await run_until_registered(app, queue, "tidy", "obsolete")
    await app.aschedules(queue).register("manual", Every.from_ms(3_600_000), b'{"task": "tidy"}')
    keys = QueueKeys(queue)
    server.execute("HSET", keys.schedule_record("obsolete").decode(), "declared_at", "1")
    server.execute("DEL", f"{keys.schedules.decode()}_confirmed")
    server.execute("ZADD", keys.schedules.decode(), "1", "obsolete")
    async with EchoMQ(server.url) as newer:
        register_tidy_task(newer, queue)
        newer.every(3600)(newer.registry.get("tidy"))
        with caplog.at_level(logging.WARNING, "echomq.worker"):
            async with running_worker(Worker(newer, queue, options=fast_options())), asyncio.timeout(WAIT_TIMEOUT_S):
                while "no live worker" not in caplog.text:  # noqa: ASYNC110 - polls the log
                    await asyncio.sleep(0.01)
    (warning,) = [message for message in caplog.messages if "no live worker" in message]
    assert f"`echomq schedule remove {queue} obsolete`" in warning
    found = await load_schedules(app, queue)
    assert set(found) == {"tidy", "obsolete", "manual"}
    assert found["obsolete"].fires == 0


@pytest.mark.parametrize("paused", [False, True])
async def test_renamed_task_takes_over_its_schedule(server: RealServer, app: EchoMQ, queue: str, paused: bool) -> None:
    register_tidy_task(app, queue)
    app.every(3600)(app.registry.get("tidy"))
    await run_until_registered(app, queue, "tidy")
    if paused:
        await app.aschedules(queue).pause("tidy")
    before = (await load_schedules(app, queue))["tidy"]
    async with EchoMQ(server.url) as newer:

        @newer.every(3600)
        @newer.task(queue=queue, aliases=["tidy"])
        async def clean() -> None: ...

        async def is_renamed() -> bool:
            return set(await load_schedules(app, queue)) == {clean.name}

        async with running_worker(Worker(newer, options=fast_options())):
            await eventually(is_renamed)
    after = (await load_schedules(app, queue))[clean.name]
    assert (after.paused, after.next_at_ms, after.trigger) == (paused, before.next_at_ms, before.trigger)


async def test_alias_fires_run_time_schedules_but_not_the_superseded_one(app: EchoMQ, queue: str) -> None:
    runs: list[str] = []

    @app.every(3600, args=("new",))
    @app.task(queue=queue, aliases=["tidy"])
    async def clean(origin: str) -> None:
        runs.append(origin)

    async def is_registered() -> bool:
        return clean.name in await load_schedules(app, queue)

    async def has_run_often() -> bool:
        return len(runs) >= 3

    schedules, often = app.aschedules(queue), Every.from_ms(20)
    async with running_worker(Worker(app, options=fast_options())):
        await eventually(is_registered)
        payload = b'{"task":"tidy","args":{"origin":"%b"}}'
        # A worker with the old code restarts and declares its schedule again.
        await schedules._register_many([NewSchedule(name="tidy", trigger=often, payload=payload % b"old", source="a")])
        await schedules.register("manual", often, payload % b"manual")
        await eventually(has_run_often)
    assert set(runs) == {"manual"}


@pytest.mark.slow
async def test_takeover_is_logged(app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture) -> None:
    register_tidy_task(app, queue)
    app.every(3600)(app.registry.get("tidy"))
    other = NewSchedule(name="tidy", trigger=Every.from_ms(60_000), payload=b"", source="another.program")
    await app.aschedules(queue)._register_many([other])
    with caplog.at_level(logging.INFO, "echomq.worker"):
        await run_until_registered(app, queue, "tidy")
    assert f"Queue {queue}: schedule tidy retimed (declared in {__name__}): every 1h, next run at " in caplog.text


async def test_new_schedule_is_logged_with_its_zone_and_next_run(
    app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    register_tidy_task(app, queue)
    app.cron("30 9 * * *", tz="Europe/Moscow")(app.registry.get("tidy"))
    with caplog.at_level(logging.INFO, "echomq.worker"):
        await run_until_registered(app, queue, "tidy")
    assert re.search(r"tidy created .*: 30 9 \* \* \* Europe/Moscow, next run at \S+ 09:30:00\+03:00", caplog.text)


async def test_stored_schedule_with_a_step_beyond_its_field_still_fires(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    ran, keys = register_tidy_task(app, queue), QueueKeys(queue)
    await app.aschedules(queue).register("old", Cron("0 * * * *"), b'{"task": "tidy"}')
    server.execute("HSET", keys.schedule_record("old").decode(), "cron", "*/120 * * * *")
    server.execute("ZADD", keys.schedules.decode(), "1", "old")
    async with running_worker(Worker(app, queue, options=fast_options())), asyncio.timeout(WAIT_TIMEOUT_S):
        await ran.wait()
    assert (await load_schedules(app, queue))["old"].error is None


async def test_corrupt_schedule_does_not_block_registration_of_others(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    register_tidy_task(app, queue)
    app.every(3600, name="corrupt")(app.registry.get("tidy"))
    app.every(3600, name="valid")(app.registry.get("tidy"))
    await probe.client.command("SET", QueueKeys(queue).schedule_record("corrupt"), "wrong type")
    worker = Worker(app, queue, options=fast_options())

    async def is_declared() -> bool:
        return "valid" in await load_schedules(app, queue) and worker.stats.errors > 0

    async with running_worker(worker):
        await eventually(is_declared)
        await probe.client.command("DEL", QueueKeys(queue).schedule_record("corrupt"))

        async def both_are_declared() -> bool:
            return {"valid", "corrupt"} <= set(await load_schedules(app, queue))

        await eventually(both_are_declared)


async def test_invalid_schedule_arguments_prevent_startup(app: EchoMQ, queue: str) -> None:
    register_tidy_task(app, queue)
    app.every(3600)(app.registry.get("tidy"))
    (declared,) = state_of(app).periodic_registry
    declared.options["args"] = (7,)
    with pytest.raises(InvalidArgumentsError):
        await Worker(app, queue).arun()


# Registration at run time


async def test_schedule_registers_task_with_arguments(app: EchoMQ, queue: str) -> None:
    ran: list[int] = []
    done = asyncio.Event()

    @app.task(queue=queue)
    async def digest(user_id: int) -> None:
        ran.append(user_id)
        if len(ran) == 3:
            done.set()

    async with running_worker(Worker(app, queue)), asyncio.timeout(WAIT_TIMEOUT_S):
        await app.aschedule("of-42", digest.options(lane="acme").message(42), every=0.05)
        await done.wait()
    found = (await load_schedules(app, queue))["of-42"]
    assert set(ran) == {42}
    assert (found.lane, found.source) == ("acme", None)


def test_schedule_sync_registers_task(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url) as app:

        @app.task(queue=queue)
        def digest(user_id: int) -> None: ...

        app.schedule("of-7", digest.message(7), cron="0 8 * * MON", tz="Europe/Berlin")
        assert [schedule.name for schedule in app.schedules(queue).list_all()] == ["of-7"]
