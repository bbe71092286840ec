"""The pytest plugin with which the last release's own tests run. `tools` is the release's package here."""

from collections.abc import Generator

import pytest

from tests.upgrade.last_release.steps import STEPS, Step
from tools import site_pages

# Read the generated pages as the release wrote them. Rendering them here would describe the current code.
site_pages.read_page = lambda path: (site_pages.DOCS / path).read_text("utf-8")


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
