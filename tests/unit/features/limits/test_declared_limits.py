"""Declared limits and `RateLimited`, on the simulated clock."""

from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any

import pytest

from echomq import Context, EchoMQ, Rate, RateLimited, Task
from echomq.app import state_of
from echomq.errors import InvalidOptionError, QueueFullError
from echomq.testing import AttemptOutcome, MemoryApp, memory_app


def recorder(test: MemoryApp) -> tuple[Task[[str], None], list[tuple[str, int]]]:
    """Return a task, and the list to which it adds its argument and its start in ms since now."""
    starts: list[tuple[str, int]] = []
    origin_ms = test.clock.unix_ms()

    @test.app.task(name="record")
    async def record(name: str) -> None:
        starts.append((name, test.clock.unix_ms() - origin_ms))

    return record, starts


def redeclare(app: EchoMQ, **limits: Any) -> None:
    """Act as a new deployment of the application."""
    state_of(app).declared_limits.clear()
    app.limits("default", **limits)
    state_of(app).backend.sync.limits.store("default")


@pytest.mark.slow
@pytest.mark.parametrize(("text", "most"), [("3/m", 3), ("20/s", 20), ("70/s", 70), ("6/m burst 4", 9)])
def test_no_period_exceeds_the_rate_and_nearly_all_of_it_is_used(text: str, most: int) -> None:
    rate = Rate.parse(text)
    with memory_app() as test:
        test.app.limits("default", rate=text)
        record, starts = recorder(test)
        record.enqueue_many([("",)] * (3 * most))
        test.run_for(2 * rate.period_ms / 1000)
    times = [at_ms for _, at_ms in starts]
    assert max(sum(first <= at_ms < first + rate.period_ms for at_ms in times) for first in times) == most
    assert len(times) >= 0.95 * 2 * rate.count


def test_rate_and_delayed_job_each_wake_the_worker() -> None:
    with memory_app() as test:
        test.app.limits("default", rate="1/2s")
        record, starts = recorder(test)
        record.options(delay=30).enqueue("delayed")
        record.enqueue_many([("a",), ("b",), ("c",)])
        test.run_for(60)
    assert starts == [("a", 0), ("b", 2000), ("c", 4000), ("delayed", 30_000)]


@pytest.mark.parametrize("shards", [1, 3])
def test_each_lane_gets_the_default_or_its_override(shards: int) -> None:
    app = EchoMQ(shards={"default": shards})
    app.limits("default", lane_rate="2/m", lanes={"paid": {"rate": "5/m"}, "own": {"rate": "unlimited"}})
    with memory_app(app) as test:
        record, starts = recorder(test)
        for lane in ("a", "b", "paid", "own", None):
            record.options(lane=lane).enqueue_many([(str(lane),)] * 8)
        test.run_for(59)
    assert Counter(name for name, _ in starts) == {"a": 2, "b": 2, "paid": 5, "own": 8, "None": 8}


@pytest.mark.parametrize("rate", ["1/m", "100/s", "1000000/31d", "30/m burst 20", "7/250ms burst 100000"])
def test_limits_read_back_the_same_with_any_shard_count(rate: str) -> None:
    found = []
    for count in (1, 3, 12):
        with memory_app(EchoMQ(shards={"default": count})) as test:
            jobs, lanes = test.app.jobs("default"), test.app.lanes("default")
            redeclare(test.app, concurrency=50, rate="5/s", lane_rate=rate, lane_concurrency=2, max_backlog=1000)
            jobs.set_limits(rate=rate)
            for lane in "abcdef":
                lanes.set_limits(lane, rate=rate, concurrency="unlimited", max_backlog=3)
            found.append((jobs.get_limits(), {lane: lanes.get_limits(lane) for lane in "abcdefg"}))
    queue_limits, lane_limits = found[0]
    assert queue_limits.rate == queue_limits.lane_rate == lane_limits["a"].own["rate"] == Rate.parse(rate)
    assert found == [found[0]] * 3


def test_sharded_queue_shares_one_rate() -> None:
    app = EchoMQ(shards={"default": 4})
    app.limits("default", rate="20/m")
    with memory_app(app) as test:
        recorder(test)[0].enqueue_many([("",)] * 200)
        assert len(test.run_for(59)) == 20


def test_most_recent_change_of_each_limit_wins() -> None:
    with memory_app() as test:
        jobs, lanes = test.app.jobs("default"), test.app.lanes("default")
        redeclare(test.app, rate="30/m", concurrency=5, lanes={"a": {"rate": "1/s"}, "b": {"concurrency": 1}})
        jobs.set_limits(rate="10/m", concurrency=None, lane_concurrency=3)
        lanes.set_limits("a", rate="2/s")

        redeclare(test.app, rate="30/m", concurrency=6, lanes={"a": {"rate": "1/s"}})
        limits = jobs.get_limits()
        assert (limits.rate, limits.concurrency, limits.overridden) == (Rate(10, 60), 6, {"rate": Rate(30, 60)})
        assert (lanes.get_limits("a").own, lanes.get_limits("b").own) == ({"rate": Rate(2)}, {})

        redeclare(test.app)
        assert {name: value for name, value in jobs.get_limits().values.items() if value} == {"lane_concurrency": 3}
        assert lanes.get_limits("a").own == {}


def test_invalid_limit_changes_none_of_the_others() -> None:
    with memory_app(EchoMQ(shards={"default": 3})) as test:
        jobs, lanes = test.app.jobs("default"), test.app.lanes("default")
        with pytest.raises(InvalidOptionError):
            jobs.set_limits(rate="1/s", concurrency=2)
        with pytest.raises(InvalidOptionError):
            lanes.set_limits("a", max_backlog=1, rate="fast")
        assert not any(jobs.get_limits().values.values())
        assert not lanes.get_limits("a").own


