"""A task's limit beside other features: either both promises hold, or the call is refused."""

from collections.abc import Iterator
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, Fail, JobState, Limit, Task
from echomq.errors import InvalidOptionError, InvalidTaskError, PartialEnqueueError, QueueFullError, ValidationError
from echomq.protocol import Locked
from echomq.protocol.workflows.records import WorkflowState
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain, group

ORDERED = Limit(ordered=True, key="account")
SKIPPING = Limit(ordered=True, key="account", on_dead="skip")
EXCLUSIVE = Limit(concurrency=1, key="account")


class Ledger:
    """Defines a task that records its events, and dead-letters those in `failing`."""

    def __init__(self, test: MemoryApp) -> None:
        self.test = test
        self.applied: list[str] = []
        self.failing: set[str] = set()

    def define(self, limit: Limit | None, **options: Any) -> Task[..., str]:
        def apply(event: str, account: str = "acme") -> str:
            if event in self.failing:
                raise Fail(event)
            self.applied.append(event)
            return event

        return self.test.app.task(**{"name": "apply", "limit": limit, **options})(apply)

    def run(self, seconds: float = 2) -> list[str]:
        self.test.run_for(seconds, raise_errors=False)
        return self.applied


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(shards={"sharded": 3})) as test:
        yield test


@pytest.fixture
def ledger(test: MemoryApp) -> Ledger:
    return Ledger(test)


def test_bulk_enqueue_keeps_the_order_of_delayed_and_ready_jobs(ledger: Ledger) -> None:
    apply = ledger.define(ORDERED)
    apply.enqueue_many([apply.options(delay=1).message("a"), ("b",), apply.options(lane="x").message("c"), ("d",)])
    assert ledger.run() == [*"abcd"]


def test_job_that_a_full_lane_rejects_is_not_overtaken_in_another_lane(test: MemoryApp, ledger: Ledger) -> None:
    test.app.jobs("default").set_limits(lane_max_backlog=1)
    apply = ledger.define(ORDERED)
    calls = [("x", "a", "acme"), ("x", "b", "acme"), ("y", "c", "acme"), ("z", "other", "bolt")]
    with pytest.raises(PartialEnqueueError) as caught:
        apply.enqueue_many([apply.options(lane=lane).message(*args) for lane, *args in calls])
    assert sorted(ledger.run()) == ["a", "other"]
    apply.enqueue_many(caught.value.remaining)
    assert ledger.run()[2:] == ["b", "c"]


def test_retried_jobs_rejoin_their_order_before_a_worker_sees_them(test: MemoryApp, ledger: Ledger) -> None:
    apply = ledger.define(SKIPPING)
    ledger.failing = {*"abc"}
    for priority, event in enumerate("abc"):
        apply.options(priority=priority).enqueue(event)
    assert ledger.run() == []
    ledger.failing.clear()
    apply.options(priority=9).enqueue("d")
    test.app.bulk().retry("state:dead")
    assert ledger.run() == [*"abcd"]


def test_workflow_node_has_its_place_before_a_worker_sees_it(ledger: Ledger) -> None:
    apply = ledger.define(ORDERED)
    chain(apply.options(delay=1).node("node")).enqueue()
    apply.enqueue("job")
    assert ledger.run() == ["node", "job"]


def test_job_of_a_schedule_has_its_place_before_a_worker_sees_it(test: MemoryApp, ledger: Ledger) -> None:
    apply = ledger.define(ORDERED)
    test.app.schedule("hourly", apply.message("tick"), every=3600)
    test.app.schedules("default").run_now("hourly")
    apply.options(priority=1).enqueue("job")
    assert ledger.run() == ["tick", "job"]


@pytest.mark.parametrize("handler", ["always", "on_error"])
def test_dead_node_blocks_its_key_but_not_its_own_handler(ledger: Ledger, handler: str) -> None:
    apply = ledger.define(ORDERED)
    ledger.failing = {"a"}
    workflow = getattr(apply.node("a"), handler)(apply.node("b")).enqueue()
    apply.enqueue("later")
    assert (ledger.run(), workflow.status().state) == (["b"], WorkflowState.FAILED)


def test_workflow_is_retried_although_its_cleanup_is_dead_too(ledger: Ledger) -> None:
    apply = ledger.define(ORDERED)
    ledger.failing = {"a", "b"}
    workflow = apply.node("a").always(apply.node("b")).enqueue()
    apply.enqueue("later")
    assert ledger.run() == []
    ledger.failing.clear()
    workflow.retry()
    assert (ledger.run(), workflow.status().state) == (["a", "b", "later"], WorkflowState.COMPLETED)


def test_ordered_node_may_receive_a_result_but_not_as_its_key(ledger: Ledger) -> None:
    apply = ledger.define(ORDERED)
    with pytest.raises(ValidationError, match="Invalid workflow"):
        apply.node("b", account=apply.node("a"))
    chain(apply.node("a"), apply.node()).enqueue()
    assert ledger.run() == ["a", "a"]


def test_parallel_nodes_are_refused_only_if_they_could_block_each_other(ledger: Ledger) -> None:
    blocking, skipping = ledger.define(ORDERED), ledger.define(SKIPPING, name="skipping")
    with pytest.raises(ValidationError, match="Invalid workflow"):
        group(blocking.node("a"), blocking.node("b")).enqueue()
    parallel = group(blocking.node("c"), blocking.node("d", "bolt"), skipping.node("e"), skipping.node("f"))
    chain(parallel, blocking.node("g")).enqueue()
    assert sorted(ledger.run()) == [*"cdefg"]


