"""Tests for the backoff used by reconnects and other internal retry loops."""

import pytest

from echomq._utils.backoff import ExponentialBackoff, backoff_delay_ms
from tests.support.fakes import FixedRandom


@pytest.mark.parametrize(
    ("attempt", "base"), [(0, 100), (1, 200), (2, 400), (3, 800), (4, 1600), (5, 2000), (99, 2000)]
)
def test_doubles_up_to_maximum(attempt: int, base: float) -> None:
    assert backoff_delay_ms(attempt, FixedRandom(0.0)) == base


def test_adds_up_to_50_percent_jitter() -> None:
    assert backoff_delay_ms(0, FixedRandom(0.5)) == 125
    assert backoff_delay_ms(99, FixedRandom(0.999999)) == pytest.approx(3000, abs=0.1)


def test_bounds_are_configurable() -> None:
    assert [backoff_delay_ms(attempt, FixedRandom(0), initial_ms=1, max_ms=3) for attempt in range(4)] == [1, 2, 3, 3]


def test_retries_immediately_then_doubles_delay_up_to_maximum() -> None:
    backoff = ExponentialBackoff(FixedRandom(0.0), initial_ms=20, max_ms=100, immediate_retries=2)
    assert [backoff.next_delay_ms() for _ in range(7)] == [0, 0, 20, 40, 80, 100, 100]
    backoff.reset()
    assert [backoff.next_delay_ms() for _ in range(3)] == [0, 0, 20]
