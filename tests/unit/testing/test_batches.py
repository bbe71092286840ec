"""Defining batch tasks, and running them with `drain`."""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import Context, EchoMQ, Fail, InvalidArgumentsError, JobState, RateLimited, Retry
from echomq.errors import InvalidOptionError, InvalidTaskError
from echomq.tasks import BatchItem
from echomq.testing import AttemptOutcome, MemoryApp, memory_app
from echomq.workflows import chain, group


@dataclass
class Point:
    x: int


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ("unix:///nowhere/at/all.sock")) as test:
        yield test


def no_parameters() -> None: ...
def only_context(ctx: Context) -> None: ...
def plain_list(items: list[int]) -> None: ...
def keyword_only(*, items: list[BatchItem[int]]) -> None: ...
def extra_argument(items: list[BatchItem[int]], flag: bool) -> None: ...
def returns_results(items: list[BatchItem[int]]) -> list[int]:
    return []


async def generator(items: list[BatchItem[int]]) -> AsyncIterator[float]:
    yield 0.5


def valid(items: list[BatchItem[int]]) -> None: ...


@pytest.mark.parametrize(
    "function", [no_parameters, only_context, plain_list, keyword_only, extra_argument, returns_results, generator]
)
def test_rejects_a_function_that_cannot_take_a_batch(test: MemoryApp, function: Any) -> None:
    with pytest.raises(InvalidTaskError):
        test.app.batch_task(function)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"max_size": 0}, InvalidOptionError),
        ({"max_size": 1001}, InvalidOptionError),
        ({"max_wait": -1}, InvalidOptionError),
        ({"per_lane": "yes"}, InvalidOptionError),
        ({"max_sizes": 5}, InvalidOptionError),
    ],
)
def test_rejects_invalid_options(test: MemoryApp, options: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        test.app.batch_task(valid, **options)


def test_values_are_validated_and_decoded_by_the_item_type(test: MemoryApp) -> None:
    @test.app.batch_task
    def mirror(points: "list[BatchItem[Point, Point]]") -> None:
        for item in points:
            item.complete(Point(-item.value.x))

    with pytest.raises(InvalidArgumentsError):
        mirror.enqueue([Point(1)])  # type: ignore[arg-type]
    job = mirror.enqueue(Point(1))
    test.assert_enqueued(mirror, Point(1))
    test.drain()
    assert job.result() == Point(-1)


def test_results_are_stored_only_if_items_have_a_result_type(test: MemoryApp) -> None:
    @test.app.batch_task
    def with_result(items: list[BatchItem[int, int]]) -> None: ...

    assert with_result.definition.result_ttl_ms is not None
    assert test.app.batch_task(valid).definition.result_ttl_ms is None


def test_drain_fills_batches_across_other_jobs_without_waiting(test: MemoryApp) -> None:
    batches = []

    @test.app.batch_task(max_size=3, max_wait=3600)
    def record(items: list[BatchItem[int]]) -> None:
        batches.append([item.value for item in items])

    @test.app.task
    def other() -> None: ...

    for number in range(5):
        record.enqueue(number)
        other.enqueue()
    assert test.drain().outcomes == {AttemptOutcome.COMPLETED: 10}
    assert batches == [[0, 1, 2], [3, 4]]


def test_jobs_with_different_timeouts_are_not_batched_together(test: MemoryApp) -> None:
    batches = []

    @test.app.batch_task(executor="thread")
    def record(ctx: Context, items: list[BatchItem[int]]) -> None:
        batches.append((ctx.timeout, len(items)))

    for task in (record, record.options(timeout=60), record):
        task.enqueue(0)
    test.drain()
    assert batches == [(None, 2), (60, 1)]


def test_drain_raises_the_exception_of_a_batch_once_and_returns_collected_jobs(test: MemoryApp) -> None:
    @test.app.batch_task(max_size=2)
    def broken(items: list[BatchItem[int]]) -> None:
        raise LookupError

    collected = test.app.batch_task(valid)
    collected.enqueue(0)
    broken.enqueue_many([(1,), (2,)])
    with pytest.raises(LookupError) as raised:
        test.drain()
    assert len(raised.value.__notes__) == 1
    assert (len(test.enqueued(broken)), len(test.enqueued(collected))) == (2, 1)


def test_workflow_nodes_run_in_batches_and_pass_on_their_results(test: MemoryApp) -> None:
    sizes = []

    @test.app.batch_task
    def double(items: list[BatchItem[int, int]]) -> None:
        sizes.append(len(items))
        for item in items:
            item.complete(2 * item.value)

    handle = group(chain(double.node(number), double.node()) for number in (1, 2, 3)).enqueue()
    test.drain()
    assert (handle.result(), sizes) == ([4, 8, 12], [3, 3])


def test_rate_limited_batch_returns_its_jobs_without_using_an_attempt(test: MemoryApp) -> None:
    calls = []

    @test.app.batch_task(max_attempts=1, unique=True)
    def send(items: list[BatchItem[int]]) -> None:
        calls.append([item.value for item in items])
        if len(calls) == 1:
            items[0].complete()
            raise RateLimited(30)

    send.options(lane="acme").enqueue_many([(1,), (2,), (2,), (3,)])
    test.drain()
    assert calls == [[1, 2, 3]]
    test.run_for(31)
    assert calls == [[1, 2, 3], [2, 3]]


def run_numbers(test: MemoryApp, count: int, errors: dict[int, Exception], **options: Any) -> list[list[int]]:
    """Run `count` jobs of a task that raises the error of any number in its batch, and return the calls."""
    calls = []

    @test.app.batch_task(name="save", backoff=0, **options)
    def save(items: list[BatchItem[int]]) -> None:
        calls.append([item.value for item in items])
        for item in items:
            if item.value in errors:
                raise errors[item.value]

    jobs = save.enqueue_many([(number,) for number in range(count)])
    test.run_for(60, raise_errors=False)
    expected = [JobState.DEAD if number in errors else JobState.COMPLETED for number in range(count)]
    assert [job.status().state for job in jobs] == expected
    return calls


@pytest.mark.parametrize("options", [{"retry_on": ()}, {"max_attempts": 2}, {"never_retry": KeyError}])
def test_bad_item_is_dead_only_after_failing_alone(test: MemoryApp, options: dict[str, Any]) -> None:
    assert run_numbers(test, 3, {1: KeyError()}, **options) == [[0, 1, 2], [0], [1], [2]]


def test_retries_halve_a_batch_that_was_not_full(test: MemoryApp) -> None:
    calls = run_numbers(test, 8, {5: KeyError()}, max_size=100, max_attempts=5)
    assert [len(call) for call in calls if 5 in call] == [8, 4, 2, 1, 1]


@pytest.mark.parametrize(
    ("error", "options", "runs"),
    [
        (OSError(), {"retry_on": ()}, 2),
        (OSError(), {"max_attempts": 1}, 1),
        (Fail("no"), {}, 1),
        (Retry(), {"max_attempts": 2}, 2),
    ],
)
def test_outage_adds_one_run_unless_the_task_decides(
    test: MemoryApp, error: Exception, options: dict[str, Any], runs: int
) -> None:
    calls = run_numbers(test, 4, dict.fromkeys(range(4), error), **options)
    assert sorted(number for call in calls for number in call) == sorted([0, 1, 2, 3] * runs)


def test_retried_dead_jobs_share_a_batch_again(test: MemoryApp) -> None:
    errors: dict[int, Exception] = {0: OSError(), 1: OSError()}
    calls = run_numbers(test, 2, errors, max_attempts=1)
    errors.clear()
    test.app.bulk().retry("state:dead", reset_attempts=True)
    test.drain()
    assert calls[-1] == [0, 1]


def test_sync_batch_can_have_a_timeout(test: MemoryApp) -> None:
    timed, untimed = test.app.batch_task(name="timed", timeout=60)(valid), test.app.batch_task(name="untimed")(valid)
    jobs = [timed.enqueue(1), untimed.options(timeout=60).enqueue(1)]
    test.drain()
    assert [job.status().state for job in jobs] == [JobState.COMPLETED] * 2
