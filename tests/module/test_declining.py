"""A native command leaves to the script what it does not implement, and clients get the script's verdict."""

import asyncio
import re
from collections.abc import Iterator
from typing import cast

import pytest

from echomq import EchoMQ, Worker
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Completion, Duplicate, Enqueued
from echomq.protocol.ack.calls import complete_recorded
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.protocol.sizes import MAX_BATCH_BYTES
from tests.contract.samples import Sample
from tests.module.helpers import NATIVE_SAMPLES, RETENTION, native_command
from tests.support.blocked_clients import wait_for_blocked
from tests.support.case import Case
from tests.support.connection import RawConnection
from tests.support.module_body import ModuleBody, is_declined
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import cluster_deployment
from tests.support.workers import running_worker

KEYS = QueueKeys("default")
JOBS = [JobId.from_snowflake(number) for number in range(1, 4)]
CALLS = [enqueue(KEYS, job, b"x") for job in JOBS]
MARK = ("HSET", KEYS.lua_only, "some_feature", 1)
ONE_PER_COMMAND = [*{sample.name.split()[0]: sample for sample in NATIVE_SAMPLES}.values()]


def native_calls(connection: RawConnection) -> tuple[int, int]:
    """Return how many native commands have run, and how many of those have failed."""
    statistics = cast("bytes", connection.execute("INFO", "commandstats")).lower()
    found = re.findall(rb"cmdstat_emq\.\w+:calls=(\d+).*failed_calls=(\d+)", statistics)
    return sum(int(calls) for calls, _ in found), sum(int(failed) for _, failed in found)


@pytest.fixture
def marked(connection: RawConnection) -> RawConnection:
    connection.pipeline([MARK, ("CONFIG", "RESETSTAT")])
    return connection


@pytest.mark.parametrize("sample", ONE_PER_COMMAND, ids=str)
def test_declined_command_changes_nothing(body: ModuleBody, sample: Sample) -> None:
    call = sample.load(body, KEYS)
    unknown_arguments = [b""] * (1 if call.transition.more_args else len(call.transition.args) + 1)
    before = body.dump()
    assert is_declined(body.connection.execute(*native_command(call), *unknown_arguments))
    assert body.dump() == before

    body.connection.execute(*MARK)
    before = body.dump()
    assert is_declined(body.connection.execute(*native_command(call)))
    assert body.dump() == before

    body.connection.execute("HDEL", *MARK[1:3])
    assert not is_declined(body.connection.execute(*native_command(call)))


@pytest.mark.parametrize(
    "damage",
    [("SET", "not a hash"), ("HSET", "attempts", "many"), ("HSET", "group", "elsewhere")],
    ids=["wrong type", "malformed token", "misplaced"],
)
def test_take_declines_at_a_job_that_needs_repair(body: ModuleBody, damage: tuple[str, ...]) -> None:
    for call in CALLS:
        body.run(call)
    body.connection.execute(damage[0], KEYS.job(JOBS[1]), *damage[1:])
    before = body.dump()
    assert is_declined(body.connection.execute(*native_command(take(KEYS, lease_ms=60_000, size=3))))
    assert body.dump() == before


@pytest.mark.parametrize(
    "command", [("RPUSH", KEYS.ring, "a"), ("ZADD", KEYS.throttled, "inf", "a")], ids=["ring", "throttled"]
)
def test_take_declines_while_a_lane_waits(body: ModuleBody, command: tuple[str | bytes, ...]) -> None:
    body.run(CALLS[0])
    body.connection.execute(*command)
    before = body.dump()
    assert is_declined(body.connection.execute(*native_command(take(KEYS, lease_ms=60_000, size=3))))
    assert body.dump() == before


@pytest.mark.parametrize(
    "damage",
    [("SET", KEYS.lane("a"), "x"), ("HSET", KEYS.group_active, "a", "many"), ("HSET", KEYS.group_limit, "a", "few")],
    ids=["wrong type", "count", "limit"],
)
def test_corrupt_lane_is_left_to_the_script(body: ModuleBody, damage: tuple[str | bytes, ...]) -> None:
    body.connection.execute(*damage)
    before = body.dump()
    assert is_declined(body.connection.execute(*native_command(genqueue(KEYS, JOBS[0], b"x", lane="a"))))
    assert body.dump() == before


