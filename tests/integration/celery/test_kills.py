"""Delivery of Celery tasks while workers are killed."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery import chord

from tests.support.celery import CeleryProject, celery_project
from tests.support.search import find_jobs
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_for_exit, wait_until

pytestmark = pytest.mark.slow

# A job that happens to run during every kill must not be taken for their cause.
WORKER_OPTIONS = {"lease": 2, "max_crashes": 100}
BLOCKING_STEPS = (103, 315, 508, 719)  # Two chord members and two plain tasks.


@pytest.fixture
def project() -> Iterator[CeleryProject]:
    options = {"at_least_once": True, "worker_options": WORKER_OPTIONS}
    with valkey_server() as server, celery_project(server, broker_transport_options=options) as project:
        yield project


@contextmanager
def sending_mails(project: CeleryProject, **settings: Any) -> Iterator[None]:
    """Queue 20 mails and wait until a worker is in the middle of two. Kill all its processes at the end."""
    for number in range(20):
        project.celery.send_task("send_mail", (number,))
    with project.worker(target="crashes:app", **settings):
        wait_until(lambda: len(project.events("started")) == 2)
        yield


def test_stock_celery_drops_running_tasks_and_delays_prefetched_ones() -> None:
    """The README quotes the figures of this test and the next."""
    with (
        valkey_server(tcp=True) as server,
        celery_project(
            server, broker_transport=None, broker_url=f"redis://127.0.0.1:{server.port}", result_backend=None
        ) as project,
    ):

        def count_waiting_and_prefetched() -> list[int]:
            return [int(server.execute(*command)[1:]) for command in (("LLEN", "celery"), ("HLEN", "unacked"))]

        with sending_mails(project):
            wait_until(lambda: count_waiting_and_prefetched() == [10, 8])
        with project.worker(target="crashes:app") as worker:
            wait_until(lambda: len(project.events("sent")) >= 10)
            assert worker.stop() == 0

        assert sorted(map(int, project.events("sent"))) == list(range(10, 20))
        assert count_waiting_and_prefetched() == [0, 8]
        with project.celery.connection_for_read() as connection:
            assert connection.default_channel.visibility_timeout == 3600


def test_running_tasks_of_a_killed_worker_are_dead_and_all_others_run() -> None:
    with valkey_server() as server, celery_project(server, result_backend=None) as project:
        # The short lease only saves waiting for the default of 30 seconds.
        with sending_mails(project, broker_transport_options={"worker_options": {"lease": 3}}):
            cut_off = set(map(int, project.events("started")))
        with project.worker(target="crashes:app"):
            jobs = project.mq.jobs("celery")
            wait_until(lambda: not any(jobs.counts(["pending", "active", "schedule"]).by_name.values()))

        assert len(cut_off) == 2
        assert sorted(map(int, project.events("sent"))) == sorted(set(range(20)) - cut_off)
        assert ["WorkerLostError" in str(job.error) for job in find_jobs(project.mq, "state:dead")] == [True, True]


def test_tasks_and_chords_survive_killed_workers(project: CeleryProject) -> None:
    def step(number: int) -> Any:
        return project.celery.signature("step", (number, number in BLOCKING_STEPS))

    expected = {}
    for first in range(0, 1000, 20):  # Nine members, their body and ten plain tasks.
        members = range(first, first + 9)
        workflow = chord([step(number) for number in members], project.celery.signature("shop.total"))
        expected[workflow.delay().id] = sum(members)
        expected |= {step(number).delay().id: number for number in range(first + 10, first + 20)}

    def count_blocked() -> int:
        return sum(bool(project.events(f"step-{number}")) for number in BLOCKING_STEPS)

    while (blocked := count_blocked()) < len(BLOCKING_STEPS):
        with project.worker(target="crashes:app") as worker:
            wait_until(lambda: count_blocked() > blocked)
            sidecar = worker.sidecar
            # The main process is the one that has loaded the application. The others must not outlive it.
            (worker if blocked % 2 else worker.process).kill()
            wait_for_exit(sidecar.pid)

    with project.worker(target="crashes:app"):
        jobs = project.mq.jobs("celery")
        wait_until(lambda: not any(jobs.counts(["pending", "active", "schedule"]).by_name.values()))
    assert {task_id: project.celery.backend.get_result(task_id) for task_id in expected} == expected
    assert jobs.counts(["dead"])["dead"] == 0


@pytest.mark.parametrize(
    ("pool", "is_stopping"),
    [
        ("prefork", False),
        ("solo", False),
        pytest.param("prefork", True, marks=pytest.mark.extended),
        pytest.param("threads", False, marks=pytest.mark.extended),
        pytest.param("gevent", False, marks=pytest.mark.extended),
    ],
)
def test_task_does_not_outlive_a_killed_sidecar(project: CeleryProject, pool: str, is_stopping: bool) -> None:
    result = project.celery.send_task("hold_gil")
    with project.worker("--pool", pool, target="crashes:app") as worker:
        wait_until(lambda: project.events(result.id))
        first_run = int(project.events(result.id)[0])
        if is_stopping:
            worker.process.terminate()
            worker.wait_for_log("Warm shutdown")
        worker.sidecar.kill()
        assert worker.process.wait(WAIT_TIMEOUT_S) == signal.SIGIO
        wait_for_exit(first_run)
    with project.worker("--pool=solo", target="crashes:app"):
        result.get(WAIT_TIMEOUT_S)
    assert len(project.events(result.id)) == 2


def test_chord_ends_if_its_last_member_is_killed_while_sending_the_body(project: CeleryProject) -> None:
    signature = project.celery.signature
    result = chord([signature("step", (number,)) for number in (1, 2)], signature("fatal_total")).delay()
    # Without retries, the claim that the killed process leaves in the result backend expires sooner.
    with project.worker(target="crashes:app", worker_concurrency=1, task_publish_retry=False):
        assert result.get(WAIT_TIMEOUT_S) == 3
    assert project.events(result.id) == ["publish", "publish"]


def test_counted_member_that_is_redelivered_does_not_send_the_body_again(server: RealServer) -> None:
    backend = f"tests.integration.celery.project.shop_backend:CountingBackend+{server.url}"
    with celery_project(server, result_backend=backend) as project:
        signature = project.celery.signature
        members = [signature("member"), signature("shop.add", (1, 1), queue="idle")]
        chord(members, signature("shop.total"), app=project.celery).delay()
        options = {"app": "crashes:mq", "at_least_once": True, "worker_options": WORKER_OPTIONS}
        with project.worker(target="crashes:app", broker_transport_options=options) as worker:
            worker.process.wait(WAIT_TIMEOUT_S)
        with project.worker(target="crashes:app", broker_transport_options=options):
            wait_until(lambda: find_jobs(project.mq, "state:completed task:member"))
        # A `celery.chord_unlock` task would send the body once the other member has finished, as would the counter.
        assert not any(project.mq.jobs("celery").counts(["pending", "active", "schedule"]).by_name.values())
        assert [(job.task, job.attempt_count) for job in find_jobs(project.mq, "state:completed")] == [("member", 2)]
