"""The API takes numpy's numbers wherever it takes a number, and keeps them as plain ones."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from echomq import Backoff, Context, EchoMQ, Limit, Rate, Snooze, WorkerOptions
from echomq.connector.options import ConnectionOptions, Durability
from echomq.errors import InvalidOptionError
from echomq.features.admin.search.filters import JobFilter
from echomq.protocol.timing.misfire import MisfirePolicy
from echomq.testing import memory_app

INTEGER: Any = np.int64(2)
HALF: Any = np.float32(0.5)


@pytest.mark.parametrize("number", [np.float16(0.5), np.float32(0.5), np.float64(0.5), np.int64(1), np.array(0.5)])
def test_progress(number: Any) -> None:
    app, seen = EchoMQ(), []

    @app.task
    def report(ctx: Context) -> None:
        ctx.progress(number)
        seen.append(job.status().fraction)

    with memory_app(app) as test:
        job = report.enqueue()
        test.drain()
    assert seen == [number]


def test_yielded_progress() -> None:
    app, seen = EchoMQ(), []

    @app.task
    async def report() -> Any:
        yield HALF
        seen.append((await job.astatus()).fraction)

    with memory_app(app) as test:
        job = report.enqueue()
        test.drain()
    assert seen == [0.5]


def test_options_of_an_application_a_task_and_a_job() -> None:
    app = EchoMQ(shards={"default": INTEGER}, max_payload_bytes=INTEGER * 10_000)
    limit = Limit(
        concurrency=INTEGER, rate=Rate(INTEGER, HALF, INTEGER), cost="tokens", cost_quota="10/m", per_lane=True
    )

    @app.task(priority=INTEGER, max_attempts=INTEGER, timeout=HALF * 100, backoff=HALF, limit=limit, version=INTEGER)
    def embed(ctx: Context, tokens: int) -> int:
        if ctx.attempt == 1:
            raise RuntimeError
        ctx.sleep("rest", HALF)
        return tokens

    with memory_app(app) as test:
        app.jobs("default").set_limits(concurrency=INTEGER, max_backlog=INTEGER * 5)
        app.lanes("default").set_weight(INTEGER, INTEGER)
        options = embed.options(delay=HALF, priority=INTEGER, lane=INTEGER, max_attempts=INTEGER, unique_key=INTEGER)
        job = options.enqueue(tokens=INTEGER)
        assert len(app.inspector().series(minutes=INTEGER)) == 2
        test.run_for(INTEGER * 5, raise_errors=False)
        assert job.result(timeout=HALF) == 2


@pytest.mark.parametrize(
    "create",
    [
        lambda count, half: Backoff(initial=half, maximum=count, factor=count, jitter=half),
        lambda count, half: Limit(concurrency=count, rate=Rate(count, half, count)),
        lambda count, half: WorkerOptions(concurrency=count, lease=half, queue_concurrency={"mail": count}),
        lambda count, _: (ConnectionOptions(max_in_flight=count), Durability("replicated", replicas=count).replicas),
        lambda count, _: MisfirePolicy.all(max_catch_up=count),
        lambda count, half: JobFilter(min_attempts=count, min_age=half),
        lambda _, half: Snooze(half).delay_ms,
    ],
)
def test_objects_keep_plain_numbers(create: Callable[[Any, Any], object]) -> None:
    assert repr(create(INTEGER, HALF)) == repr(create(2, 0.5))


@pytest.mark.parametrize(
    "value", [True, np.True_, np.timedelta64(1, "ns"), np.complex64(1), np.array([1]), np.float32("nan")]
)
@pytest.mark.parametrize("create", [Snooze, Rate, lambda value: Backoff(jitter=value)])
def test_other_values_are_rejected(create: Callable[[Any], object], value: object) -> None:
    with pytest.raises(InvalidOptionError):
        create(value)


def test_float_is_not_an_integer() -> None:
    with pytest.raises(InvalidOptionError):
        Rate(HALF * 4)
