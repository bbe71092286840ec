"""Tests for the garbage collector settings of a worker process."""

import gc

import pytest

from echomq.supervisor.worker_process.main import _tune_garbage_collector

pytestmark = pytest.mark.usefixtures("refreeze_gc")


@pytest.mark.parametrize(("before", "after"), [(700, 900), (0, 0)], ids=["enabled", "disabled"])
def test_threshold_grows_and_objects_are_frozen_until_exit(before: int, after: int) -> None:
    original = gc.get_threshold()
    gc.set_threshold(before)
    try:
        with _tune_garbage_collector(10, is_fork=False):
            assert gc.get_threshold() == (after, *original[1:])
            assert gc.get_freeze_count() > 0
        assert gc.get_freeze_count() == 0
    finally:
        gc.set_threshold(*original)
