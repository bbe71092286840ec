"""`RateLimited(scope="key")`, on the in-memory server and its simulated clock."""

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, JobState, Limit, RateLimited, Task, Unique
from echomq.app import state_of
from echomq.errors import InvalidOptionError
from echomq.protocol.gates.calls import sweep_gates
from echomq.protocol.keys import QueueKeys
from echomq.testing import MemoryApp, memory_app

PER_ENDPOINT = Limit(concurrency=4, key="endpoint")


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(shards={"sharded": 4})) as test:
        yield test


@dataclass
class Event:
    endpoint: str


class Webhooks:
    """A task whose endpoint "dead" refuses every event, and whose other endpoints refuse negative events."""

    def __init__(self, test: MemoryApp, limit: Limit | None = PER_ENDPOINT, *, max_pauses: int = 3, **options: Any):
        self.dead = {"dead"}
        self.requests: list[tuple[int, str, int]] = []
        start_ms = test.clock.unix_ms()

        def deliver(endpoint: str, event: int) -> None:
            self.requests.append(((test.clock.unix_ms() - start_ms) // 1000, endpoint, event))
            if endpoint in self.dead or event < 0:
                raise RateLimited(600, scope="key", max_pauses=max_pauses)

        self.deliver = test.app.task(name="deliver", limit=limit, max_attempts=1, **options)(deliver)

    def times(self, endpoint: str) -> list[int]:
        return [time for time, each, _ in self.requests if each == endpoint]


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_dead_endpoint_gets_one_request_for_each_pause_and_delays_no_other(test: MemoryApp, queue: str) -> None:
    hooks = Webhooks(test, queue=queue)
    jobs = hooks.deliver.enqueue_many([(endpoint, event) for endpoint in ("dead", "well") for event in range(5)])
    test.run_for(7000)
    assert hooks.times("dead") == list(range(0, 7000, 600))
    assert hooks.times("well") == [0] * 5
    hooks.dead.clear()
    test.run_for(4000)
    assert {job.status().state for job in jobs} == {JobState.COMPLETED}


def test_job_that_is_always_refused_stops_pausing_the_others(test: MemoryApp) -> None:
    hooks = Webhooks(test, max_pauses=1)
    hooks.deliver.enqueue_many([("well", -1), ("well", 1), ("well", 2)])
    test.run_for(1300)
    hooks.deliver.enqueue("well", 3)
    test.drain()
    expected = [(0, -1), (600, -1), (1200, 1), (1200, 2), (1205, -1), (1300, 3)]
    assert [(time, event) for time, _, event in hooks.requests] == expected


def test_ordered_key_keeps_its_order_after_max_pauses(test: MemoryApp) -> None:
    hooks = Webhooks(test, Limit(ordered=True, key="endpoint"), max_pauses=1)
    hooks.deliver.enqueue_many([("dead", 1), ("dead", 2)])
    test.run_for(1900)
    hooks.dead.clear()
    test.run_for(600)
    assert hooks.requests == [*((time, "dead", 1) for time in range(0, 2401, 600)), (2400, "dead", 2)]


@pytest.mark.parametrize(
    ("limit", "delivered"),
    [
        (Limit(concurrency=4), []),
        (Limit(concurrency=4, per_lane=True), [2]),
        (Limit(quota="100/d", key="endpoint"), [1]),
        (Limit(rate="10/s burst 10", key="endpoint", per_lane=True), [1, 2]),
        (None, [1, 2]),
    ],
)
def test_pause_covers_the_jobs_that_share_the_limit(
    test: MemoryApp, limit: Limit | None, delivered: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    hooks = Webhooks(test, limit)
    refused = hooks.deliver.options(lane="acme").enqueue("a", -1)
    test.drain()
    hooks.deliver.options(lane="acme").enqueue("b", 1)
    hooks.deliver.options(lane="bolt").enqueue("a", 2)
    test.run_for(599)
    assert sorted(event for _, _, event in hooks.requests) == [-1, *delivered]
    assert refused.status().rate_limits == 1
    assert any(record.levelno == logging.WARNING for record in caplog.records) == (limit is None)


def test_deadline_of_a_job_does_not_shorten_its_pause(test: MemoryApp) -> None:
    hooks = Webhooks(test)
    expiring = hooks.deliver.options(expires_in=10).enqueue("dead", 1)
    hooks.deliver.enqueue_many([("dead", 2), ("dead", 3)])
    test.run_for(700, raise_errors=False)
    assert hooks.requests == [(0, "dead", 1), (600, "dead", 2)]
    assert expiring.status().state is JobState.DEAD


def test_pause_outlasts_the_limit_and_then_frees_every_job(test: MemoryApp) -> None:
    hooks = Webhooks(test)
    hooks.deliver.enqueue_many([("dead", 1), ("dead", 2)])
    test.drain()
    run, keys = state_of(test.app).backend.sync.runner.run, QueueKeys("default")
    released = []
    for _ in range(2):
        test.clock.advance(300)
        released.append(run(sweep_gates(keys, {})).released)
    assert released == [0, 2]


def test_step_pauses_the_key_and_a_durable_wait_ends_the_probe(test: MemoryApp) -> None:
    refusals, calls = [RateLimited(60, scope="key")], []

    def post(event: int) -> None:
        calls.append(event)
        if refusals:
            raise refusals.pop()

    @test.app.task(limit=PER_ENDPOINT)
    def deliver(ctx: Context, endpoint: str, event: int) -> None:
        ctx.step("post", post, event)
        ctx.sleep("rest", 3600)

    deliver.enqueue_many([("a", event) for event in range(3)])
    test.run_for(59)
    assert calls == [0]
    test.run_for(1)
    assert calls == [0, 0, 1, 2]


def test_item_of_a_batch_pauses_its_own_key_and_tries_alone(test: MemoryApp) -> None:
    batches: list[list[str]] = []

    @test.app.batch_task(max_size=10, limit=Limit(concurrency=4, key="value.endpoint"))
    def deliver(items: list[BatchItem[Event]]) -> None:
        batches.append([item.value.endpoint for item in items])
        for item in items:
            if item.value.endpoint == "dead":
                item.set_exception(RateLimited(600, scope="key"))

    deliver.enqueue_many([(Event(endpoint),) for endpoint in ("dead", "dead", "well")])
    test.run_for(10)
    deliver.enqueue_many([(Event(endpoint),) for endpoint in ("dead", "well")])
    test.run_for(700)
    assert batches == [["dead", "dead", "well"], ["well"], ["dead"]]


def test_unknown_scope_is_refused() -> None:
    with pytest.raises(InvalidOptionError):
        RateLimited(1, scope="queue")  # type: ignore[arg-type]


def define_unique(test: MemoryApp, unique: Unique, sent: list[tuple[str, int]]) -> Task[[str, int], None]:
    """Define a unique task whose key "dead" is paused, under a rate that has a backlog blocked without claims."""

    @test.app.task(name="deliver", limit=Limit(concurrency=1, key="endpoint"), unique=unique)
    def deliver(endpoint: str, event: int) -> None:
        sent.append((endpoint, event))

    test.app.jobs("default").set_limits(rate="1/s")
    test.app.jobs("default").pause_key("deliver", "dead")
    return deliver


@pytest.mark.parametrize("unique", [Unique(), Unique(debounce=60)], ids=["dropped", "debounced"])
def test_duplicate_leaves_a_job_blocked_that_was_never_claimed(test: MemoryApp, unique: Unique) -> None:
    sent: list[tuple[str, int]] = []
    deliver = define_unique(test, unique, sent)
    jobs = [deliver.enqueue("dead", event) for event in range(3)]
    test.run_for(61)
    deliver.enqueue("dead", 1)
    assert [job.status().state for job in jobs] == [JobState.BLOCKED] * 3
    test.app.jobs("default").resume_key("deliver", "dead")
    test.run_for(5)
    assert sent == [("dead", event) for event in range(3)]


def test_job_whose_key_a_duplicate_has_replaced_does_not_wait_for_its_former_key(test: MemoryApp) -> None:
    sent: list[tuple[str, int]] = []
    deliver = define_unique(test, Unique(by=["event"], debounce=60), sent)
    for endpoint, event in (("dead", 0), ("dead", 1), ("well", 1)):
        deliver.enqueue(endpoint, event)
    test.run_for(65)
    assert sent == [("well", 1)]
