"""The work that a running job starts gets its lane."""

from collections.abc import Callable, Iterator
from contextvars import copy_context
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, EnqueueRequest, Limit, Middleware, Task
from echomq.errors import QueueFullError
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain, group


class Family:
    """Runs code in a parent job, and records the lanes of its children."""

    def __init__(self, test: MemoryApp) -> None:
        self.test, self.app = test, test.app
        self.lanes: list[str | None] = []

    def child(self, **options: Any) -> Task[..., None]:
        def child(ctx: Context, number: int = 0) -> None:
            self.lanes.append(ctx.lane)

        return self.app.task(name="child", **options)(child)

    def run(self, body: Callable[[Context], object], *lanes: str | None) -> list[str | None]:
        @self.app.task(name="parent")
        def parent(ctx: Context) -> None:
            body(ctx)

        for lane in lanes:
            parent.options(lane=lane).enqueue()
            self.test.drain()
        return self.lanes


@pytest.fixture
def family() -> Iterator[Family]:
    with memory_app(EchoMQ(shards={"sharded": 4})) as test:
        yield Family(test)


STARTS: dict[str, Callable[[Context, Task[..., None]], object]] = {
    "enqueue": lambda _, task: task.enqueue(),
    "enqueue_many": lambda _, task: task.enqueue_many([()]),
    "workflow": lambda _, task: task.node().enqueue(),
    "step": lambda ctx, task: ctx.step("start", task.enqueue),
    "wait_for": lambda ctx, task: ctx.wait_for("child", task.node()),
}


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize(
    ("declared", "options", "expected"),
    [
        ({}, {}, ["acme", None]),
        ({}, {"lane": None}, [None, None]),
        ({"lane": None}, {}, [None, None]),
        ({"lane": "own"}, {}, ["own", "own"]),
        ({"lane": "own"}, {"lane": "bolt"}, ["bolt", "bolt"]),
    ],
)
def test_lane_is_inherited_unless_set(family: Family, start: str, declared: Any, options: Any, expected: Any) -> None:
    child = family.child(**declared).options(**options).options(priority=1)
    assert family.run(lambda ctx: STARTS[start](ctx, child), "acme", None) == expected


def test_reused_messages_and_nodes_get_the_lane_of_each_sender(family: Family) -> None:
    child = family.child(queue="other")
    message, workflow = child.message(), chain(child.node(1), child.node(2))
    lanes = family.run(lambda _: (child.enqueue_many([message]), workflow.enqueue()), "acme", "bolt")
    assert lanes == ["acme"] * 3 + ["bolt"] * 3


def test_task_by_name_inherits_in_eager_mode(family: Family) -> None:
    child, family.test.eager = family.child(), True
    family.run(lambda _: family.app.task_by_name("child").enqueue(), "acme")
    child.enqueue()
    assert family.lanes == ["acme", None]


def test_job_of_a_hook_keeps_the_lane_until_it_is_sent(family: Family) -> None:
    child = family.child()
    sends: dict[str | None, Callable[[], None]] = {}

    class Hooks(Middleware):
        def on_success(self, ctx: Context, result: object) -> None:
            child.enqueue()

        def on_enqueue(self, request: EnqueueRequest) -> None:
            if request.task == "child":
                request.defer(lambda send: sends.update({request.lane: send}))

    family.app.add_middleware(Hooks())
    family.run(lambda _: None, "acme")
    sends["acme"]()
    family.test.assert_enqueued_once(child.options(lane="acme"))


def test_unique_job_is_deduplicated_across_producers(family: Family) -> None:
    child = family.child(unique=True)
    child.options(delay=60).enqueue()
    family.run(lambda _: child.options(delay=60).enqueue(), "acme", "bolt")
    assert family.test.assert_enqueued_once(child).lane is None


@pytest.mark.parametrize(
    ("queue", "limit", "expected"),
    [
        ("default", Limit(concurrency=1), "acme"),
        ("default", Limit(ordered=True), "acme"),
        ("default", Limit(ordered=True, per_lane=True), None),
        ("sharded", None, "acme"),
        ("sharded", Limit(concurrency=1, per_lane=True), "acme"),
        ("sharded", Limit(concurrency=1), None),
    ],
)
def test_limited_job_is_not_refused_or_reordered(family: Family, queue: str, limit: Any, expected: str | None) -> None:
    child = family.child(queue=queue, limit=limit)
    assert family.run(lambda _: child.enqueue(), "acme") == [expected]


@pytest.mark.parametrize("start", ["enqueue", "enqueue_many"])
@pytest.mark.parametrize(("queue", "expected"), [("default", "acme"), ("sharded", None)])
def test_job_id_is_idempotent_across_producers(family: Family, start: str, queue: str, expected: str | None) -> None:
    child = family.child(queue=queue)
    job_id = family.app.task_by_name("other", queue="other").options(delay=60).enqueue().job_id
    named = child.options(job_id=job_id, delay=60)
    send = named.enqueue if start == "enqueue" else lambda: child.enqueue_many([named.message()])
    family.run(lambda _: send(), "acme", "bolt", "core")
    assert not named.enqueue().is_new
    assert family.test.assert_enqueued_once(child).lane == expected


def test_schedule_does_not_inherit(family: Family) -> None:
    child = family.child()
    family.run(lambda _: family.app.schedule("tick", child.message(), every=60), "acme")
    family.test.run_for(61)
    assert set(family.lanes) == {None}


@pytest.mark.parametrize(("second", "expected"), [("acme", "acme"), ("bolt", None)])
def test_batch_passes_on_the_lane_that_its_jobs_share(family: Family, second: str, expected: str | None) -> None:
    child = family.child()

    @family.app.batch_task(max_size=2)
    def parent(items: list[BatchItem[int]]) -> None:
        child.enqueue()

    for lane in ("acme", second):
        parent.options(lane=lane).enqueue(1)
    family.test.drain()
    assert family.lanes == [expected]


def test_wait_for_frees_the_only_slot_of_the_lane(family: Family) -> None:
    child = family.child()
    family.app.limits("default", lane_concurrency=1)
    lanes = family.run(lambda ctx: [ctx.wait_for(name, child.node()) for name in "ab"], "acme")
    assert lanes == ["acme", "acme"]


def test_full_lane_rejects_a_child_and_accepts_the_group_that_the_error_suggests(family: Family) -> None:
    child = family.child()
    family.app.limits("default", lane_max_backlog=1)

    def fan_out(_: Context) -> None:
        child.enqueue()
        with pytest.raises(QueueFullError, match="group"):
            child.enqueue()
        group(child.node(number) for number in range(5)).enqueue()

    assert family.run(fan_out, "acme") == ["acme"] * 6


def test_work_that_outlives_its_job_has_no_lane(family: Family) -> None:
    child, contexts = family.child(), []
    family.run(lambda _: contexts.append(copy_context()), "acme")

    contexts[0].run(child.enqueue)
    family.test.drain()

    assert family.lanes == [None]
