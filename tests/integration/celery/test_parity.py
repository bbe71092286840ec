"""What deployments use around their tasks. With `--extended`, each test also runs on stock Celery, as the control."""

import socket
import tempfile
from collections.abc import Iterator
from functools import partial
from typing import Any

import httpx
import psutil
import pytest
from kombu import Queue
from kombu.common import Broadcast

from tests.support.celery import CeleryProject, celery_project
from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow

NODE = "shop@test"
TARGET = "deployment:app"


@pytest.fixture(params=["echomq", pytest.param("stock", marks=pytest.mark.extended)])
def project(request: pytest.FixtureRequest) -> Iterator[CeleryProject]:
    settings = {"broker_transport": None} if request.param == "stock" else {}
    with valkey_server(tcp=True) as server:
        server.execute("ACL", "SETUSER", "shop", "on", ">TopSecret", "~*", "&*", "+@all")
        url = f"redis://shop:TopSecret@127.0.0.1:{server.port}/2"
        with celery_project(server, broker_url=url, broker_read_url=f"{url};{url}", **settings) as project:
            yield project


def command(project: CeleryProject, name: str, **arguments: object) -> Any:
    """Return the worker's reply to a remote control command."""
    control = project.celery.control
    wait_until(lambda: control.ping([NODE]))
    return control.broadcast(name, arguments, destination=[NODE], reply=True, timeout=WAIT_TIMEOUT_S)[0][NODE]


def start(project: CeleryProject, count: int = 1) -> list[Any]:
    """Start tasks that run until they are terminated."""
    results = [project.celery.send_task("clean_up") for _ in range(count)]
    wait_until(lambda: all(project.events(result.id) for result in results))
    return results


@pytest.mark.parametrize(
    "delays", [{}, pytest.param({"import_seconds": 8, "init_seconds": 62}, marks=pytest.mark.extended)]
)
def test_task_processes_are_forks_of_a_process_without_threads(project: CeleryProject, delays: dict[str, Any]) -> None:
    with project.worker("--max-tasks-per-child=1", target=TARGET, megabytes=200, **delays) as worker:
        wait_until(lambda: "worker_ready" in project.events("worker"))
        main = psutil.Process(worker.process.pid)
        assert sum(child.memory_full_info().uss for child in main.children()) < 200 << 20
        for _ in range(3):
            found = project.call("shop.describe_process", expires=5 if delays else None)
            assert found["initialized"] == ["worker_init", "worker_process_init"]
        assert (project.events("worker_init"), main.num_threads()) == ([str(main.pid)], 1)


def test_bootsteps_broadcasts_and_shutdown(project: CeleryProject) -> None:
    project.celery.conf.task_queues = [Queue("celery"), Broadcast("news")]
    with project.worker("-n", NODE, "-c1", target=TARGET) as worker:
        assert project.call("log_context", task_id="traced")["task_id"] == "traced"
        wait_until(lambda: project.events("liveness"))
        assert command(project, "answer") == 42
        if project.settings["broker_transport"]:  # A stock producer does not declare the exchange.
            assert project.call("shop.add", 2, 3, queue="news") == 5
        project.call("leave_thread")
        project.celery.control.shutdown()
        assert worker.process.wait(WAIT_TIMEOUT_S) == 0
    assert "worker_process_shutdown" in project.events("worker")


def test_inspect_and_control(project: CeleryProject) -> None:
    with project.worker("-n", NODE, "-c1", target=TARGET):
        (running,) = start(project)
        delayed, waiting = (project.celery.send_task("shop.add", (2, 3), countdown=delay) for delay in (3600, None))
        wait_until(lambda: [task["id"] for task in command(project, "reserved")] == [waiting.id])
        assert [task["id"] for task in command(project, "active")] == [running.id]
        (scheduled,) = command(project, "scheduled")
        assert (scheduled["request"]["id"], scheduled["request"]["args"]) == (delayed.id, [2, 3])
        stats = command(project, "stats")
        assert (stats["total"], stats["broker"]["hostname"]) == ({"clean_up": 1}, "127.0.0.1")
        assert "TopSecret" not in str(stats)

        running.revoke(terminate=True, signal="SIGUSR1")
        assert waiting.get(WAIT_TIMEOUT_S) == 5
        assert project.events(running.id)[:2] == ["started", "finally"]
        command(project, "add_consumer", queue="added")
        assert project.call("shop.add", 1, 1, queue="added") == 2
        command(project, "pool_grow", n=1)
        start(project, 2)


