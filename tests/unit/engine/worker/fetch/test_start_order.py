"""Which waiting job gets a free slot while lanes compete. Each letter is a job of that lane."""

from typing import Any
from unittest.mock import Mock

import pytest

from echomq.engine.worker.fetch.start_order import StartOrder


def make_jobs(lanes: str, seconds: float = 0) -> list[Any]:
    return [Mock(lane=lane, worker_time=seconds) for lane in lanes]


@pytest.mark.parametrize(
    ("running", "waiting", "expected"),
    [("", "aab", 0), ("abb", "aab", 0), ("aaa", "aab", 2), ("aaabbb", "abc", 2), ("aaab", "aa", 0)],
)
def test_lane_with_over_an_equal_part_is_overtaken(running: str, waiting: str, expected: int) -> None:
    jobs = make_jobs(waiting)
    assert StartOrder(jobs, make_jobs(running), dict.fromkeys(jobs, 10)).pop() is jobs[expected]


@pytest.mark.parametrize(("charges_ms", "expected"), [([500, 10, 10, 10], 0), ([10, 10, 500, 10], 3)])
def test_long_job_keeps_its_place_but_does_not_overtake_its_lane(charges_ms: list[int], expected: int) -> None:
    jobs = make_jobs("abac")
    assert StartOrder(jobs, make_jobs("aaabbb"), dict(zip(jobs, charges_ms, strict=True))).pop() is jobs[expected]


@pytest.mark.parametrize(
    ("ended", "waiting", "seconds", "released"),
    [("b", "aa", 1, 2), ("b", "aa", 0.01, 0), ("b", "aab", 1, 0), ("a", "aa", 1, 0)],
    ids=["slow", "as expected", "another lane can start", "its own slot"],
)
def test_releases_only_a_slow_lane_that_would_gain_a_slot(
    ended: str, waiting: str, seconds: float, released: int
) -> None:
    jobs = make_jobs(waiting)
    order = StartOrder(jobs, make_jobs("aaab", seconds), dict.fromkeys(jobs, 10))
    order.record_end(ended_job := Mock(lane=ended))
    assert order.jobs_to_release(ended_job) == jobs[:released]
