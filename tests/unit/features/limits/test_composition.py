"""A job that one limit keeps from starting uses nothing of another limit. These tests run in virtual time."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from echomq import EchoMQ, Limit, RateLimited, Task
from echomq.testing import MemoryApp, memory_app

HOUR = 3600


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


def define(test: MemoryApp, name: str, limit: Limit | None, starts: list[tuple[str, int]]) -> Task[[str, int], None]:
    def call(label: str, number: int) -> None:
        starts.append((label, number))

    return test.app.task(name=name, limit=limit)(call)


def fill(task: Task[[str, int], None], label: str, count: int, *, lane: str | None) -> None:
    task.options(lane=lane).enqueue_many([(label, number) for number in range(count)])


def count_starts(starts: list[tuple[str, int]]) -> Counter[str]:
    return Counter(label for label, _ in starts)


def pause_by_job(test: MemoryApp) -> None:
    @test.app.task(name="refused")
    def refused() -> None:
        raise RateLimited(600)

    refused.options(lane="held").enqueue()


HOLDS: dict[str, Callable[[MemoryApp], object]] = {
    "operator": lambda test: test.app.lanes("default").pause("held"),
    "rate-limited": pause_by_job,
    "lane-rate": lambda test: test.app.lanes("default").set_limits("held", rate="1/h"),
}


@pytest.mark.parametrize("hold", HOLDS)
@pytest.mark.parametrize("limit", [Limit(rate="10/s"), Limit(quota="1/100ms"), None], ids=["rate", "quota", "operator"])
def test_other_lane_gets_the_rate_that_a_held_lane_cannot_use(test: MemoryApp, limit: Limit | None, hold: str) -> None:
    starts: list[tuple[str, int]] = []
    call = define(test, "call", limit, starts)
    if limit is None:
        test.app.jobs("default").set_task_limits("call", rate="10/s")
    for lane in ("held", "healthy"):
        fill(call, lane, 25, lane=lane)
    test.run_for(0.3)
    HOLDS[hold](test)
    test.run_for(0.3)
    starts.clear()
    test.run_for(1.5)
    assert count_starts(starts) in ({"healthy": 14}, {"healthy": 15})


def test_resumed_lane_takes_turns_again_and_keeps_its_order(test: MemoryApp) -> None:
    starts: list[tuple[str, int]] = []
    call, lanes = define(test, "call", Limit(rate="10/s"), starts), test.app.lanes("default")
    fill(call, "held", 10, lane="held")
    fill(call, "healthy", 30, lane="healthy")
    test.run_for(0.3)
    lanes.pause("held")
    test.run_for(1)
    assert lanes.depth("held") == 1
    lanes.resume("held")
    test.run_for(2)
    assert [number for label, number in starts if label == "held"] == [*range(10)]


def test_lane_that_other_jobs_keep_at_its_rate_still_gets_turns(test: MemoryApp) -> None:
    starts: list[tuple[str, int]] = []
    call = define(test, "call", Limit(rate="10/s"), starts)
    test.app.lanes("default").set_limits("busy", rate="1/130ms")
    fill(call, "healthy", 50, lane="healthy")
    test.run_for(0.05)
    fill(call, "limited", 5, lane="busy")
    fill(define(test, "plain", None, starts), "plain", 50, lane="busy")
    test.run_for(4)
    counts = count_starts(starts)
    assert counts["limited"] > 0
    assert 36 <= counts["limited"] + counts["healthy"] <= 41


def test_task_that_an_operator_has_slowed_leaves_a_shared_limit_to_the_others(test: MemoryApp) -> None:
    starts: list[tuple[str, int]] = []
    test.app.jobs("default").set_task_limits("slowed", rate="1/h")
    for name in ("slowed", "healthy"):
        fill(define(test, name, Limit(concurrency=2, name="api"), starts), name, 10, lane=None)
    test.run_for(1)
    assert count_starts(starts) == {"slowed": 1, "healthy": 10}
    test.run_for(9 * HOUR)
    assert [number for label, number in starts if label == "slowed"] == [*range(10)]


@pytest.mark.parametrize("option", ["lane_rate", "rate"])
@pytest.mark.parametrize("rate", ["1/s", "20/s"])
def test_paused_key_leaves_the_rate_to_the_other_keys(test: MemoryApp, option: str, rate: str) -> None:
    requests = Counter[str]()

    @test.app.task(name="deliver", limit=Limit(concurrency=4, key="endpoint"))
    def deliver(endpoint: str) -> None:
        requests[endpoint] += 1
        if endpoint == "dead":
            raise RateLimited(600, scope="key")

    limits: dict[str, Any] = {option: rate}
    test.app.jobs("default").set_limits(**limits)
    deliver.options(lane="acme").enqueue_many([("dead",)] * 200)
    for events in range(1, 11):
        deliver.options(lane="acme").enqueue("healthy")
        test.run_for(1)
        assert requests == {"dead": 1, "healthy": events}
