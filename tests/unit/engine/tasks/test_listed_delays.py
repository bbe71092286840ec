"""A list of delays as the `backoff` option."""

from datetime import timedelta
from itertools import pairwise
from typing import Any

import pytest

from echomq import Context, EchoMQ, WorkerOptions
from echomq.contrib.django.task_options import MergedOptions
from echomq.errors import InvalidOptionError
from echomq.testing import memory_app

LISTED = [5, timedelta(minutes=5), 1800]


def measure_delays(own: Any = None, *, defaults: Any = None, worker: Any = None, step: Any = None) -> list[float]:
    """Run a job that always fails until it is dead, and return the seconds between its calls."""
    times: list[float] = []
    with memory_app(EchoMQ(task_defaults=defaults)) as test:

        def fail() -> None:
            times.append(test.clock.unix_ms() / 1000)
            raise OSError

        @test.app.task(name="flaky", **own or {})
        def flaky(ctx: Context) -> None:
            return fail() if step is None else ctx.options(**step).step("call", fail)

        flaky.enqueue()
        test.run_for(timedelta(days=1), raise_errors=False, options=WorkerOptions(**worker or {}))
    return [round(later - earlier) for earlier, later in pairwise(times)]


@pytest.mark.parametrize("place", ["own", "defaults", "worker", "step"])
def test_last_delay_repeats(place: str) -> None:
    assert measure_delays(**{place: {"backoff": LISTED, "max_attempts": 5}}) == [5, 300, 1800, 1800]


@pytest.mark.parametrize(("listed", "inherited"), [("own", "defaults"), ("own", "worker"), ("step", "own")])
def test_inherited_limit_grows_to_reach_each_delay(listed: str, inherited: str) -> None:
    assert measure_delays(**{listed: {"backoff": tuple(LISTED)}, inherited: {"max_attempts": 2}}) == [5, 300, 1800]


def test_own_limit_cuts_an_inherited_list() -> None:
    assert measure_delays({"max_attempts": 2}, defaults={"backoff": LISTED}) == [5]


def test_django_merges_a_list_and_a_limit_in_the_same_way() -> None:
    listed: dict[str, Any] = {"backoff": LISTED}
    limit: dict[str, Any] = {"max_attempts": 2}
    for own, defaults, delays in [(listed, limit, [5, 300, 1800]), (limit, listed, [5])]:
        assert measure_delays(MergedOptions(lambda: None, own, defaults, takes_context=False).for_task) == delays


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"backoff": LISTED, "max_attempts": 3}, "max_attempts"),
        *(({"backoff": value}, "backoff") for value in ([], [-1], [[1]], ["5"], "5", b"5", [1] * 1001)),
    ],
)
def test_invalid_list_is_refused(options: Any, name: str) -> None:
    for declare in (lambda: EchoMQ(task_defaults=options), lambda: WorkerOptions(**options)):
        with pytest.raises(InvalidOptionError) as caught:
            declare()
        assert caught.value.name == name
