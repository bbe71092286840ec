"""Stopping a thread depends on the interpreter's internals, so the sample on the newest Python has all these tests."""

import pytest


def pytest_collectstart(collector: pytest.Collector) -> None:
    if isinstance(collector, pytest.Module):
        collector.add_marker(pytest.mark.sample(one_in=1))
