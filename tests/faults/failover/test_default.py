"""At the default durability, an enqueue waits for the replicas, and only a failover keeps it from succeeding."""

import asyncio
import contextlib
import logging
import re
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import pytest

from echomq import EchoMQ, Task, Worker
from echomq.connector.options import DURABILITY_VARIABLE, format_durability, select_durability
from echomq.connector.topology import router
from echomq.errors import OutcomeUnknownError
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from echomq.workflows import chain
from tests.faults.failover.test_replicas import KEY, QUEUE, frozen, recommended_sentinels, wait_until_listed
from tests.integration.engine.helpers import define_double
from tests.integration.engine.producer.test_enqueue_retry import PATHS, PATIENT, both, call
from tests.support.connection import RawConnection
from tests.support.failover import FailoverPair, failover_pair
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import Node, SentinelDeployment, cluster_deployment, wait_until
from tests.support.workers import running_worker, until, wait_for_counts

pytestmark = pytest.mark.slow


@pytest.fixture
def pair() -> Iterator[FailoverPair]:
    """The module has no part in waiting."""
    with failover_pair() as started:
        yield started


def count_calls(server: RealServer, command: str) -> int:
    """Return how often a command was run or rejected."""
    stats = server.execute("INFO", "commandstats").decode()
    found = re.search(rf"cmdstat_{command}:calls=(\d+).*rejected_calls=(\d+)", stats)
    return int(found[1]) + int(found[2]) if found else 0


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.levelno >= logging.WARNING]


@contextlib.contextmanager
def lagging(replica: RealServer) -> Iterator[None]:
    """Keep a replica connected, while it applies nothing."""
    with RawConnection(replica.unix_path) as connection:
        connection.execute("CLIENT", "PAUSE", "600000", "WRITE")
        yield
        connection.execute("CLIENT", "UNPAUSE")


@contextlib.contextmanager
def promoting(deployment: SentinelDeployment, replica: Node) -> Iterator[None]:
    """Have the last sentinel promote a replica. The sentinels only notice its new role when the block ends."""
    old, leader = deployment.primary, deployment.sentinels[-1]
    deployment.configure("failover-timeout", 600_000)
    leader.call("SENTINEL", "DEBUG", "info-period", 600_000)  # An older reply to INFO would rule the replica out.
    replica.call("ACL", "SETUSER", "default", "-info")
    leader.call("SENTINEL", "FAILOVER", deployment.service)
    wait_until(lambda: replica.is_primary, "the promotion")
    yield
    replica.call("ACL", "SETUSER", "default", "+info")
    assert deployment.wait_for_promotion(old) is replica
    wait_until(lambda: "state=online" in replica.info("replication").get("slave0", ""), "a replica to follow")


def prefer(deployment: SentinelDeployment, replica: Node) -> None:
    replica.call("CONFIG", "SET", "replica-priority", 1)

    def is_known() -> bool:
        entries = deployment.sentinels[-1].call("SENTINEL", "REPLICAS", deployment.service)
        return any(dict(zip(entry[::2], entry[1::2], strict=True))[b"slave-priority"] == b"1" for entry in entries)

    wait_until(is_known, "the sentinel to learn the priority")


async def test_planned_failover_loses_no_accepted_job(caplog: pytest.LogCaptureFixture) -> None:
    """The old primary keeps a replica, and accepts writes for as long as the sentinels announce nothing."""
    with recommended_sentinels() as deployment:
        promoted = deployment.replicas[0]
        prefer(deployment, promoted)
        async with contextlib.AsyncExitStack() as stack:
            apps = [EchoMQ(deployment.url, enqueue_retry_timeout=PATIENT) for _ in range(4)]
            enqueues = [
                partial(call, define_double(stack.enter_context(app), QUEUE), "enqueue", 1, is_sync=bool(number % 2))
                for number, app in enumerate(apps)
            ]
            handles = [await enqueue() for enqueue in enqueues[:2]]  # The others first connect during the failover.
            with promoting(deployment, promoted):
                calls = [asyncio.ensure_future(enqueue()) for enqueue in enqueues]
                await until(lambda: len(list_warnings(caplog)) >= len(calls) or any(each.done() for each in calls))
                with EchoMQ(deployment.url, enqueue_retry_timeout=0) as app, pytest.raises(OutcomeUnknownError):
                    await call(define_double(app, "other"), "enqueue", 1, is_sync=True)
            handles += await asyncio.gather(*calls)

            jobs = apps[0].jobs(QUEUE)
            assert [type(jobs.get_job(handle.job_id)) for handle in handles] == [StoredJob] * 6
            assert jobs.counts()["pending"] == 6


