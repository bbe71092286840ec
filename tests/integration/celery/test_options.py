"""Options that depend on the broker. With `--extended`, each test also runs on stock Celery, as the control."""

from collections.abc import Iterator
from datetime import UTC, date, datetime
from typing import Any

import pytest
from celery.exceptions import SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded
from celery.utils.nodenames import worker_direct

from tests.support.celery import CeleryProject, celery_project
from tests.support.search import find_jobs
from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow

TARGET = "options:app"


@pytest.fixture(params=["echomq", pytest.param("stock", marks=pytest.mark.extended)])
def project(request: pytest.FixtureRequest) -> Iterator[CeleryProject]:
    settings = {"broker_transport": None} if request.param == "stock" else {}
    with valkey_server(tcp=True) as server:
        url = f"redis://127.0.0.1:{server.port}"
        with celery_project(server, broker_url=url, **settings) as project:
            yield project


def configure(project: CeleryProject, **settings: Any) -> None:
    project.settings |= settings
    project.celery.conf.update(settings)


def send_notes(project: CeleryProject, labels: list[str]) -> None:
    """Send a task for each label, which consists of its queue and its priority."""
    for label in labels:
        project.celery.send_task("note", (label,), queue=label[0], priority=int(label[1:]), ignore_result=True)


def wait_for_order(project: CeleryProject, count: int) -> list[str]:
    wait_until(lambda: len(project.events("order")) >= count)
    return project.events("order")[:count]


@pytest.mark.parametrize("strategy", ["priority", pytest.param("round_robin", marks=pytest.mark.extended)])
def test_priority_of_a_task_comes_before_the_order_of_queues(project: CeleryProject, strategy: str) -> None:
    configure(project, broker_transport_options={"queue_order_strategy": strategy})
    send_notes(project, ["a9"] * 200 + ["b0"] * 5)
    with project.worker("-c1", "-Qa,b,empty", target=TARGET):
        assert wait_for_order(project, 6) == ["b0"] * 5 + ["a9"]


def test_urgent_task_overtakes_the_backlogs_of_a_busy_worker(project: CeleryProject) -> None:
    configure(project, broker_transport_options={"queue_order_strategy": "sorted"}, worker_disable_prefetch=True)
    project.celery.send_task("hold", queue="a", priority=6)
    send_notes(project, ["a6", "b9"] * 3)
    with project.worker("-c1", "-Qa,b", "--prefetch-multiplier=1", target=TARGET, task_acks_late=True):
        wait_for_order(project, 1)
        send_notes(project, ["b0"])
        project.celery.backend.client.rpush("go", 1)
        assert wait_for_order(project, 8) == ["hold", "b0", *["a6"] * 3, *["b9"] * 3]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "a2 a1 b0 a5 a3 a50 a9"),
        pytest.param({"priority_steps": list(range(10))}, "b0 a1 a2 a3 a5 a50 a9", marks=pytest.mark.extended),
    ],
)
def test_priorities_of_one_step_are_equal(project: CeleryProject, options: dict[str, Any], expected: str) -> None:
    configure(
        project, broker_transport_options={"queue_order_strategy": "sorted", **options}, worker_disable_prefetch=True
    )
    send_notes(project, ["a50", "a9", "b0", "a5", "a3", "a2", "a1"])
    with project.worker("-c1", "-Qb,a", target=TARGET):
        assert wait_for_order(project, 7) == expected.split()


def test_outcomes_reach_the_caller_and_only_unexpected_ones_are_dead_jobs(project: CeleryProject) -> None:
    cases = [
        *[("expected", "error", ValueError, "completed")] * 30,
        ("expected_late", "error", ValueError, "completed"),
        ("expected_at_last", "error", ValueError, "completed"),
        ("expiring", "error", TaskRevokedError, "cancelled"),
        ("unexpected", "error", ValueError, "dead"),
        ("ignored", "error", ValueError, "dead"),
        ("soft", "hang", SoftTimeLimitExceeded, "dead"),
        ("limited", "hang", TimeLimitExceeded, "dead"),
    ]
    with project.worker(target=TARGET):
        ids = []
        for name, how, error, _ in cases:
            if name in ("expiring", "ignored"):  # The sender applies these options.
                result = project.celery.AsyncResult(project.call("send", f"shop.{name}", how))
            else:
                result = project.celery.send_task(f"shop.{name}", (how,))
            with pytest.raises(error):
                result.get(WAIT_TIMEOUT_S)
            ids.append(result.id)
        assert project.events(ids[31]).count("run") == 3
        wait_until(lambda: project.events(ids[0]) == ["run", "task_failure ValueError"])
        wait_until(lambda: "on_timeout 0.3" in project.events(ids[-1]))
        if project.settings["broker_transport"]:
            states = {(task_id, case[-1]) for task_id, case in zip(ids, cases, strict=True)}
            wait_until(
                lambda: states <= {(job.external_id, job.state) for job in find_jobs(project.mq, "queue:celery")}
            )
            assert len(find_jobs(project.mq, "state:dead")) == 4


def test_routes_formats_and_times(project: CeleryProject) -> None:
    configure(
        project,
        task_default_queue="main",
        task_default_exchange="shop",
        task_default_exchange_type="topic",
        task_default_routing_key="main.all",
        task_default_priority=4,
        task_serializer="pickle",
        task_compression="gzip",
        accept_content=["pickle", "json"],
        worker_direct=True,
        timezone="Asia/Tokyo",
        enable_utc=False,
    )
    routes = {"delivery": {"queue": "mail", "routing_key": "mail.eu"}}
    with project.worker("-n", "shop@test", target=TARGET, task_routes=routes, task_publish_retry=False) as worker:
        assert project.call("shop:echo", date(2030, 1, 2)) == date(2030, 1, 2)
        assert project.call("delivery")[:2] == ["shop", "main.all"]
        routed = project.celery.AsyncResult(project.call("send", "delivery"))  # Its countdown ends in Tokyo's time.
        assert routed.get(WAIT_TIMEOUT_S) == ["shop", "mail.eu", 4]
        assert project.call("shop.add", 2, 3, queue=worker_direct("shop@test"), eta=datetime.now(UTC)) == 5
        tracked = project.celery.send_task("shop.tracked", ("hang",))
        wait_until(lambda: tracked.state == "STARTED")
        assert ("task_publish_retry: " in worker.log) == bool(project.settings["broker_transport"])
