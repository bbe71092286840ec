"""The transactional outbox in a Django project. The feature's own tests cover what the integrations share."""

import json

import django
import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project, run_outbox_cases
from tests.support.postgres import Postgres
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

MIGRATE = """
from django.core.management import call_command
call_command("migrate", run_syncdb=True, verbosity=0)
"""
ENQUEUE = """
from django.db import transaction
from demo.models import Note
from demo.tasks import write
with transaction.atomic():
    Note.objects.create(text="order")
    print(write.enqueue("a").job_id)
"""
POSTGRESQL = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}


def test_transactions_on_sqlite(project: Project) -> None:
    """The project also lists the package of the outbox in its applications."""
    apps = [
        "demo",
        "echomq.contrib.django",
        "echomq.contrib.django.outbox",
        *["django_tasks"] * (django.VERSION < (6,)),
    ]
    project.configure(INSTALLED_APPS=apps)
    run_outbox_cases(project, {"ENGINE": "django.db.backends.sqlite3", "NAME": "default.sqlite3"})


@pytest.mark.postgres
@pytest.mark.parametrize("has_outbox", [True, False])
def test_transactions_on_postgresql(project: Project, postgres: Postgres, has_outbox: bool) -> None:
    """The application's thread takes the only connection of the pool, and the outbox must not need another."""
    project.environ |= postgres.environ
    database = POSTGRESQL | {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
    run_outbox_cases(project, database, has_outbox=has_outbox)


def test_burst_worker_runs_a_job_that_was_enqueued_during_an_outage(project: Project, valkey: RealServer) -> None:
    valkey.kill()

    output = project.shell(MIGRATE + ENQUEUE)
    [row] = json.loads(project.manage("echomq", "outbox", "list", "--json"))["jobs"]
    assert row["job_id"] in output
    valkey.start()
    project.manage("echomq", "worker", "--burst", "--single-process")

    with EchoMQ(valkey.url) as app:
        assert app.task_by_name("demo.tasks.write").handle(row["job_id"]).result(0)[0] == 1


def test_worker_runs_jobs_and_reports_a_table_that_a_router_has_prevented(project: Project) -> None:
    router = "class Router:\n    def allow_migrate(self, db, app_label, **_):\n        return app_label == 'demo'\n"
    (project.path / "routers.py").write_text(router)
    project.configure(DATABASE_ROUTERS=["routers.Router"])

    producer_log = project.shell(MIGRATE + ENQUEUE + "from demo.tasks import chain\nchain.enqueue('from a task')")
    worker_log = project.manage("echomq", "worker", "--burst", "--single-process")

    assert "3 completed" in worker_log
    assert all("echomq_outbox does not exist" in log for log in (producer_log, worker_log))
