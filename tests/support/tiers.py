"""Keeps the tests that start interpreters or deployments out of `make test`. See tests/README.md for the tiers."""

import os
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

_SLOW_MARKERS = ("slow", "smoke", "extended", "postgres", "mariadb", "browser", "prometheus")
_SLOW_SERVER_OPTIONS = {"--cluster-enabled", "--sentinel"}
_started: list[str] = []


def _record_slow_start(event: str, details: tuple[Any, ...]) -> None:
    if event == "subprocess.Popen":
        program, arguments = os.fsdecode(details[0]), [str(argument) for argument in details[1]]
        if Path(program).parent == Path(sys.executable).parent or _SLOW_SERVER_OPTIONS.intersection(arguments):
            _started.append(" ".join(arguments)[:200])


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: starts processes or takes long; run by `make test-slow`")
    config.addinivalue_line("markers", "smoke: a slow test that `make test` runs, to cover its feature")
    sys.addaudithook(_record_slow_start)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Iterator[None]:
    _started.clear()
    yield


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
    """Exempt shared fixtures: many tests divide their cost, and which one comes first is random."""
    before = len(_started)
    value = yield
    if fixturedef.scope != "function":
        del _started[before:]
    return value


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    yield
    if _started and not any(item.get_closest_marker(name) for name in _SLOW_MARKERS):
        pytest.fail(f"Mark this test with @pytest.mark.slow. It started: {_started[0]}", pytrace=False)
