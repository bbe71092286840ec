"""`echomq job debug` with a Celery application."""

from decimal import Decimal

import pytest

from tests.support.celery import celery_project
from tests.support.search import find_jobs
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S


@pytest.mark.slow
def test_task_gets_its_request_and_changes_neither_job_nor_result(server: RealServer) -> None:
    server.execute("FLUSHALL")
    with celery_project(server) as project:
        result = project.celery.send_task("charge", [Decimal(5)], compression="gzip")
        (job,) = find_jobs(project.mq, "queue:celery")
        with project.run("-m", "echomq", "job", "debug", "celery", result.id, "--app", "debugged:app", "--yes") as run:
            assert run.process.wait(WAIT_TIMEOUT_S) == 1
            assert f"ValueError: {result.id} got Decimal('5')" in run.log
        assert (find_jobs(project.mq, "queue:celery"), result.state) == ([job], "PENDING")
