"""Retry delays computed by `Backoff`."""

from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq._utils.validation import to_ms
from echomq.engine.tasks.retry import Backoff
from echomq.errors import InvalidOptionError
from tests.support.fakes import FixedRandom


@pytest.mark.parametrize(
    ("backoff", "attempt", "fraction", "delay_ms"),
    [
        (Backoff(jitter=0.0), 1, 0.9, 1_000),
        (Backoff(jitter=0.0), 2, 0.9, 2_000),
        (Backoff(jitter=0.0), 10, 0.9, 512_000),
        (Backoff(jitter=0.0), 11, 0.9, 900_000),
        (Backoff(jitter=0.0), 10_000, 0.9, 900_000),
        (Backoff(), 1, 0.0, 500),
        (Backoff(), 1, 0.5, 750),
        (Backoff(jitter=1.0), 3, 0.0, 0),
        (Backoff(jitter=1.0), 3, 0.25, 1_000),
        (Backoff(initial=0.1, maximum=1, factor=3.0, jitter=0.0), 3, 0.0, 900),
        (Backoff.fixed(0.7), 1, 0.3, 700),
        (Backoff.fixed(0.7), 9, 0.3, 700),
        (Backoff.fixed(1, jitter=0.5), 9, 0.5, 750),
        (Backoff.fixed(0), 4, 0.3, 0),
    ],
)
def test_delay(backoff: Backoff, attempt: int, fraction: float, delay_ms: int) -> None:
    assert backoff.delay_ms(attempt, FixedRandom(fraction)) == delay_ms


@given(
    st.builds(
        Backoff,
        initial=st.floats(0, 10),
        maximum=st.integers(10, 2**53 // 1000),
        factor=st.floats(1.0, 100.0),
        jitter=st.floats(0.0, 1.0),
    ),
    st.integers(-5, 10**9),
    st.floats(0.0, 1.0, exclude_max=True),
)
def test_delay_is_an_integer_within_bounds(backoff: Backoff, attempt: int, fraction: float) -> None:
    delay_ms = backoff.delay_ms(attempt, FixedRandom(fraction))
    assert isinstance(delay_ms, int)
    assert 0 <= delay_ms <= to_ms("maximum", backoff.maximum)


def test_timedelta_is_equivalent_to_seconds() -> None:
    assert Backoff(initial=timedelta(seconds=2), maximum=timedelta(minutes=1)) == Backoff(initial=2, maximum=60)


@pytest.mark.parametrize(
    "values",
    [{"initial": -1}, {"initial": 5, "maximum": 4}, {"factor": 0.9}, {"factor": float("nan")}, {"jitter": 1.1}],
)
def test_rejects_values_out_of_range(values: dict[str, Any]) -> None:
    with pytest.raises(InvalidOptionError):
        Backoff(**values)
