"""Workers declare the schedules of their code: once, keeping what runs, and telling what is declared no more."""

import asyncio
import logging
from collections.abc import AsyncIterator

import pytest

from echomq import Context, EchoMQ, Every, Worker, WorkerOptions
from echomq.errors import InvalidArgumentsError
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import NewSchedule, StoredSchedule
from tests.support.server_probe import ServerProbe
from tests.support.servers import RealServer
from tests.support.workers import PATIENCE_S, eventually, fast_options, running_worker


@pytest.fixture
async def code(server: RealServer) -> AsyncIterator[EchoMQ]:
    """An application whose code a test writes."""
    async with EchoMQ(server.url) as opened:
        yield opened


def tidying(app: EchoMQ, queue: str) -> asyncio.Event:
    """Give the application a task without arguments, and say when it has run."""
    ran = asyncio.Event()

    @app.task(queue=queue)
    async def tidy(ctx: Context) -> None:
        ran.set()

    return ran


async def stored(app: EchoMQ, queue: str) -> dict[str, StoredSchedule]:
    return {one.name: one async for one in app.schedules(queue).list_all()}


async def served_until(app: EchoMQ, queue: str, *names: str) -> dict[str, StoredSchedule]:
    """Let a worker start, and return what is stored when it has declared these."""
    before = await stored(app, queue)

    async def has_declared() -> bool:
        now = await stored(app, queue)
        return all(
            name in now and (name not in before or now[name].declared_at_ms != before[name].declared_at_ms)
            for name in names
        )

    async with running_worker(Worker(app, queue, options=fast_options())):
        await eventually(has_declared)
    return await stored(app, queue)


async def test_a_task_runs_by_itself_as_its_code_declares(code: EchoMQ, queue: str) -> None:
    ran = tidying(code, queue)
    code.every(0.05)(code.registry.get("tidy"))
    code.cron("0 3 * * *", tz="Europe/Berlin", name="at-night")(code.registry.get("tidy"))
    async with running_worker(Worker(code, options=WorkerOptions())), asyncio.timeout(PATIENCE_S):
        await ran.wait()
    found = await stored(code, queue)
    assert set(found) == {"tidy", "at-night"}
    assert found["tidy"].fires >= 1
    assert found["tidy"].source == __name__


async def test_a_worker_that_starts_again_moves_nothing_and_changes_keep_the_phase(
    server: RealServer, code: EchoMQ, queue: str
) -> None:
    tidying(code, queue)
    code.every(3600)(code.registry.get("tidy"))
    first = (await served_until(code, queue, "tidy"))["tidy"]
    again = (await served_until(code, queue, "tidy"))["tidy"]
    assert (again.next_at_ms, again.trigger) == (first.next_at_ms, first.trigger)
    async with EchoMQ(server.url) as newer:
        tidying(newer, queue)
        newer.every(3600, lane="acme")(newer.registry.get("tidy"))
        changed = (await served_until(newer, queue, "tidy"))["tidy"]
    assert (changed.lane, changed.next_at_ms, changed.trigger) == ("acme", first.next_at_ms, first.trigger)


async def test_a_pause_outlives_a_start_and_what_was_registered_by_hand_stays(code: EchoMQ, queue: str) -> None:
    tidying(code, queue)
    code.every(3600)(code.registry.get("tidy"))
    await code.schedules(queue).register("by-hand", Every(3_600_000), b"")
    await served_until(code, queue, "tidy")
    await code.schedules(queue).pause("tidy")
    found = await served_until(code, queue, "tidy")
    assert found["tidy"].paused
    assert found["by-hand"].source is None


async def test_what_the_code_declares_no_more_is_told_and_goes_on(
    server: RealServer, code: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    tidying(code, queue)
    code.every(3600)(code.registry.get("tidy"))
    code.every(3600, name="goes")(code.registry.get("tidy"))
    await served_until(code, queue, "tidy", "goes")
    await code.schedules(queue).register("by-hand", Every(3_600_000), b'{"task": "tidy"}')
    async with EchoMQ(server.url) as newer:
        tidying(newer, queue)
        newer.every(3600)(newer.registry.get("tidy"))
        with caplog.at_level(logging.WARNING, "echomq.worker"):
            async with running_worker(Worker(newer, queue, options=fast_options())), asyncio.timeout(PATIENCE_S):
                while "no more" not in caplog.text:  # noqa: ASYNC110 - a log line gives no signal
                    await asyncio.sleep(0.01)
    told = [record.getMessage() for record in caplog.records if "no more" in record.getMessage()]
    ends = f"`echomq schedule remove {queue} goes` ends it"
    assert told == [f"queue {queue}: the code declares schedule goes no more ({__name__} did), and it goes on: {ends}"]
    assert set(await stored(code, queue)) == {"tidy", "goes", "by-hand"}


async def test_whose_declaration_it_was_before_is_told(
    code: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    tidying(code, queue)
    code.every(3600)(code.registry.get("tidy"))
    other = NewSchedule(name="tidy", trigger=Every(60_000), payload=b"", source="another.program")
    await code.schedules(queue).register_many([other])
    with caplog.at_level(logging.INFO, "echomq.worker"):
        await served_until(code, queue, "tidy")
    told = f"schedule tidy was retimed as {__name__} declares it, which another.program declared before"
    assert f"queue {queue}: {told}" in caplog.messages


async def test_one_whose_record_is_damaged_keeps_no_other_from_being_declared(
    code: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    tidying(code, queue)
    code.every(3600, name="broken")(code.registry.get("tidy"))
    code.every(3600, name="sound")(code.registry.get("tidy"))
    await probe.client.command("SET", QueueKeys(queue).schedule_record("broken"), "another program's")
    worker = Worker(code, queue, options=fast_options())

    async def is_declared() -> bool:
        return "sound" in await stored(code, queue) and worker.stats.errors > 0

    async with running_worker(worker):
        await eventually(is_declared)
        await probe.client.command("DEL", QueueKeys(queue).schedule_record("broken"))

        async def are_both() -> bool:
            return {"sound", "broken"} <= set(await stored(code, queue))

        await eventually(are_both)


async def test_arguments_that_fit_no_more_keep_a_worker_from_starting(code: EchoMQ, queue: str) -> None:
    tidying(code, queue)
    code.every(3600)(code.registry.get("tidy"))
    (declared,) = code.periodic_registry
    declared.options["args"] = (7,)
    with pytest.raises(InvalidArgumentsError):
        await Worker(code, queue).run()


# --- at run time ------------------------------------------------------------------------------------------------------


async def test_a_schedule_is_registered_at_run_time_with_the_arguments_of_a_task(code: EchoMQ, queue: str) -> None:
    ran: list[int] = []
    enough = asyncio.Event()

    @code.task(queue=queue)
    async def digest(user_id: int) -> None:
        ran.append(user_id)
        if len(ran) == 3:
            enough.set()

    async with running_worker(Worker(code, queue)), asyncio.timeout(PATIENCE_S):
        await code.schedule("of-42", digest.options(lane="acme").message(42), every=0.05)
        await enough.wait()
    found = (await stored(code, queue))["of-42"]
    assert set(ran) == {42}
    assert (found.lane, found.source) == ("acme", None)


def test_in_plain_code_too(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url) as app:

        @app.task(queue=queue)
        def digest(user_id: int) -> None: ...

        app.schedule_sync("of-7", digest.message(7), cron="0 8 * * MON", tz="Europe/Berlin")
        assert [one.name for one in app.schedules_sync(queue).list_all()] == ["of-7"]
