"""Celery when its server goes silent or is replaced, and the sidecar when Celery goes silent."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest
import redis
from celery import Celery
from kombu.exceptions import OperationalError

from echomq.contrib.celery import connections, result_backend, sidecar, transport
from echomq.contrib.celery.ipc import Offers, Run
from echomq.contrib.celery.migration import Migration
from tests.support.celery import CeleryProject, celery_project
from tests.support.cli import cli
from tests.support.proxy import FaultProxy, fault_proxy
from tests.support.search import find_jobs
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.topologies import Node, SentinelDeployment, cluster_deployment, sentinel_deployment

POOLS = ["prefork", *(pytest.param(pool, marks=pytest.mark.extended) for pool in ("solo", "gevent", "eventlet"))]


@pytest.fixture
def proxy(server: RealServer) -> Iterator[FaultProxy]:
    server.execute("FLUSHALL")
    with fault_proxy(server.unix_path) as proxy:
        yield proxy


@pytest.fixture
def project(server: RealServer, proxy: FaultProxy) -> Iterator[CeleryProject]:
    url = proxy.url.replace("valkey", "redis")
    with celery_project(server, broker_url=url, result_backend=url, events_url=server.url) as project:
        yield project


def sentinel_settings(deployment: SentinelDeployment) -> dict[str, Any]:
    for node in deployment.servers:
        node.is_exclusive = True  # See `celery_project`.
    url = ";".join(f"sentinel://127.0.0.1:{node.port}" for node in deployment.sentinels)
    options = {"master_name": deployment.service}
    return {
        "broker_url": url,
        "result_backend": url,
        "broker_transport_options": options,
        "result_backend_transport_options": options,
    }


def assert_works(project: CeleryProject) -> None:
    wait_until(lambda: project.celery.control.ping(limit=1))
    assert project.call("shop.add", 2, 3) == 5


def wait_for_view(project: CeleryProject, primary: Node) -> None:
    """Wait until the producer knows of a failover, which fails a control command that is under way."""
    view = connections.Primary(project.celery.connection_for_write().transport.app)
    wait_until(lambda: view.locate().port == primary.port)


def diagnose_workers(server: RealServer) -> list[dict[str, Any]]:
    findings = cli(f"doctor --url {server.url} --json", code=None).data["checks"]
    return [finding for finding in findings if "worker" in finding["facts"]]


def is_reported(project: CeleryProject) -> bool:
    return any(worker.readiness_error for worker in project.mq.inspector().workers())


@pytest.mark.parametrize(
    ("settings", "timeout"),
    [
        ({}, 5),
        ({"redis_socket_timeout": 120.0, "broker_transport_options": {"socket_timeout": 120}}, 120),
        ({"redis_socket_timeout": None, "broker_transport_options": {"socket_timeout": None}}, None),
    ],
)
def test_explicit_timeouts_replace_the_defaults(
    project: CeleryProject, settings: dict[str, Any], timeout: float | None
) -> None:
    project.celery.conf.update(settings)
    with project.celery.connection_for_write() as broker, closing(Migration(project.celery)) as migration:
        for client in (broker.default_channel.client, project.celery.backend.client, migration._broker.client):
            connection = client.connection_pool.make_connection()
            assert (connection.socket_timeout, connection.socket_connect_timeout) == (timeout, timeout)


def test_backend_of_an_application_without_the_transport_is_unchanged() -> None:
    pool = Celery(backend="redis://", set_as_current=False).backend.client.connection_pool
    assert (pool.connection_class, pool.connection_kwargs["socket_timeout"]) == (redis.Connection, 120)


class CustomTransport(transport.Transport):
    pass


@pytest.mark.parametrize(
    ("settings", "timeout"),
    [
        ({}, 5),
        ({"CELERY_BROKER_TRANSPORT": f"{__name__}:CustomTransport"}, 5),
        ({"CELERY_BROKER_TRANSPORT": "redis"}, 120),
        ({"CELERY_REDIS_SOCKET_TIMEOUT": 120}, 120),
        ({"CELERY_RESULT_BACKEND": "redis://localhost?socket_timeout=120"}, 120),
    ],
)
def test_backend_timeout_follows_settings_with_a_namespace(settings: dict[str, Any], timeout: float) -> None:
    celery = Celery(broker="memory://", set_as_current=False)
    defaults = {"CELERY_BROKER_TRANSPORT": transport.Transport, "CELERY_RESULT_BACKEND": "redis://"}
    celery.config_from_object(defaults | settings, namespace="CELERY")
    assert celery.backend.client.connection_pool.connection_kwargs["socket_timeout"] == timeout


def test_send_gives_up_on_a_silent_server(project: CeleryProject, proxy: FaultProxy) -> None:
    project.celery.conf.broker_transport_options = {"socket_timeout": 0.1, "max_retries": 0}
    proxy.black_hole()
    with pytest.raises(OperationalError):
        project.celery.send_task("shop.add", ignore_result=True, retry=False)


@pytest.mark.slow
def test_forgotten_connections_fail_no_call(
    project: CeleryProject, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_UNCHECKED_IDLE_S", 0)
    project.celery.conf.task_send_sent_event = True
    project.celery.conf.broker_transport_options = {"app": project.mq}  # Only redis-py uses the proxy.
    for _ in range(2):
        assert project.celery.send_task("shop.add", retry=False).state == "PENDING"
        proxy.silence_connections()


@pytest.mark.slow
def test_results_outlast_a_stall_that_exceeds_the_default_timeout(
    project: CeleryProject, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_backend, "TIMEOUT_S", 0.2)
    backend = project.celery.backend
    server.execute("CLIENT", "PAUSE", "1000")
    backend.mark_as_done("finished", 5)
    server.execute("CLIENT", "PAUSE", "1000")
    assert dict(backend.get_many(["finished"]))["finished"]["result"] == 5


def test_checks_cost_a_quiet_subscription_no_message(project: CeleryProject, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "MAX_UNCHECKED_IDLE_S", 0)
    monkeypatch.setattr(transport, "_PROBE_INTERVAL_S", 0)
    events: list[dict[str, Any]] = []
    with project.celery.connection_for_read() as broker, project.celery.events.Dispatcher(broker) as dispatcher:
        receiver = project.celery.events.Receiver(broker, handlers={"*": events.append})
        with receiver.consumer_context(wakeup=False) as (listener, _, _):
            listener.drain_events(timeout=WAIT_TIMEOUT_S)  # Subscribes.
            for number in range(3):
                dispatcher.send("task-counted", number=number)
            wait_until(lambda: listener.drain_events(timeout=WAIT_TIMEOUT_S) or len(events) == 3)
    assert [event["number"] for event in events] == [0, 1, 2]


@pytest.mark.slow
def test_pooled_channel_receives_after_its_connections_were_forgotten(
    project: CeleryProject, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_UNCHECKED_IDLE_S", 0)
    with project.celery.connection_for_write() as broker:
        for number in range(2):
            with broker.SimpleQueue("replies", no_ack=True) as queue:
                queue.put(number)
                assert queue.get(timeout=WAIT_TIMEOUT_S).payload == number
            proxy.silence_connections()


@pytest.mark.slow
def test_waiter_gets_a_result_that_is_stored_while_it_reconnects(
    project: CeleryProject, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    result, backend = project.celery.send_task("shop.add"), project.celery.backend
    create_pubsub = backend.client.pubsub

    def finish_first(**options: Any) -> Any:
        backend.mark_as_done(result.id, 5)
        return create_pubsub(**options)

    monkeypatch.setattr(backend.client, "pubsub", finish_first)
    proxy.disconnect()
    assert result.get(WAIT_TIMEOUT_S) == 5


@pytest.mark.slow
def test_waiter_gets_the_result_that_its_silent_subscription_has_missed(
    project: CeleryProject, proxy: FaultProxy, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_backend, "_PROBE_INTERVAL_S", 0.1)
    project.celery.conf.redis_socket_timeout = 1
    result = project.celery.send_task("shop.add")
    key = project.celery.backend.get_key_for_task(result.id).decode()
    stored = project.celery.backend.encode({"task_id": result.id, "status": "SUCCESS", "result": 5})

    def finish_once() -> None:
        if server.execute("SETNX", key, stored) == b":1\r\n":
            proxy.silence_connections()

    assert result.get(WAIT_TIMEOUT_S, on_interval=finish_once) == 5


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_worker_replaces_silent_connections(
    project: CeleryProject, proxy: FaultProxy, server: RealServer, pool: str
) -> None:
    with celery_project(server) as direct, project.worker("--events", "--pool", pool) as worker:
        assert_works(direct)
        proxy.silence_connections()
        assert_works(direct)
        assert worker.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_celery_leaves_a_replaced_primary_that_the_first_sentinel_still_names(server: RealServer, pool: str) -> None:
    with (
        sentinel_deployment() as deployment,
        celery_project(server, events_url=server.url, **sentinel_settings(deployment)) as project,
        project.worker("--pool", pool, worker_concurrency=1),
    ):
        assert_works(project)
        old, (new,) = deployment.primary, deployment.replicas
        # The first sentinel and the old primary never learn of the promotion.
        first, second, third = deployment.sentinels
        for sentinel in deployment.sentinels:
            sentinel.call("SENTINEL", "REMOVE", deployment.service)
        new.call("REPLICAOF", "NO", "ONE")
        wait_until(lambda: old.info("replication")["connected_slaves"] == "0")
        first.call("SENTINEL", "MONITOR", deployment.service, "127.0.0.1", old.port, 2)
        for sentinel, other in ((second, third), (third, second)):
            sentinel.call("SENTINEL", "MONITOR", deployment.service, "127.0.0.1", new.port, 2)
            sender = f"127.0.0.1,{other.port},{other.call('SENTINEL', 'MYID').decode()},9"
            sentinel.call("PUBLISH", "__sentinel__:hello", f"{sender},{deployment.service},127.0.0.1,{new.port},9")
        wait_until(lambda: new.call("PUBSUB", "NUMPAT") and not old.call("PUBSUB", "NUMPAT"))
        wait_for_view(project, new)

        def stores_on_new_primary() -> bool:
            key = f"celery-task-meta-{project.celery.send_task('shop.add', (1, 1)).id}"
            wait_until(lambda: old.call("EXISTS", key) or new.call("EXISTS", key))
            return bool(new.call("EXISTS", key))

        wait_until(stores_on_new_primary)  # The pool's process has a view of its own.
        assert_works(project)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("begin", "end"),
    [
        ("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0"),
    ],
)
def test_worker_outlasts_a_server_that_refuses_writes(begin: str, end: str) -> None:
    with valkey_server(exclusive=True) as server, celery_project(server) as project, project.worker() as worker:
        assert_works(project)
        server.execute(*begin.split())
        worker.wait_for_log("Connection to broker lost")
        server.execute(*end.split())
        assert_works(project)


@pytest.mark.extended
def test_worker_reconnects_without_a_growing_delay(project: CeleryProject, proxy: FaultProxy) -> None:
    path, proxy.unix_path = proxy.unix_path, "/nonexistent.sock"
    with project.worker() as worker:
        wait_until(lambda: worker.log.count("Trying again in 2.00 seconds") >= 3)
        proxy.unix_path = path
        assert_works(project)


@pytest.mark.extended
def test_worker_follows_the_failover_of_a_frozen_cluster_node(server: RealServer) -> None:
    with cluster_deployment(primaries=3, replicas=1, failure_timeout_ms=2000) as deployment:
        for node in deployment.servers:
            node.is_exclusive = True
        url = ";".join(f"cluster://127.0.0.1:{node.port}" for node in deployment.servers)
        with celery_project(server, events_url=server.url, broker_url=url) as project, project.worker():
            assert_works(project)
            new = deployment.fail(deployment.owner(connections.HASH_TAG.encode()), freeze=True)
            wait_until(lambda: new.call("PUBSUB", "NUMPAT"))
            wait_for_view(project, new)
            assert_works(project)


@pytest.mark.extended
def test_backend_on_another_server_and_migration_skip_a_frozen_sentinel(server: RealServer) -> None:
    with sentinel_deployment(replicas=0) as deployment:
        settings = sentinel_settings(deployment)
        deployment.sentinels[0].freeze()
        with celery_project(server, **settings) as project:
            Migration(project.celery).close()
        with celery_project(server, **settings | {"broker_url": server.url, "broker_transport_options": {}}) as project:
            assert project.celery.backend.get_state("unknown") == "PENDING"


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_frozen_worker_is_reported_and_its_tasks_run_once(
    project: CeleryProject, server: RealServer, pool: str
) -> None:
    with project.worker("--pool", pool) as worker:
        assert_works(project)
        wait_until(lambda: not find_jobs(project.mq, "queue:celery state:active"))
        worker.process.send_signal(signal.SIGSTOP)
        results = [project.celery.send_task(name, ("", 0)) for name in ("shop.misbehave", "shop.late") * 2]
        wait_until(lambda: find_jobs(project.mq, "queue:celery state:active"))
        wait_until(lambda: is_reported(project) and len(find_jobs(project.mq, "queue:celery state:pending")) == 4)
        (finding,) = diagnose_workers(server)
        assert (finding["level"], finding["facts"]["code"]) == ("problem", "worker_not_ready")
        assert [finding["facts"]["worker"]] == [info.id for info in project.mq.inspector().workers()]
        assert "Celery's main process" in cli(f"doctor --url {server.url}", code=1).stdout
        worker.process.send_signal(signal.SIGCONT)
        assert [result.get(WAIT_TIMEOUT_S) for result in results] == [1] * 4
        wait_until(lambda: not is_reported(project))
        assert not diagnose_workers(server)
        assert [info.failed for info in project.mq.inspector().workers()] == [0]
        assert worker.stop() == 0
    assert [project.events(result.id) for result in results] == [["run"]] * 4


async def test_worker_that_resumes_during_the_withdrawal_gets_no_offer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sidecar, "_PING_INTERVAL_S", 0)
    monkeypatch.setattr(sidecar, "_MAX_SILENCE_S", 0)
    taken_by_celery: list[int | None] = []
    with closing(Offers(*os.pipe())) as offers:
        channel = sidecar._Channel(Mock(), offers)
        monkeypatch.setattr(channel, "send", Mock())
        monkeypatch.setattr(channel, "resolve", lambda _: taken_by_celery.append(offers.take()))
        for number in range(2):
            channel.request(Mock(Run, number=number))
        channel.check_liveness()  # Sends a ping.
        channel.check_liveness()  # Finds it unanswered.
    assert taken_by_celery == [None, None]


@pytest.mark.extended
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_busy_worker_is_not_reported(project: CeleryProject, server: RealServer, pool: str) -> None:
    with project.worker("--pool", pool, worker_concurrency=1) as worker:
        result = project.celery.send_task("shop.misbehave", ("wait",))
        wait_until(lambda: project.events(result.id))
        for _ in range(20):
            time.sleep(1)
            assert not is_reported(project)
        server.execute("RPUSH", f"events:{result.id}:go", "1")
        assert result.get(WAIT_TIMEOUT_S)
        assert_works(project)
        assert "Connection to broker lost" not in worker.log
