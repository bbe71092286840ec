"""A worker names a corrupt key, the doctor gives the cure, and the worker then finishes every job by itself."""

import asyncio
import shlex

import pytest

from echomq import EchoMQ, Limit, Worker
from echomq.protocol.keys import QueueKeys
from tests.support.cli import cli
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.workers import fast_options, running_worker, until, wait_for_counts


@pytest.fixture(autouse=True)
def frequent_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that has seen `gates` deleted only learns of the repaired key from its next sweep."""
    monkeypatch.setattr("echomq.engine.worker.maintenance.maintenance._SWEEP_INTERVAL_MS", 200)


async def follow_doctor(app: EchoMQ, server: RealServer, queue: str, key: str) -> None:
    """Check that the doctor finds the key, and do what it says."""
    result = cli(f"doctor --url {server.url} --queue {queue} --json", code=1)
    (finding,) = [check for check in result.data["checks"] if check["check"] == "keys"]
    assert finding["facts"]["key"] == key
    deletion, *others = finding["actions"]
    assert execute(server, *shlex.split(deletion.partition(": ")[2])) == 1
    if any("repair()" in action for action in others):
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
    assert sorted(ran) == [0, 1, 2]
