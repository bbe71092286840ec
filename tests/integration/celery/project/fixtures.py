"""An application's own test, with Celery's fixtures."""

import json
import os

import pytest


@pytest.fixture(scope="session")
def celery_config():
    return json.loads(os.environ["CELERY_SETTINGS"])


@pytest.fixture(scope="session")
def celery_worker_parameters():
    return {"ping_task_timeout": 120, "shutdown_timeout": 120}


def test_task_that_is_defined_in_the_test(celery_app, celery_worker):
    seen = []

    @celery_app.task
    def double(value):
        seen.append(value * 2)

    celery_worker.reload()
    double.delay(21).get(120)
    assert seen == [42]
