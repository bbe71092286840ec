"""A worker names a corrupt key, the doctor gives the cure, and the worker then finishes every job by itself."""

import asyncio
import shlex
import sys

import pytest
from msgspec.structs import replace

from echomq import EchoMQ, Limit, Worker
from echomq.features.limits import attempt
from echomq.protocol.keys import QueueKeys
from tests.support.cli import cli
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.workers import fast_options, running_worker, until, wait_for_counts


@pytest.fixture(autouse=True)
def frequent_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that has seen `gates` deleted only learns of the repaired key from its next sweep."""
    monkeypatch.setattr("echomq.engine.worker.maintenance.maintenance._SWEEP_INTERVAL_MS", 200)


@pytest.fixture(autouse=True)
def short_deferrals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "_AWAIT_CURE", replace(attempt._AWAIT_CURE, delay_ms=100))


async def follow_doctor(app: EchoMQ, server: RealServer, queue: str, key: str) -> None:
    """Check that the doctor finds the key, and do what it says."""
    result = cli(f"doctor --url {server.url} --queue {queue} --json", code=1)
    (finding,) = [check for check in result.data["checks"] if check["check"] == "keys"]
    assert finding["facts"]["key"] == key
    for action in finding["actions"]:
        explanation, _, command = action.partition(": ")
        if explanation.endswith("on the server"):
            execute(server, *shlex.split(command))
        elif command.startswith("echomq "):
            # The worker in this event loop has to answer some of the commands.
            arguments = [sys.executable, "-m", *shlex.split(command), "--url", server.url]
            assert await (await asyncio.create_subprocess_exec(*arguments)).wait() == 0, command
        elif "repair()" in command:
            cursor = None
            while cursor := (await app.ajobs(queue).repair(cursor=cursor)).cursor:
                pass


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "SET pending x",
        "SET g:acme:pending x",
        "SET ring x",
        "SET meta x",
        "HSET gactive acme many",
        "HSET meta concurrency few",
        "HSET meta rate fast",
        "SET gate_rules x",
        "SADD gate:quota:send: x",
    ],
)
async def test_waiting_jobs_run_after_the_cure(
    app: EchoMQ, server: RealServer, queue: str, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[int] = []

    @app.task(name="send", queue=queue, max_attempts=1, limit=Limit(quota="100/d"))
    async def send(number: int) -> None:
        ran.append(number)

    command, name, *values = damage.split()
    key = QueueKeys(queue).base.decode() + name
    await send.aenqueue(1)
    await send.options(lane="acme").aenqueue(2)
    execute(server, command, key, *values)
    async with running_worker(Worker(app, queue, options=fast_options(lease=300))):
        await until(lambda: key in caplog.text)
        await follow_doctor(app, server, queue, key)
        await wait_for_counts(app.ajobs(queue), completed=2, active=0, dead=0)
    assert sorted(ran) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gate:waiting:send:", "gate:line:send:", "gate:holders:send:", "gates"])
async def test_blocked_jobs_run_after_the_cure(
    app: EchoMQ, server: RealServer, queue: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[int] = []
    proceed = asyncio.Event()

    @app.task(name="send", queue=queue, max_attempts=1, limit=Limit(ordered=True))
    async def send(number: int) -> None:
        ran.append(number)
        await proceed.wait()

    key = QueueKeys(queue).base.decode() + name
    for number in range(3):
        await send.options(lane="acme").aenqueue(number)
    async with running_worker(Worker(app, queue, options=fast_options(lease=300))):
        await until(lambda: ran and execute(server, "ZCARD", QueueKeys(queue).schedule) == 2)
        execute(server, "SET", key, "x")
        proceed.set()
        await until(lambda: key in caplog.text)
        await follow_doctor(app, server, queue, key)
        await wait_for_counts(app.ajobs(queue), completed=3, active=0, dead=0)
    assert ran == [0, 1, 2]


@pytest.mark.slow
async def test_worker_stops_claiming_while_it_cannot_acknowledge(
    app: EchoMQ, server: RealServer, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    @app.task(queue=queue, max_attempts=1)
    async def fail() -> None:
        await asyncio.sleep(0.001)
        raise ValueError

    key = QueueKeys(queue).dead.decode()
    await fail.aenqueue_many([()] * 200)
    execute(server, "SET", key, "x")
    worker = Worker(app, queue, options=fast_options(lease=300, concurrency=8, max_prefetch=0))
    async with running_worker(worker):
        await until(lambda: worker.stats.errors >= 4 * worker.stats.claimed > 0)
        assert worker.stats.claimed < 200
        assert 0 < caplog.text.count("Acknowledgement failed") < 8
        await follow_doctor(app, server, queue, key)
        await wait_for_counts(app.ajobs(queue), dead=200, active=0)


@pytest.mark.slow
async def test_jobs_of_a_corrupt_limit_free_their_slots_and_keep_their_order(
    app: EchoMQ, server: RealServer, queue: str
) -> None:
    ran: list[int] = []

    async def record(number: int) -> None:
        ran.append(number)

    limited = app.task(name="send", queue=queue, max_attempts=1, limit=Limit(quota="100/d", ordered=True))(record)
    await limited.aenqueue_many([(number,) for number in range(1, 6)])
    await app.task(name="other", queue=queue)(record).aenqueue(0)
    key = QueueKeys(queue).base.decode() + "gate:quota:send:"
    execute(server, "SADD", key, "x")
    async with running_worker(Worker(app, queue, options=fast_options(lease=300, concurrency=1))):
        await until(lambda: ran)
        await follow_doctor(app, server, queue, key)
        await wait_for_counts(app.ajobs(queue), completed=6, active=0, dead=0)
    assert ran == list(range(6))


@pytest.mark.slow
async def test_cure_restores_the_dead_head_of_a_line(app: EchoMQ, server: RealServer, queue: str) -> None:
    @app.task(name="send", queue=queue, max_attempts=1, limit=Limit(ordered=True))
    async def send() -> None:
        raise ValueError

    key = QueueKeys(queue).base.decode() + "gate:line:send:"
    line = [str((await send.aenqueue()).job_id).encode() for _ in range(2)]
    async with running_worker(Worker(app, queue, options=fast_options(lease=300))):
        await wait_for_counts(app.ajobs(queue), dead=1, active=0)
    assert execute(server, "ZRANGE", key, 0, -1) == line
    execute(server, "SET", key, "x")
    await follow_doctor(app, server, queue, key)
    assert execute(server, "ZRANGE", key, 0, -1) == line


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gdefaults", "glimit", "grate"])
async def test_cure_restores_declared_limits(app: EchoMQ, server: RealServer, queue: str, name: str) -> None:
    @app.task(queue=queue)
    async def send() -> None:
        pass

    app.limits(queue, lane_concurrency=2, lanes={"acme": {"concurrency": 5, "rate": "9/s"}})
    key = QueueKeys(queue).base.decode() + name
    async with running_worker(Worker(app, queue, options=fast_options(lease=300))):
        await send.options(lane="acme").aenqueue()
        await wait_for_counts(app.ajobs(queue), completed=1)
        stored = execute(server, "HMGET", key, "", "acme", "concurrency")
        execute(server, "SET", key, "x")
        await follow_doctor(app, server, queue, key)
    async with running_worker(Worker(app, queue, options=fast_options())):
        await until(lambda: execute(server, "HMGET", key, "", "acme", "concurrency") == stored)
