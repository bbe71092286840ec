"""`echomq job debug` with a Celery application."""

import sys
from decimal import Decimal
from pathlib import Path
from types import ModuleType

import pytest
from celery import Celery

from echomq._utils.errors import InvalidAppError
from echomq.supervisor.worker_process.loader import import_target
from tests.support.celery import celery_project
from tests.support.search import find_jobs
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.tripwire import Tripwire


@pytest.mark.slow
def test_task_gets_its_request_and_changes_neither_job_nor_result(server: RealServer) -> None:
    server.execute("FLUSHALL")
    with celery_project(server) as project:
        result = project.celery.send_task("charge", [Decimal(5)], compression="gzip")
        (job,) = find_jobs(project.mq, "queue:celery")
        with project.run("-m", "echomq", "job", "debug", "celery", result.id, "--app", "debugged:app", "--yes") as run:
            assert run.process.wait(WAIT_TIMEOUT_S) == 1
            assert f"ValueError: {result.id} got Decimal('5')" in run.log
            assert "The next charge is PENDING" in run.log
        assert (find_jobs(project.mq, "queue:celery"), result.state) == ([job], "PENDING")


@pytest.mark.slow
@pytest.mark.parametrize("accepted", ["json", "pickle"])
def test_message_is_only_unpickled_if_celery_accepts_that(server: RealServer, tmp_path: Path, accepted: str) -> None:
    server.execute("FLUSHALL")
    tripwire = Tripwire(tmp_path / "unpickled")
    with celery_project(server) as project:
        task_id = project.celery.send_task("charge", [tripwire], serializer="pickle").id
        command = f"-m echomq job debug celery {task_id} --app debugged:app --yes".split()
        with project.run(*command, accept_content=["json", accepted]) as run:
            run.process.wait(WAIT_TIMEOUT_S)
    assert tripwire.path.exists() == (accepted == "pickle")


def test_module_without_an_attribute_gets_a_suggestion(monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("proj")
    vars(module)["celery_app"] = Celery(set_as_current=False)
    monkeypatch.setitem(sys.modules, "proj", module)
    monkeypatch.setattr(sys, "path", [*sys.path])
    with pytest.raises(InvalidAppError, match="did you mean proj:celery_app"):
        import_target("proj")