def test_job_cannot_wait_for_a_node_of_its_own_key(test: MemoryApp, ledger: Ledger) -> None:
    apply = ledger.define(ORDERED)

    @test.app.task(limit=Limit(ordered=True, key="account", name="apply"))
    def settle(ctx: Context, account: str) -> None:
        ctx.wait_for("other", apply.node("other", "bolt"))
        ctx.wait_for("own", apply.node("own", account))

    settle.enqueue("acme")
    with pytest.raises(ValidationError, match="Invalid workflow"):
        test.drain()
    assert ledger.applied == ["other"]


def test_limited_job_cannot_reach_another_queue(test: MemoryApp, ledger: Ledger) -> None:
    apply = ledger.define(EXCLUSIVE)
    with pytest.raises(InvalidOptionError):
        apply.options(queue="urgent")
    with pytest.raises(InvalidOptionError):
        test.app.task_by_name("apply", queue="urgent")
    with pytest.raises(InvalidTaskError):
        ledger.define(Limit(concurrency=1, key="account", name="apply"), name="other", queue="urgent")
    job = apply.options(queue="default").enqueue("a")
    assert test.app.bulk().move([job.job_id], to="urgent").skipped == {"limited": 1}


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_enqueue_by_name_keeps_the_order_of_a_known_task(test: MemoryApp, ledger: Ledger, queue: str) -> None:
    ledger.define(ORDERED, queue=queue)
    for priority, event in enumerate("abcd"):
        test.app.task_by_name("apply", queue=queue).options(priority=priority).enqueue(event)
    assert ledger.run() == [*"abcd"]


@pytest.mark.parametrize("reset_attempts", [False, True])
@pytest.mark.parametrize(("limit", "queue"), [(ORDERED, "default"), (EXCLUSIVE, "sharded"), (None, "default")])
def test_worker_refuses_a_job_whose_producer_did_not_know_its_limit_or_uniqueness(
    test: MemoryApp, ledger: Ledger, limit: Limit | None, queue: str, reset_attempts: bool
) -> None:
    job = test.app.task_by_name("apply", queue=queue).enqueue("a")
    ledger.define(limit, queue=queue, unique=limit is None)
    assert (ledger.run(), job.status().state) == ([], JobState.DEAD)
    assert test.app.bulk().retry("state:dead").skipped == {"by_name": 1}
    test.app.bulk().retry("state:dead error:refused", reset_attempts=reset_attempts)
    assert ledger.run() == ["a"]


@pytest.mark.parametrize("option", ["max_backlog", "lane_max_backlog"])
def test_blocked_jobs_count_toward_the_backlog_until_they_leave(test: MemoryApp, ledger: Ledger, option: str) -> None:
    apply, jobs = ledger.define(None, lane="x"), test.app.jobs("default")
    limits: dict[str, Any] = {option: 2}
    jobs.set_limits(**limits)
    jobs.pause_task("apply")
    first, _ = apply.enqueue_many([("a",), ("b",)])
    assert ledger.run() == []
    with pytest.raises(QueueFullError):
        apply.enqueue("rejected")
    first.cancel()
    apply.enqueue("c")
    jobs.resume_task("apply")
    assert ledger.run() == ["b", "c"]
    apply.enqueue_many([("d",), ("e",)])


def test_blocked_jobs_of_one_lane_do_not_fill_another(test: MemoryApp, ledger: Ledger) -> None:
    apply, jobs = ledger.define(None), test.app.jobs("default")
    jobs.set_limits(lane_max_backlog=1)
    jobs.pause_task("apply")
    apply.options(lane="x").enqueue("a")
    ledger.run()
    assert apply.options(lane="y").enqueue("b").is_new


@pytest.mark.parametrize("limit", [Limit(ordered=True), Limit(concurrency=5)])
def test_limit_under_which_a_batch_cannot_fill_is_refused(test: MemoryApp, limit: Limit) -> None:
    def index(items: list[BatchItem[int]]) -> None: ...

    with pytest.raises(InvalidOptionError):
        test.app.batch_task(limit=limit, max_size=6)(index)
    test.app.batch_task(limit=Limit(concurrency=6), max_size=6)(index)


@pytest.mark.parametrize("limits", [{"concurrency": 1}, {"lane_concurrency": 1}, {"lanes": {"x": {"concurrency": 1}}}])
def test_running_job_is_not_removed_from_a_slot_of_its_queue_or_lane(test: MemoryApp, limits: dict[str, Any]) -> None:
    test.app.limits("default", **limits)

    @test.app.task(lane="x")
    def remove_itself(ctx: Context) -> bool:
        return isinstance(test.app.jobs("default").remove(ctx.job_id), Locked)

    job = remove_itself.enqueue()
    test.drain()
    assert job.result()


def test_worker_warns_of_a_producer_that_lacks_the_order(
    test: MemoryApp, ledger: Ledger, caplog: pytest.LogCaptureFixture
) -> None:
    apply = ledger.define(ORDERED)
    apply.enqueue("a")
    unordered = test.app.jobs("default").enqueue(apply.message("b", "bolt").payload())
    assert ledger.run() == ["a", "b"]
    assert [record.args for record in caplog.records if record.levelname == "WARNING"] == [(unordered.job_id, "apply")]


@pytest.mark.parametrize("action", ["queue", "lane", "bulk"])
def test_workflow_ends_without_a_worker_when_its_node_is_deleted(test: MemoryApp, ledger: Ledger, action: str) -> None:
    workflow = chain(ledger.define(ORDERED, lane="x").node("a")).enqueue()
    if action == "queue":
        test.app.jobs("default").purge()
    elif action == "lane":
        test.app.lanes("default").purge("x")
    else:
        test.app.bulk().cancel("state:pending")
    assert workflow.status().state is (WorkflowState.CANCELLED if action == "bulk" else WorkflowState.FAILED)
