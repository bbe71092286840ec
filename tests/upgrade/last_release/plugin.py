"""The pytest plugin with which the last release's own tests run. `tests.docs` is the release's package here."""

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.docs import pages
from tests.support.subprocesses import wait_until
from tests.upgrade.last_release.steps import STEPS, Step

_running_worker = pages.running_worker


@contextmanager
def _started_worker(command: str, directory: Path, home: Path) -> Iterator[None]:
    """Wait for the worker, as a reader does who starts it in one terminal and goes on in another."""
    with _running_worker(command, directory, home):
        with EchoMQ(embedded=True, home=home) as app:
            wait_until(app.inspector().workers)
        yield


pages.running_worker = _started_worker


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--before-steps", action="store_true", help="expect the failures that the upgrade steps name")


def _unapplied_steps(item: pytest.Item) -> list[Step]:
    return [step for step in STEPS if item.nodeid in step.examples and item.config.getoption("--before-steps")]


def pytest_itemcollected(item: pytest.Item) -> None:
    for step in _unapplied_steps(item):
        item.add_marker(pytest.mark.xfail(reason=f"Upgrading: {step.title}", strict=True))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Do not let a step excuse a failure that has another cause."""
    report = yield
    if hasattr(report, "wasxfail"):
        output = report.longreprtext + report.capstderr
        if not any(step.error in output for step in _unapplied_steps(item)):
            report.outcome = "failed"
            del report.wasxfail
    return report
