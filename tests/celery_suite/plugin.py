"""The pytest plugin for Celery's tests. It records the outcomes, and replaces the worker if the broker is echomq."""

import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partialmethod
from pathlib import Path
from typing import Any, Final

import pytest
from celery import Celery
from celery.app.control import Inspect
from celery.contrib.testing import tasks, worker

from tests.support.subprocesses import WAIT_TIMEOUT_S

_start_stock_worker: Final = worker.start_worker
_outcomes: Final[dict[str, list[bool]]] = {}


def pytest_configure() -> None:
    worker.start_worker = _start_worker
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


@contextmanager
def _start_worker(app: Celery, **options: Any) -> Iterator[object]:
    if not app.conf.broker_transport:
        with _start_stock_worker(app, ping_task_timeout=WAIT_TIMEOUT_S, **options) as started:
            yield started
        return
    names = ("broker_transport", "broker_url", "result_backend", "result_extended", "task_create_missing_queues")
    environ = os.environ | {"CELERY_SETTINGS": json.dumps({name: app.conf[name] for name in names})}
    command = [sys.executable, "-m", "echomq", "worker", "tests.celery_suite.application:app"]
    with (
        Path("worker.log").open("wb") as log,
        subprocess.Popen(command, env=environ, stdout=log, stderr=log) as process,
    ):
        try:
            tasks.ping.delay().get(WAIT_TIMEOUT_S)
            yield process
        finally:
            process.kill()
