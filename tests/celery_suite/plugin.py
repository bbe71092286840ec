"""The pytest plugin for Celery's tests. It records the outcomes."""

import gc
from functools import partial, partialmethod
from pathlib import Path
from typing import Final

import pytest
from celery.app.control import Inspect
from celery.contrib.testing import worker

from tests.support.subprocesses import WAIT_TIMEOUT_S

_outcomes: Final[dict[str, list[bool]]] = {}


def pytest_configure() -> None:
    worker.start_worker = partial(
        worker.start_worker, ping_task_timeout=WAIT_TIMEOUT_S, shutdown_timeout=WAIT_TIMEOUT_S
    )
    # After each test, Celery asks whether the worker is idle, and would wait a second for more replies than the one.
    Inspect.__init__ = partialmethod(Inspect.__init__, limit=1, timeout=WAIT_TIMEOUT_S)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if "subscription" in item.name:  # Collecting the results of earlier tests would unsubscribe them meanwhile.
        gc.collect()


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record a test if its set-up, its call, its subtests and its teardown have all passed."""
    outcomes = _outcomes.setdefault(report.nodeid, [])
    outcomes.append(report.passed and not hasattr(report, "wasxfail"))
    if report.when == "teardown" and all(outcomes):
        with Path("passed.txt").open("a") as file:
            print(report.nodeid, file=file)