def test_take_declines_if_the_payloads_reach_the_limit(body: ModuleBody) -> None:
    for job in JOBS:
        body.run(enqueue(KEYS, job, b"x"))
        body.connection.execute("HSET", KEYS.job(job), "payload", b"x" * (MAX_BATCH_BYTES // 2))
    before = body.dump()
    assert is_declined(body.connection.execute(*native_command(take(KEYS, lease_ms=60_000, size=3))))
    assert body.dump() == before
    assert not is_declined(body.connection.execute(*native_command(take(KEYS, lease_ms=60_000, size=1))))


def test_completion_declines_the_whole_batch_if_a_job_has_a_parent(body: ModuleBody) -> None:
    seed = Case(body, KEYS).seed().active(JOBS[0], 1, expires=1).active(JOBS[1], 1, expires=1, parent=JOBS[2])
    body.load(seed.state())
    call = complete_recorded(KEYS, [Completion(job, Token(1)) for job in JOBS[:2]], b"records", RETENTION)
    assert is_declined(body.connection.execute(*native_command(call)))
    assert body.dump() == seed.state()


def test_sync_client_gets_the_verdict_of_the_script(server: RealServer, marked: RawConnection) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        assert client.run_all(CALLS[:2]) == [Enqueued(JOBS[0]), Enqueued(JOBS[1])]
        marked.execute("SCRIPT", "FLUSH")
        assert [client.run(call) for call in CALLS[1:]] == [Duplicate(JOBS[1]), Enqueued(JOBS[2])]
        assert native_calls(marked) == (2, 2), "later calls go to the script directly"
        client.run(enqueue(QueueKeys("other"), JOBS[0], b"x"))
        assert native_calls(marked) == (3, 2)


async def test_async_client_gets_the_verdict_of_the_script(server: RealServer, marked: RawConnection) -> None:
    async with await AsyncConnector.connect(ConnectionOptions(url=server.url)) as client:
        assert await client.run_all(CALLS[:2]) == [Enqueued(JOBS[0]), Enqueued(JOBS[1])]
        assert [await client.run(call) for call in CALLS[1:]] == [Duplicate(JOBS[1]), Enqueued(JOBS[2])]
    assert native_calls(marked) == (2, 2)


@pytest.fixture
def persistent(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--appendonly", "yes", "--appendfsync", "always") as server:
        yield server


@pytest.mark.needs("waitaof")
async def test_durable_enqueue_is_confirmed_after_the_script(persistent: RealServer) -> None:
    with RawConnection(persistent.unix_path) as connection, RawConnection(persistent.unix_path) as monitor:
        connection.execute(*MARK)
        monitor.execute("MONITOR")
        async with EchoMQ(persistent.url, durability="fsync") as app:
            await asyncio.to_thread(app.task_by_name("audit").enqueue)
            await app.task_by_name("audit").aenqueue()
        connection.execute("ECHO", "end")
        lines = iter(lambda: cast("bytes", monitor.receive()).split(b"] ", 1)[1], b'"ECHO" "end"')
        steps = [line.split()[0] for line in lines if line.startswith((b'"WAITAOF"', b'"ZADD" "%b"' % KEYS.pending))]
        assert b" ".join(steps).count(b'"ZADD" "WAITAOF"') == 2
        assert native_calls(connection) == (2, 2)


async def test_waiting_worker_switches_to_the_scripts(server: RealServer, connection: RawConnection) -> None:
    async with EchoMQ(server.url) as app:

        @app.task(name="double")
        async def double(number: int) -> int:
            return 2 * number

        async with running_worker(Worker(app)):
            await asyncio.to_thread(wait_for_blocked, connection, 1)
            connection.pipeline([MARK, ("CONFIG", "RESETSTAT")])
            for number in range(3):
                assert await (await double.aenqueue(number)).aresult(timeout=60) == 2 * number
    calls, declined = native_calls(connection)
    assert declined == calls > 0


@pytest.mark.slow
async def test_cluster_client_gets_the_verdict_of_the_script(module: str) -> None:
    with cluster_deployment(module=module) as cluster:
        cluster.owner(KEYS.base).call(*MARK)
        options = ConnectionOptions(url=cluster.node_url(cluster.other_primary(KEYS.base)))
        with SyncConnector(options) as client:
            assert client.run(CALLS[0]) == Enqueued(JOBS[0])
        async with await AsyncConnector.connect(options) as aio:
            assert await aio.run_all(CALLS[:2]) == [Duplicate(JOBS[0]), Enqueued(JOBS[1])]
        with cluster.owner(KEYS.base).connect() as connection:
            assert native_calls(connection) == (3, 3)
