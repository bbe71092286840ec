"""Tests for the stateful backoff used by internal retry loops."""

from echomq._utils.backoff import ExponentialBackoff
from tests.support.fakes import FixedRandom


def test_retries_immediately_then_doubles_delay_up_to_maximum() -> None:
    backoff = ExponentialBackoff(FixedRandom(0.0), initial_ms=20, max_ms=100, immediate_retries=2)
    assert [backoff.next_delay_ms() for _ in range(7)] == [0, 0, 20, 40, 80, 100, 100]
    backoff.reset()
    assert [backoff.next_delay_ms() for _ in range(3)] == [0, 0, 20]
