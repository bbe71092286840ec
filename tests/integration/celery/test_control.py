"""Revocation, remote control, rate limits and lanes."""

from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from celery import chain, chord
from celery.exceptions import ChordError, TaskRevokedError

from echomq import JobId
from echomq.app import state_of
from echomq.contrib.celery.revocation import EXPORTED
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.admin.workers.control_sync import find_workers
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import Subscription
from tests.support.celery import CeleryProject, celery_project
from tests.support.search import find_jobs
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow

NODE = "tenants@test"
DISCARDED = "task_revoked False None"


@pytest.fixture(scope="module")
def project(server: RealServer) -> Iterator[CeleryProject]:
    with celery_project(server) as project:
        project.celery.send_task("tenants.mark", task_id="before-start").revoke()
        with project.worker("--hostname", NODE, target="tenants:app"):
            wait_until(lambda: project.mq.inspector().workers() and project.celery.control.ping(limit=1))
            yield project


def signature(project: CeleryProject, name: str) -> Any:
    return project.celery.signature(f"tenants.{name}", task_id=str(uuid4()), immutable=True)


def release(project: CeleryProject, task_id: str) -> None:
    state_of(project.mq).session.sync.command("SET", f"release:{task_id}", 1)


def reports(project: CeleryProject, task_id: str) -> list[str]:
    """Wait until a task is reported as revoked, and return all that has happened to it."""
    wait_until(lambda: any(event.startswith("task_revoked") for event in project.events(task_id)))
    return project.events(task_id)


def test_revocation_outlasts_the_absence_of_workers(project: CeleryProject) -> None:
    assert reports(project, "before-start") == [DISCARDED]
    assert project.celery.AsyncResult("before-start").state == "REVOKED"


def test_worker_is_controlled_by_its_node_name(project: CeleryProject) -> None:
    workers = project.mq.workers()
    (worker,) = find_workers(NODE, project.mq.inspector().workers)
    held = [signature(project, "hold") for _ in range(worker.concurrency + 1)]
    workers.set_concurrency(NODE, len(held), timeout=WAIT_TIMEOUT_S)
    for task in held:
        task.delay()
    wait_until(lambda: all(project.events(task.id) for task in held))
    workers.set_concurrency(NODE, None, timeout=WAIT_TIMEOUT_S)
    for task in held:
        release(project, task.id)
    wait_until(lambda: not project.mq.jobs("celery").counts()["active"])


def test_pause_outlasts_changes_of_the_queues_and_the_pool(project: CeleryProject) -> None:
    node, first, second = "paused@test", str(uuid4()), str(uuid4())
    control, replied = project.celery.control, {"destination": [node], "reply": True, "timeout": WAIT_TIMEOUT_S}

    def wait_for_worker(queues: set[str], concurrency: int) -> WorkerInfo:
        def find() -> list[WorkerInfo]:
            listed = project.mq.inspector().workers()
            return [worker for worker in listed if (set(worker.queues), worker.concurrency) == (queues, concurrency)]

        wait_until(find)
        return find()[0]

    with project.worker("--hostname", node, "--queues", first, "--concurrency=1", target="tenants:app"):
        project.mq.workers().pause(wait_for_worker({first}, 1), timeout=WAIT_TIMEOUT_S)
        wait_until(lambda: control.ping([node]))
        task = signature(project, "mark").set(queue=second).delay()
        control.add_consumer(second, **replied)
        assert wait_for_worker({first, second}, 1).state == "paused"
        control.pool_grow(1, **replied)
        assert wait_for_worker({first, second}, 2).state == "paused"
        control.cancel_consumer(second, **replied)
        control.cancel_consumer(first, **replied)
        control.add_consumer(second, **replied)
        worker = wait_for_worker({second}, 2)
        assert (worker.state, project.events(task.id)) == ("paused", [])
        project.mq.workers().resume(worker, timeout=WAIT_TIMEOUT_S)
        wait_until(lambda: project.events(task.id))


def test_operator_pauses_a_task(project: CeleryProject) -> None:
    jobs, task = project.mq.jobs("celery"), signature(project, "mark")
    jobs.pause_task("tenants.mark")
    try:
        task.delay()
        wait_until(lambda: project.mq.inspector().queue_info("celery").blocked)
        assert project.events(task.id) == []
    finally:
        jobs.resume_task("tenants.mark")
    wait_until(lambda: "started" in project.events(task.id))


def test_later_member_of_a_chain_is_revoked(project: CeleryProject) -> None:
    first, second = signature(project, "mark"), signature(project, "mark")
    project.celery.control.revoke(second.id)
    assert project.celery.AsyncResult(second.id).state == "REVOKED"
    chain(first, second, app=project.celery).delay()
    assert reports(project, second.id) == [DISCARDED]
    assert project.events(first.id) == ["started"]


