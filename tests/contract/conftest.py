"""Exempts the transitions that are also written in C from sampling."""

import pytest

# The native module runs other code for these transitions. For the rest, it leaves the call to the same script.
_NATIVE_FOLDERS = ("ack", "claim", "enqueue")


def pytest_collectstart(collector: pytest.Collector) -> None:
    if isinstance(collector, pytest.Module) and collector.path.parent.name in _NATIVE_FOLDERS:
        collector.add_marker(pytest.mark.sample(one_in=1))
