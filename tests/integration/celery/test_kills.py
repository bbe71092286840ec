"""At-least-once delivery of Celery tasks while workers are killed."""

import signal
from collections.abc import Iterator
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