def test_revoked_stamp_fails_the_chord_once(project: CeleryProject) -> None:
    revoked, other = signature(project, "mark"), signature(project, "mark")
    revoked.stamp(batch=["a", "b"])
    other.stamp(batch="c")
    project.celery.control.revoke_by_stamped_headers({"batch": "b"})
    with pytest.raises((ChordError, TaskRevokedError)):
        chord([revoked, other], signature(project, "mark"), app=project.celery).delay().get(WAIT_TIMEOUT_S)
    job = project.wait_for_dead(revoked.id, state="cancelled")
    project.mq.jobs("celery").reprocess(job.job_id)
    wait_until(
        lambda: project.wait_for_dead(revoked.id, state="cancelled").attempt_count == 2 and project.events(other.id)
    )
    assert (project.events(revoked.id), project.events(other.id)) == ([DISCARDED], ["started"])


def waiting_job_id(project: CeleryProject, task_id: str) -> JobId:
    jobs = project.mq.inspector().jobs("queue:celery state:scheduled").jobs
    return next(job.record.job_id for job in jobs if job.record.external_id == task_id)


@pytest.mark.parametrize("action", ["cancel", "remove"])
def test_deleting_a_waiting_job_revokes_its_task(project: CeleryProject, action: str) -> None:
    deleted, jobs = signature(project, "mark").set(countdown=3600), project.mq.jobs("celery")
    result = chord([deleted, signature(project, "mark")], signature(project, "mark"), app=project.celery).delay()
    jobs._router.run_on_only_shard(
        take_notices, Subscription(discards=True), limit=0
    )  # The worker may have only just started.
    getattr(jobs, action)(waiting_job_id(project, deleted.id))
    assert reports(project, deleted.id) == [DISCARDED]
    assert project.celery.AsyncResult(deleted.id).state == "REVOKED"
    wait_until(result.failed)


def test_cancelling_revokes_an_unknown_task_but_exporting_does_not(project: CeleryProject) -> None:
    exported, unknown = (project.celery.send_task(name, countdown=3600) for name in ("tenants.mark", "gone"))
    jobs = project.mq.jobs("celery")
    jobs._router.run_on_only_shard(take_notices, Subscription(discards=True), limit=0)
    jobs.cancel(waiting_job_id(project, exported.id), reason=EXPORTED)
    jobs.cancel(waiting_job_id(project, unknown.id))
    wait_until(lambda: unknown.state == "REVOKED")
    assert (exported.state, project.events(exported.id)) == ("PENDING", [])


def test_busy_worker_is_inspected_and_its_tasks_are_terminated(project: CeleryProject) -> None:
    by_id, by_stamp = signature(project, "hold"), signature(project, "hold")
    by_stamp.stamp(order=7)
    result = chord([by_id, by_stamp], signature(project, "mark"), app=project.celery).delay()
    wait_until(lambda: project.events(by_id.id) and project.events(by_stamp.id))

    inspect = project.celery.control.inspect([NODE], timeout=WAIT_TIMEOUT_S)
    assert inspect.ping() == {NODE: {"ok": "pong"}}
    running = {(by_id.id, "tenants.hold"), (by_stamp.id, "tenants.hold")}
    wait_until(lambda: {(task["id"], task["name"]) for task in inspect.active()[NODE]} == running)

    project.celery.control.revoke(by_id.id)
    assert project.celery.AsyncResult(by_id.id).state == "PENDING"
    project.celery.control.revoke(by_id.id, terminate=True, signal="KILL")
    project.celery.control.revoke_by_stamped_headers({"order": [7]}, terminate=True)
    with pytest.raises((ChordError, TaskRevokedError)):
        result.get(WAIT_TIMEOUT_S)
    assert reports(project, by_id.id) == ["started", "task_revoked True 9"]
    assert reports(project, by_stamp.id) == ["started", "task_revoked True 15"]
    assert project.celery.AsyncResult(by_id.id).state == "REVOKED"
    assert not [task for task in inspect.active()[NODE] if task["name"] == "tenants.hold"]


def test_cancelling_a_running_job_terminates_its_task(project: CeleryProject) -> None:
    result = signature(project, "hold").delay()
    wait_until(lambda: project.events(result.id))
    (job,) = find_jobs(project.mq, f"state:active external_id:{result.id}")
    project.mq.jobs("celery").cancel(job.job_id)
    project.wait_for_dead(result.id, state="cancelled")
    assert (reports(project, result.id), result.state) == (["started", "task_revoked True 15"], "REVOKED")


def test_rate_limited_tasks_wait_on_the_server(project: CeleryProject) -> None:
    for _ in range(3):
        project.celery.send_task("tenants.hourly", ["limited"])

    def waiting() -> list[float]:
        jobs = project.mq.inspector().jobs("queue:celery state:scheduled task:tenants.hourly").jobs
        return [job.due_at.timestamp() for job in jobs if job.due_at]

    wait_until(lambda: len(waiting()) == 2 and project.events("limited"))
    assert round((max(waiting()) - min(waiting())) / 3600) == 1
    assert project.events("limited") == ["started"]
    for result in [project.celery.send_task("tenants.frequent") for _ in range(6)]:
        result.get(WAIT_TIMEOUT_S)


