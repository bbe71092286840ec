"""Tests for the validation and unit conversion of worker options."""

from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest

from echomq.errors import InvalidOptionError
from echomq.worker import WorkerOptions


@pytest.mark.parametrize(
    "values",
    [
        {"concurrency": 0},
        {"concurrency": 10_001},
        {"concurrency": True},
        {"lease": 0.299},
        {"lease": timedelta(days=8)},
        {"lease": None},
        {"poll_interval": 0},
        {"max_attempts": 0},
        {"max_crashes": 0},
        {"maintenance_batch_size": 1_001},
        {"shutdown_timeout": -1},
        {"result_ttl": 0},
        {"backoff": "5"},
    ],
)
def test_invalid_value_raises_error_naming_the_option(values: dict[str, object]) -> None:
    with pytest.raises(InvalidOptionError) as caught:
        WorkerOptions(**values)  # type: ignore[arg-type]
    assert caught.value.name == next(iter(values))


def test_defaults_are_valid() -> None:
    assert WorkerOptions().concurrency == 10


def test_default_retries_start_within_seconds_and_span_an_hour_with_any_jitter() -> None:
    options = WorkerOptions()
    shortest, longest = (
        [
            options.retry_backoff.delay_ms(attempt, Mock(fraction=Mock(return_value=x)))
            for attempt in range(1, options.max_attempts)
        ]
        for x in (0.0, 1.0)
    )
    assert sum(shortest) >= 3_600_000
    assert sum(longest[:3]) <= 10_000


def test_durations_are_converted_to_milliseconds() -> None:
    options = WorkerOptions(lease=1.5, result_ttl=timedelta(minutes=1), failover_grace=None)
    assert (options.lease_ms, options.result_ttl_ms, options.failover_grace_ms) == (1_500, 60_000, None)
    assert replace(options, lease=2).lease_ms == 2_000