@both
async def test_every_way_to_enqueue_waits_for_the_replica(pair: FailoverPair, is_sync: bool) -> None:
    def count_missing() -> int:
        primary, replica = ({*re.findall(rb"\S+:(?:job|workflow):\S+", s.execute("KEYS", "*"))} for s in servers)
        return len(primary - replica)

    servers = (pair.primary, pair.replica)
    async with EchoMQ(pair.url) as app:
        double, run = define_double(app, QUEUE), partial(call, is_sync=is_sync)
        ways: list[Callable[[], Awaitable[object]]] = [partial(enqueue, run, double) for enqueue, _ in PATHS.values()]
        submit = partial(run, chain(double.node(1), double.node()), "enqueue")
        ways.append(submit)
        for enqueue in ways:
            waits = count_calls(pair.primary, "wait")
            await enqueue()
            assert count_calls(pair.primary, "wait") > waits
            assert enqueue is submit or count_missing() == 0


async def test_worker_only_waits_for_the_enqueues_of_its_tasks(pair: FailoverPair) -> None:
    async with EchoMQ(pair.url) as app:
        double = define_double(app, QUEUE)

        def forward() -> None:
            double.options(queue="later").enqueue(1)

        app.task(queue=QUEUE, name="forward")(forward)
        await double.aenqueue_many([(number,) for number in range(10)])
        waits = count_calls(pair.primary, "wait")
        async with running_worker(Worker(app, [QUEUE])):
            await wait_for_counts(app.ajobs(QUEUE), pending=0, active=0)
            assert count_calls(pair.primary, "wait") == waits
            async with EchoMQ(pair.url, durability="memory") as unconfirmed:
                await unconfirmed.task(queue=QUEUE, name="forward")(forward).aenqueue()
            await wait_for_counts(app.ajobs("later"), pending=1)
            await wait_for_counts(app.ajobs(QUEUE), pending=0, active=0)
        assert count_calls(pair.primary, "wait") > waits


@both
async def test_lagging_replica_is_logged_once_and_waited_for_when_it_has_caught_up(
    pair: FailoverPair, caplog: pytest.LogCaptureFixture, is_sync: bool
) -> None:
    async with EchoMQ(pair.url, enqueue_retry_timeout=0) as app:
        enqueue = partial(call, define_double(app, QUEUE), "enqueue", 1, is_sync=is_sync)
        await enqueue()
        with lagging(pair.replica):
            await asyncio.gather(*(enqueue() for _ in range(5)))
            waits = count_calls(pair.primary, "wait")
            for _ in range(10):
                await enqueue()
            assert count_calls(pair.primary, "wait") - waits < 20  # A wait for the replica would take four each.
        assert len(list_warnings(caplog)) == 1

        with RawConnection(pair.primary.unix_path) as connection:
            connection.execute("SET", "other", 1)
            assert connection.execute("WAIT", 1, 0) == 1
        await enqueue()
        with lagging(pair.replica):
            await enqueue()
        assert len(list_warnings(caplog)) == 2
        assert app.jobs(QUEUE).counts()["pending"] == 18


async def test_dead_replicas_and_sentinels_do_not_stop_enqueues(caplog: pytest.LogCaptureFixture) -> None:
    with recommended_sentinels("--min-replicas-to-write", "0", down_after_ms=600_000) as deployment:
        first, second = deployment.replicas
        with EchoMQ(deployment.url, enqueue_retry_timeout=0) as app:
            double = define_double(app, QUEUE)
            await call(double, "enqueue", 1, is_sync=True)
            first.kill()
            await call(double, "enqueue", 2, is_sync=True)
            for node in (second, *deployment.sentinels):
                node.kill()
            await double.aenqueue(3)
            assert app.jobs(QUEUE).counts()["pending"] == 3
    assert sum("replicas" in record.getMessage() for record in list_warnings(caplog)) == 1