@pytest.mark.parametrize(("is_global", "starts"), [(False, 2), (True, 1)])
def test_rate_limit_across_workers(project: CeleryProject, is_global: bool, starts: int) -> None:
    key, options = str(uuid4()), {"global_rate_limits": is_global}
    for _ in range(2):
        project.celery.send_task("tenants.hourly", [key], queue=key)
        settings = {"worker_pool": "threads", "broker_transport_options": options}
        with project.worker("--queues", key, "--concurrency=1", target="tenants:app", **settings) as worker:
            project.call("shop.add", 1, 2, queue=key)
            assert worker.stop() == 0
    assert len(project.events(key)) == starts


def test_rate_limit_is_lifted_while_the_worker_runs(project: CeleryProject) -> None:
    key, node = str(uuid4()), "lifted@test"
    with project.worker("--hostname", node, "--queues", key, "--pool=threads", target="tenants:app"):
        project.celery.send_task("tenants.hourly", [key], queue=key).get(WAIT_TIMEOUT_S)
        project.celery.control.rate_limit("tenants.hourly", 0, destination=[node], reply=True, timeout=WAIT_TIMEOUT_S)
        project.celery.send_task("tenants.hourly", [key], queue=key).get(WAIT_TIMEOUT_S)
    assert project.events(key) == ["started"] * 2


@pytest.mark.parametrize("slow_lanes", [1, pytest.param(30, marks=pytest.mark.extended)])
def test_lanes_share_time_and_not_task_starts(project: CeleryProject, slow_lanes: int) -> None:
    key, count = str(uuid4()), 20
    lanes = [f"{key}-{number}" for number in range(slow_lanes)]
    project.mq.jobs("celery").pause()
    for _ in range(count):
        for lane in lanes:
            project.celery.send_task("tenants.occupy", [key, "slow", 0.5], headers={"echomq_lane": lane})
        project.celery.send_task("tenants.occupy", [key, "fast", 0], headers={"echomq_lane": key})
    project.mq.jobs("celery").resume()
    try:
        wait_until(lambda: project.events(key).count("fast") == count)
    finally:
        for lane in lanes:
            project.mq.lanes("celery").purge(lane)
    starts = project.events(key)
    last = max(index for index, label in enumerate(starts) if label == "fast")
    assert starts[:last].count("slow") <= slow_lanes * count / 2, "round-robin would have started nearly all of them"


def test_chain_keeps_its_turn(project: CeleryProject) -> None:
    key, lanes = str(uuid4()), project.mq.lanes("celery")
    lanes.set_weight(key, 1000)
    project.mq.jobs("celery").pause()  # Time only counts once there is a backlog.
    holds = [signature(project, "hold").apply_async(headers={"echomq_lane": "backlog"}).id for _ in range(8)]
    project.mq.jobs("celery").resume()
    try:
        slots = project.celery.control.inspect([NODE], timeout=WAIT_TIMEOUT_S).stats()[NODE]["pool"]["max-concurrency"]
        wait_until(lambda: sum(bool(project.events(each)) for each in holds) == slots)
        link = project.celery.signature("tenants.occupy", [key, "link", 0.01], immutable=True)
        chain(link.clone().set(headers={"echomq_lane": key}), link.clone(), link.clone()).delay()
        # Only one slot becomes free, and the backlog would never give it back.
        release(project, next(each for each in holds if project.events(each)))
        wait_until(lambda: project.events(key) == ["link"] * 3)
    finally:
        for each in holds:
            release(project, each)
        wait_until(lambda: all(map(project.events, holds)))


def test_children_and_retries_keep_the_lane(project: CeleryProject) -> None:
    project.celery.send_task("tenants.family", [1], headers={"echomq_lane": "acme"})
    wait_until(lambda: len(find_jobs(project.mq, "state:completed task:tenants.family")) == 2)
    completed = find_jobs(project.mq, "state:completed task:tenants.family")
    assert sorted((job.lane, job.attempt_count) for job in completed) == [("acme", 1), ("acme", 2)]

    def read_usage() -> list[tuple[str, int, int, bool]]:
        lanes = project.mq.inspector().lane_usage(completed[0].queue).lanes
        return [(lane.lane, lane.completed, lane.failed, lane.worker_time > 0) for lane in lanes]

    wait_until(lambda: ("acme", 2, 1, True) in read_usage())


@pytest.mark.parametrize(("header", "lane"), [("bolt", "bolt"), (7, "7"), ("", None), (None, None)])
def test_native_job_inherits_the_lane(project: CeleryProject, header: object, lane: str | None) -> None:
    queue = f"native-{uuid4()}"
    project.celery.send_task("tenants.start_native", [queue], headers={"echomq_lane": header})
    wait_until(lambda: find_jobs(project.mq, f"queue:{queue} state:pending"))
    assert [job.lane for job in find_jobs(project.mq, f"queue:{queue} state:pending")] == [lane]
    project.mq.jobs(queue).purge()