def test_autoscaling(project: CeleryProject) -> None:
    with project.worker("--autoscale=3,1", target=TARGET):
        start(project, 3)


def test_solo_pool_and_a_queue_with_a_colon_and_its_length(project: CeleryProject) -> None:
    results = [project.celery.send_task("query", queue="shard:1") for _ in range(3)]
    with project.celery.connection_for_read() as connection:
        assert connection.default_channel.queue_declare("shard:1", passive=True).message_count == 3
    with project.worker("--pool=solo", "-Q", "shard:1", target=TARGET):
        assert [result.get(WAIT_TIMEOUT_S) for result in results] == [7] * 3


@pytest.mark.parametrize("pool", ["threads", "gevent", "eventlet"])
def test_pool_runs_tasks_side_by_side_and_sends_the_next_of_a_chain(project: CeleryProject, pool: str) -> None:
    with project.worker("--loglevel", "INFO", "-P", pool, "-c8", target=TARGET):
        start(project, 3)
        add = partial(project.celery.signature, "shop.add")
        results = [(add((number, 1)) | add((1,))).delay() for number in range(10)]
        assert [result.get(WAIT_TIMEOUT_S) for result in results] == list(range(2, 12))


def test_fixtures_of_celery(project: CeleryProject, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    flags = ("-c", "/dev/null", "--rootdir=.", "--noconftest", "-p", "no:cacheprovider", "-p", "celery.contrib.pytest")
    with project.run("-m", "pytest", *flags, "fixtures.py") as tests:
        assert tests.process.wait(WAIT_TIMEOUT_S) == 0


def test_producer_without_the_setting_and_results_by_rpc(project: CeleryProject) -> None:
    script = f"from shop import add; assert add.delay(2, 3).get({WAIT_TIMEOUT_S}) == 5"
    with project.worker(result_backend="rpc://"):
        for settings in ({}, {"broker_transport": None}, {"broker_transport": None, "task_protocol": 1}):
            with project.run("-c", script, result_backend="rpc://", **settings) as producer:
                assert producer.process.wait(WAIT_TIMEOUT_S) == 0


def test_flower_shows_counts_and_revokes_tasks(project: CeleryProject, monkeypatch: pytest.MonkeyPatch) -> None:
    """Flower only has the broker's URL, as in a container of its own."""
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "1")
    with (
        tempfile.TemporaryDirectory() as directory,
        project.run("-m", "celery", "-b", project.settings["broker_url"], "flower", f"--unix-socket={directory}/http"),
        project.worker("-n", NODE, "-E", target=TARGET),
        httpx.Client(
            transport=httpx.HTTPTransport(uds=f"{directory}/http"), base_url="http://localhost", timeout=WAIT_TIMEOUT_S
        ) as flower,
    ):

        def shows(path: str, text: str) -> bool:
            return text in flower.get(path).text

        with socket.socket(socket.AF_UNIX) as probe:
            wait_until(lambda: probe.connect_ex(f"{directory}/http") == 0)
        wait_until(lambda: shows("/api/workers?status=1", NODE) and shows("/api/workers?refresh=1", "clean_up"))
        for _ in range(3):
            project.call("shop.add", 2, 3)
        wait_until(lambda: shows("/metrics", f'task="shop.add",type="task-succeeded",worker="{NODE}"}} 3.0'))
        (running,) = start(project)
        wait_until(lambda: shows(f"/api/task/info/{running.id}", "STARTED"))
        flower.post(f"/api/task/revoke/{running.id}?terminate=true").raise_for_status()
        wait_until(lambda: shows(f"/api/task/info/{running.id}", "REVOKED") and running.state == "REVOKED")