def test_looser_default_releases_every_waiting_lane() -> None:
    with memory_app() as test:
        jobs = test.app.jobs("default")
        jobs.set_limits(lane_rate="1/h")
        record, _ = recorder(test)
        record.enqueue_many([record.options(lane=lane % 510).message("") for lane in range(1020)])
        jobs.consumer.take(lease_ms=60_000, size=510)
        assert jobs.get_limits().throttled_lanes == 510  # More than one batch.
        jobs.set_limits(lane_rate=None)
        assert jobs.get_limits().throttled_lanes == 0


@pytest.mark.parametrize("method", ["one", "uniform", "messages"])
def test_producer_stores_a_backlog_limit_before_its_first_enqueue(method: str) -> None:
    with memory_app() as test:
        record, _ = recorder(test)
        record.enqueue("")
        test.app.limits("default", max_backlog=1)
        enqueue: Callable[[], object] = {
            "one": lambda: record.enqueue(""),
            "uniform": lambda: record.enqueue_many([("",)]),
            "messages": lambda: record.enqueue_many([record.message("")]),
        }[method]
        with pytest.raises(QueueFullError):
            enqueue()


@pytest.mark.parametrize(("lane", "shards"), [("acme", 1), ("acme", 3), (None, 1), (None, 3)])
def test_rate_limited_pauses_the_lane_or_queue_without_using_attempts(lane: str | None, shards: int) -> None:
    with memory_app(EchoMQ(shards={"default": shards})) as test:
        record, starts = recorder(test)
        refusals = [30, 20]

        @test.app.task(max_attempts=1)
        async def call() -> None:
            if refusals:
                raise RateLimited(retry_after=refusals.pop(0))

        job = call.options(lane=lane).enqueue()
        [attempt] = test.drain()
        assert (attempt.outcome, attempt.retry_in_ms) == (AttemptOutcome.DEFERRED, 30_000)
        assert job.status().reasons[0].code == ("lane_timed_pause" if lane else "queue_timed_pause")
        for other in "abcdef":
            record.options(lane=other).enqueue(other)
        report = test.run_for(49)
        assert [attempt.outcome for attempt in report.for_task(call)] == [AttemptOutcome.DEFERRED]
        assert min(at_ms for _, at_ms in starts) == (0 if lane else 30_000)
        assert [attempt.outcome for attempt in test.run_for(1).for_task(call)] == [AttemptOutcome.COMPLETED]


def test_retry_after_accepts_both_forms_of_the_header() -> None:
    later = format_datetime(datetime.now(UTC) + timedelta(minutes=40), usegmt=True)
    assert RateLimited("120").delay_ms == RateLimited(timedelta(minutes=2)).delay_ms == 120_000
    assert round(RateLimited(later).delay_ms / 600_000) == 4


def test_retry_after_header_is_bounded_and_never_fails_the_job() -> None:
    headers: dict[int, list[str | None]] = {
        1: ["0", "-1", "Wed, 21 Oct 2015 07:28:00 GMT"],
        60: [None, "", "soon", "nan", "30, 30", f"Wed, 21 Oct {'9' * 30} 07:28:00 GMT"],
        3600: ["1798264668", "inf", "9" * 5000, "Fri, 31 Dec 9999 23:59:59 GMT"],
    }
    for seconds, values in headers.items():
        assert {RateLimited(value).delay_ms for value in values} == {seconds * 1000}


def test_retry_after_duration_is_exact() -> None:
    assert RateLimited(timedelta(days=1)).delay_ms == 86_400_000
    assert RateLimited(0).delay_ms == 1  # A duration of 0 would end a pause that another job has started.
    with pytest.raises(InvalidOptionError):
        RateLimited(-1)


@pytest.mark.parametrize(
    ("limits", "code"),
    [
        ({"rate": "1/m"}, "queue_rate_limit"),
        ({"lane_rate": "1/m"}, "lane_rate_limit"),
        ({"lane_concurrency": 1}, "lane_limit"),
        ({"lane_concurrency": 1, "lane_rate": "1/m", "lanes": {"a": {"concurrency": "unlimited"}}}, "lane_rate_limit"),
    ],
)
def test_status_names_the_limit_that_holds_a_job_back(limits: dict[str, Any], code: str) -> None:
    with memory_app() as test:
        redeclare(test.app, **limits)
        _, second = recorder(test)[0].options(lane="a").enqueue_many([("",), ("",)])
        assert [reason.code for reason in second.status().reasons] == ["no_worker", "jobs_ahead"]
        test.app.jobs("default").consumer.take(lease_ms=60_000, size=2)
        assert [reason.code for reason in second.status().reasons] == [code, "ready"]


def test_long_outage_kills_no_job_and_few_calls_reach_the_service() -> None:
    with memory_app(EchoMQ()) as test:
        is_down = True

        @test.app.task(max_attempts=1)
        async def call() -> None:
            if is_down:
                raise RateLimited(60)

        jobs = call.enqueue_many([()] * 10)
        assert len(test.run_for(3 * 3600)) < 3 * 60  # Fewer than if each had paused the queue.
        is_down = False
        test.run_for(3600)
        assert {job.status().state for job in jobs} == {"completed"}


def test_finished_step_lets_a_job_pause_again() -> None:
    with memory_app(EchoMQ()) as test:

        @test.app.task
        def call(ctx: Context) -> None:
            if ctx.attempt >= 3:
                ctx.step("first", int)
            raise RateLimited(60, max_pauses=1)

        job, states = call.enqueue(), []
        for seconds in (1, 60, 60, 60):
            test.run_for(seconds)
            states.append(job.status().state.value)
        assert states == ["pending", "delayed", "pending", "delayed"]
