"""How many jobs a pool that does not grow claims beyond its processes."""

from unittest import mock

import pytest

from echomq.features.task_processes.scaler import Scaler, ScalingOptions
from echomq.features.task_processes.scaling import Cap


@pytest.mark.parametrize(
    ("has_short_jobs", "waiting", "expected"), [(True, 0, 8), (True, 2, 8), (True, 3, 0), (False, 0, 1), (False, 3, 1)]
)
def test_short_jobs_are_claimed_together_once_the_line_is_low(
    has_short_jobs: bool, waiting: int, expected: int
) -> None:
    scaler = Scaler(mock.Mock(waiting_tasks=["resize"] * waiting), ScalingOptions(), None)
    scaler.cap = Cap.CPUS

    assert scaler.lookahead(2, has_short_jobs=has_short_jobs) == expected
