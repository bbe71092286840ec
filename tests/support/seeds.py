"""Chooses the seeds of a differential test."""

import os
import random
from collections.abc import Sequence

import pytest


def choose_seeds(request: pytest.FixtureRequest, fixed: Sequence[int]) -> Sequence[int]:
    """Return the seeds that `ECHOMQ_TEST_SEEDS` names, as in `100:400` or `7`, new ones for `--explore`, or `fixed`."""
    if chosen := os.environ.get("ECHOMQ_TEST_SEEDS"):
        start, _, stop = chosen.partition(":")
        return range(int(start), int(stop or int(start) + 1))
    return random.sample(range(10**9), len(fixed)) if request.config.getoption("--explore") else fixed
