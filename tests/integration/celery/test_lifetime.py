"""Starting, stopping and killing workers of a Celery application."""

import signal
from collections.abc import Iterator

import pytest
from celery import chord
from celery.exceptions import WorkerLostError

from tests.support.celery import CeleryProject, celery_project
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow

SHORT_LEASE = {"worker_options": {"lease": 3}}


@pytest.fixture
def project(server: RealServer) -> Iterator[CeleryProject]:
    server.execute("FLUSHALL")
    with celery_project(server) as project:
        yield project


def test_native_task_on_a_queue_of_celery_is_refused(project: CeleryProject, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NATIVE_QUEUE", "celery")
    with project.worker(broker_transport_options={"app": "shop:mq"}) as worker:
        assert worker.process.wait(WAIT_TIMEOUT_S) == 1
        assert "echomq worker" in worker.log


def test_gevent_pool_with_an_application_that_patches_sockets(project: CeleryProject) -> None:
    with project.worker("--pool=gevent", broker_transport_options={"app": "green_sockets:mq"}):
        assert project.call("shop.add", 2, 3) == 5


def test_invalid_worker_option_is_refused(project: CeleryProject) -> None:
    with project.worker(broker_transport_options={"worker_options": {"lease": -1}}) as worker:
        assert worker.process.wait(WAIT_TIMEOUT_S) == 1
        assert "lease must be" in worker.log


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_warm_shutdown_finishes_the_running_task_and_loses_no_other(
    project: CeleryProject, server: RealServer, pool: str
) -> None:
    running = project.celery.send_task("shop.misbehave", ("wait",))
    waiting = [project.celery.send_task("shop.misbehave", ("nothing", 0)) for _ in range(20)]
    with project.worker("--pool", pool, "--concurrency=1") as worker:
        wait_until(lambda: project.events(running.id))
        worker.sidecar.terminate()  # Heroku and systemd signal every process.
        worker.process.terminate()
        server.execute("RPUSH", f"events:{running.id}:go", "go")
        assert worker.process.wait(WAIT_TIMEOUT_S) == 0
    assert project.mq.jobs("celery").counts()["active"] == 0
    with project.worker(worker_pool="solo") as worker:
        assert [result.get(WAIT_TIMEOUT_S) for result in [running, *waiting]] == [1] * 21
        wait_until(lambda: project.mq.inspector().workers())
        project.mq.workers().drain(project.mq.inspector().workers()[0].id)
        assert worker.process.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_error_that_escapes_the_tracer_frees_its_slot(project: CeleryProject, pool: str) -> None:
    with project.worker("--pool", pool, "--concurrency=1"):
        project.wait_for_dead(project.celery.send_task("shop.misbehave", ("memory",)).id)
        assert project.call("shop.add", 2, 3) == 5


def test_lost_connections_neither_lose_nor_repeat_a_task(server: RealServer) -> None:
    with (
        valkey_server(exclusive=True) as broker,
        celery_project(server, broker_url=broker.url, events_url=server.url) as project,
    ):
        results = [project.celery.send_task("shop.misbehave", ("nothing", 0)) for _ in range(600)]
        with project.worker() as worker:
            for result in results[::100]:
                result.get(WAIT_TIMEOUT_S)
                broker.execute("CLIENT", "KILL", "TYPE", "pubsub")
            assert {result.get(WAIT_TIMEOUT_S) for result in results} == {1}
            worker.wait_for_log("Connection to broker lost")


def test_recycling_pickle_and_the_signals_of_a_graceful_stop(project: CeleryProject) -> None:
    with project.worker("--queues=mail", worker_max_tasks_per_child=1, accept_content=["pickle"]) as worker:
        first, second = (project.call("shop.describe_process", queue="mail", serializer="pickle") for _ in range(2))
        assert first["pid"] != second["pid"]
        project.wait_for_dead(
            project.celery.send_task("shop.fail", ("x",), queue="mail", serializer="pickle").id, "mail"
        )
        assert worker.stop() == 0
        assert worker.log.count("ERROR") == 1
    events = project.events("worker")
    assert (events[0], events[-1]) == ("worker_ready", "worker_shutdown")
    assert "worker_process_shutdown" in events


@pytest.mark.parametrize(
    ("pool", "signum"), [("prefork", signal.SIGKILL), ("prefork", signal.SIGQUIT), ("threads", signal.SIGKILL)]
)
def test_task_that_is_cut_off_runs_again_only_with_late_acknowledgement(
    project: CeleryProject, pool: str, signum: signal.Signals
) -> None:
    early, late = (project.celery.send_task(f"shop.{name}", ("hang", 1)) for name in ("misbehave", "late"))
    with project.worker(worker_pool=pool, broker_transport_options=SHORT_LEASE) as worker:
        wait_until(lambda: project.events(early.id) and project.events(late.id))
        worker.process.send_signal(signum)
        worker.process.wait(WAIT_TIMEOUT_S)
    with project.worker(worker_pool="threads"):
        wait_until(lambda: project.celery.backend.get_result(late.id) == 2)  # Celery 5.4 stores a failure first.
        with pytest.raises(WorkerLostError):
            early.get(WAIT_TIMEOUT_S)
    assert project.events(early.id).count("run") == 1


def test_at_least_once_and_a_retried_member_of_a_chord_with_a_counter(server: RealServer) -> None:
    server.execute("FLUSHALL")
    backend = f"tests.integration.celery.project.shop_backend:CountingBackend+{server.url}"
    with (
        celery_project(server, result_backend=backend, broker_transport_options={"at_least_once": True}) as project,
        project.worker(),
    ):
        signature = project.celery.signature
        members = [signature("shop.misbehave", (how, 1)) for how in ("error", "kill", "wait")]
        failing, killed, waiting = (member.freeze() for member in members)
        result = chord(members, signature("shop.total"), app=project.celery).delay()
        project.mq.jobs("celery").reprocess(project.wait_for_dead(failing.id).job_id)
        wait_until(lambda: project.celery.backend.get_state(failing.id) == killed.state == "SUCCESS")
        server.execute("RPUSH", f"events:{waiting.id}:go", "go")
        assert result.get(WAIT_TIMEOUT_S, interval=0.05) == 5
        assert project.events("counter") == ["counted"] * 3


def test_running_tasks_finish_although_the_broker_has_lost_their_jobs(server: RealServer) -> None:
    with (
        valkey_server(exclusive=True) as broker,
        celery_project(server, broker_url=broker.url, events_url=server.url) as project,
        project.worker(broker_transport_options=SHORT_LEASE) as worker,
    ):
        results = [project.celery.send_task(f"shop.{name}", ("wait",)) for name in ("misbehave", "late")]
        wait_until(lambda: all(project.events(result.id) for result in results))
        broker.restart()
        wait_until(lambda: worker.log.count("Job lease lost") == len(results))
        for result in results:
            server.execute("RPUSH", f"events:{result.id}:go", "go")
            assert result.get(WAIT_TIMEOUT_S) is True
        assert project.call("shop.add", 2, 3) == 5


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_late_task_runs_again_if_its_result_cannot_be_stored(server: RealServer, pool: str) -> None:
    server.execute("FLUSHALL")
    with (
        valkey_server() as backend,
        celery_project(backend, broker_url=server.url) as project,
        project.worker(worker_pool=pool) as worker,
    ):
        backend.execute("CONFIG", "SET", "maxmemory", "1")
        result = project.celery.send_task("shop.late", ("nothing", 0))
        worker.wait_for_log("Job failed, retrying")
        backend.execute("CONFIG", "SET", "maxmemory", "0")
        wait_until(lambda: project.celery.backend.get_state(result.id) == "SUCCESS")


def test_full_server_drains_limited_tasks_and_rejected_retries(server: RealServer) -> None:
    with (
        valkey_server(exclusive=True) as broker,
        celery_project(server, broker_url=broker.url, events_url=server.url) as project,
        project.worker("-c1", target="tenants:app"),
    ):
        first = project.celery.send_task("shop.misbehave", ("wait",))
        wait_until(lambda: project.events(first.id))
        project.celery.send_task("shop.misbehave", ("retry",))
        limited = [project.celery.send_task("tenants.frequent") for _ in range(5)]
        broker.execute("CONFIG", "SET", "maxmemory", "1")
        server.execute("RPUSH", f"events:{first.id}:go", "go")
        for result in limited:
            result.get(WAIT_TIMEOUT_S)