async def test_cluster_waits_for_a_replica_and_goes_on_without_it(caplog: pytest.LogCaptureFixture) -> None:
    with cluster_deployment(primaries=1, replicas=1, failure_timeout_ms=5000) as cluster:
        primary, replica = cluster.servers
        wait_until_listed(cluster, replicas=1)
        with EchoMQ(cluster.node_url(primary), enqueue_retry_timeout=0) as app:
            double = define_double(app, QUEUE)
            row = QueueKeys(QUEUE).job((await double.aenqueue(1)).job_id)
            assert (count_calls(primary, "wait") > 0, row in replica.call("KEYS", KEY + b"*")) == (True, True)
            with frozen(replica):
                await call(double, "enqueue", 2, is_sync=True)
    assert len(list_warnings(caplog)) == 1


@both
async def test_server_without_replicas_is_only_asked_for_them_now_and_then(
    monkeypatch: pytest.MonkeyPatch, is_sync: bool
) -> None:
    async def enqueue_some(task: Task[..., int]) -> None:
        await asyncio.gather(*(call(task, "enqueue", number, is_sync=is_sync) for number in range(20)))

    monkeypatch.setattr(router, "_REPLICA_PROBE_INTERVAL_S", 600)
    with valkey_server("--repl-diskless-sync", "no", tcp=True) as server:
        async with EchoMQ(server.url) as app:
            double = define_double(app, QUEUE)
            await enqueue_some(double)
            infos = count_calls(server, "info")
            await enqueue_some(double)
            assert count_calls(server, "info") - infos < 5
            assert count_calls(server, "wait") == 0

        monkeypatch.setattr(router, "_REPLICA_PROBE_INTERVAL_S", 0)
        async with EchoMQ(server.url) as app:
            double = define_double(app, QUEUE)
            await enqueue_some(double)
            with valkey_server("--replicaof", "127.0.0.1", str(server.port)):
                wait_until(lambda: b"state=online" in server.execute("INFO", "replication"), "the replica")
                await enqueue_some(double)
                assert count_calls(server, "wait") > 0


@pytest.mark.parametrize(
    ("rules", "is_sync"),
    [
        ("-wait", True),
        ("-wait -@dangerous", False),
        ("-@dangerous", True),
        pytest.param("-wait", False, marks=pytest.mark.extended),
        pytest.param("-@dangerous", False, marks=pytest.mark.extended),
    ],
)
async def test_blocked_commands_fail_no_enqueue(
    pair: FailoverPair, caplog: pytest.LogCaptureFixture, rules: str, is_sync: bool
) -> None:
    """The category `dangerous` has INFO and ROLE."""
    pair.primary.execute("ACL", "SETUSER", "app", "on", ">x", "~*", "&*", "+@all", *rules.split())
    async with EchoMQ(pair.url.replace("//", "//app:x@"), enqueue_retry_timeout=0) as app:
        double = define_double(app, QUEUE)
        for number in range(10):
            await call(double, "enqueue", number, is_sync=is_sync)
        assert list_warnings(caplog) == []
        if "-wait" in rules:
            assert count_calls(pair.primary, "wait") == 1
        else:
            with lagging(pair.replica):
                await call(double, "enqueue", 1, is_sync=is_sync)
            assert len(list_warnings(caplog)) == 1


def test_chosen_memory_level_never_waits(pair: FailoverPair) -> None:
    for app in (EchoMQ(pair.url, durability="memory"), EchoMQ(pair.url, environ={DURABILITY_VARIABLE: "memory"})):
        with app:
            define_double(app, QUEUE).enqueue(1)
    assert count_calls(pair.primary, "wait") == 0

    # `manage.py echomq` passes the application's level on in this way.
    with EchoMQ(pair.url, environ={DURABILITY_VARIABLE: format_durability(select_durability({}))}) as app:
        define_double(app, QUEUE).enqueue(1)
    assert count_calls(pair.primary, "wait") > 0
