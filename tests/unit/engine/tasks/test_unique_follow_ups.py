"""A unique job that enqueues its own task."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from echomq import BatchItem, EchoMQ, Task, Unique
from echomq.errors import UsageError
from echomq.testing import MemoryApp, memory_app


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(shards={"sharded": 3})) as test:
        yield test


@pytest.fixture(params=["sync", "async", "many"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def define(
    app: EchoMQ, kind: str, runs: list[int], call: dict[str, Any], step: int = 0, **options: Any
) -> Task[..., None]:
    """Return a task whose odd runs enqueue it again, with the options `call` and `step` added to the argument."""

    def poll(number: int) -> None:
        runs.append(number)
        if len(runs) % 2 and kind == "many":
            task.enqueue_many([task.options(**call).message(number + step)])
        elif len(runs) % 2:
            task.options(**call).enqueue(number + step)

    async def apoll(number: int) -> None:
        runs.append(number)
        if len(runs) % 2:
            await task.options(**call).aenqueue(number + step)

    function: Any = apoll if kind == "async" else poll
    task: Task[..., None] = app.task(**{"unique": True, "max_attempts": 1, **options})(function)
    return task


@pytest.mark.parametrize(
    ("options", "first", "call"),
    [
        ({}, {}, {"delay": 1}),
        ({}, {}, {"at": datetime(2100, 1, 1, tzinfo=UTC)}),
        ({"queue": "sharded"}, {}, {"delay": 1}),
        ({"unique": Unique(until="started", period=60)}, {}, {"delay": 1}),
        ({"unique": None}, {"unique_key": "k"}, {"unique_key": "k", "delay": 1}),
    ],
)
def test_delayed_duplicate_raises(test: MemoryApp, kind: str, options: Any, first: Any, call: Any) -> None:
    job = define(test.app, kind, [], call, max_attempts=20, **options).options(**first).enqueue(1)
    with pytest.raises(UsageError, match="Snooze"):
        test.drain()
    assert job.status().state == "dead"


@pytest.mark.parametrize(
    ("options", "first", "call", "step"),
    [
        ({}, {}, {}, 1),
        ({}, {}, {"unique": False}, 0),
        ({}, {}, {"lane": "other"}, 0),
        ({}, {"unique": False}, {}, 0),
        ({"unique": Unique(until="started")}, {}, {}, 0),
        ({"unique": Unique(debounce=1)}, {}, {}, 0),
    ],
)
def test_follow_up_that_is_no_duplicate_runs(
    test: MemoryApp, kind: str, options: Any, first: Any, call: Any, step: int
) -> None:
    runs: list[int] = []
    define(test.app, kind, runs, {"delay": 1, **call}, step, **options).options(**first).enqueue(1)
    test.run_for(5)
    assert runs == [1, 1 + step]


def test_duplicate_without_a_delay_is_dropped_and_logged_once(
    test: MemoryApp, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    runs: list[int] = []
    define(test.app, kind, runs, {}).enqueue_many([(1,), (2,), (3,)])
    test.run_for(5)
    assert runs == [1, 2, 3]
    assert sum("Snooze" in message for message in caplog.messages) == 1


def test_duplicate_of_any_job_of_a_batch_raises(test: MemoryApp) -> None:
    @test.app.batch_task(max_size=2, max_wait=1, unique=True, max_attempts=1)
    def poll(items: list[BatchItem[int]]) -> None:
        poll.options(delay=1).enqueue(items[-1].value)

    poll.enqueue(1)
    poll.enqueue(2)
    with pytest.raises(UsageError, match="Snooze"):
        test.drain()
