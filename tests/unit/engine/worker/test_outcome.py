"""Tests for choosing the acknowledgement of a finished attempt."""

import pytest

from echomq.engine.tasks.retry import Backoff, RetryPolicy
from echomq.engine.worker.attempt.outcome import (
    RetryAction,
    RetryDefaults,
    action_for_error,
)
from tests.support.fakes import FixedRandom


@pytest.mark.parametrize(("attempt", "delay_ms"), [(1, 1_000), (3, 4_000), (99, 900_000)])
def test_empty_policy_uses_worker_defaults(attempt: int, delay_ms: int) -> None:
    defaults = RetryDefaults(4, Backoff(jitter=0))
    action = action_for_error(ValueError("boom"), RetryPolicy(), defaults, attempt=attempt, rng=FixedRandom(0.5))
    assert action == RetryAction(delay_ms, 4, "ValueError: boom")
