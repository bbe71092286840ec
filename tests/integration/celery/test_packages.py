"""Unmodified third-party Celery packages. They patch globals, so the producer runs in a subprocess too."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.celery import PROJECT, celery_project
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("packages")


@pytest.fixture(scope="module")
def output(server: RealServer, directory: Path) -> Any:
    """Run the tasks, and return what their producer has printed."""
    with celery_project(server) as project, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PROJECT_DIRECTORY", str(directory))
        patch.setenv("CELERY_SETTINGS", json.dumps(project.settings))
        run_python(str(PROJECT / "packages.py"), "migrate")
        options = {"app": "with_sentry:mq"}
        with project.worker(target="packages:app", worker_concurrency=1, broker_transport_options=options):
            (line,) = run_python(str(PROJECT / "packages.py"), "send")
            jobs = project.mq.jobs("celery")
            wait_until(lambda: not any(jobs.counts(["pending", "active"]).by_name.values()))
    return json.loads(line)


def read(directory: Path, name: str) -> list[Any]:
    return [json.loads(line) for path in directory.glob(f"{name}-*.jsonl") for line in path.read_text().splitlines()]


def test_django_celery_results_stores_results_and_failures(output: Any) -> None:
    added, failed = output["rows"]["add"], output["rows"]["fail"]
    assert (added["task_name"], added["status"], added["result"]) == ("add", "SUCCESS", "5")
    assert json.loads(added["task_args"]) == "(2, 3)"
    assert added["worker"].startswith("celery@")
    assert failed["status"] == "FAILURE"
    assert "ValueError: no stock" in failed["traceback"]


def test_django_celery_results_counts_a_chord(output: Any) -> None:
    assert output["rows"]["chord"]["result"] == "12"


def test_task_process_has_the_tasks_that_djangos_system_checks_import(output: Any) -> None:
    assert output["rows"]["from_views"]["result"] == '"found"'


def test_django_celery_email_sends_from_the_worker(output: Any, directory: Path) -> None:
    assert output["rows"]["mail"]["result"] == "1"
    (message,) = (directory / "mail").iterdir()
    assert "Subject: Your order" in message.read_text()


def test_sentry_reports_a_failure_once_in_the_producers_trace(output: Any, directory: Path) -> None:
    (event,) = read(directory, "sentry")
    (exception,) = event["exception"]["values"]
    assert (exception["type"], exception["mechanism"]["type"]) == ("ValueError", "celery")
    assert event["tags"]["celery_task_id"] == output["rows"]["fail"]["task_id"]
    assert event["contexts"]["trace"]["trace_id"] == output["sentry_trace"]


@pytest.mark.parametrize(("task", "status"), [("add", "UNSET"), ("fail", "ERROR")])
def test_opentelemetry_links_a_run_to_its_producer(output: Any, directory: Path, task: str, status: str) -> None:
    task_id = output["rows"][task]["task_id"]
    spans = {
        span["name"]: span
        for span in read(directory, "spans")
        if span["attributes"].get("messaging.message.id") == task_id
    }
    sent, ran = spans[f"apply_async/{task}"], spans[f"run/{task}"]
    assert ran["parent_id"] == sent["context"]["span_id"]
    assert ran["status"]["status_code"] == status
