"""The transactional outbox in a Django project. The feature's own tests cover what the integrations share."""

import json

import django
import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APPS = ["demo", "echomq.contrib.django", "echomq.contrib.django.outbox", *["django_tasks"] * (django.VERSION < (6,))]
ENQUEUE = """
from django.db import transaction
from demo.tasks import write
with transaction.atomic():
    print(write.enqueue("a").job_id)
"""
MIGRATE = """
from django.core.management import call_command
call_command("makemigrations", "echomq", check=True, dry_run=True, verbosity=0)
for alias in {aliases}:
    call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
"""


def test_transactions_on_several_databases(project: Project) -> None:
    databases = {
        alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{alias}.sqlite3"}
        for alias in ("default", "other", "legacy")
    }
    project.configure(INSTALLED_APPS=APPS, DATABASES=databases, ECHOMQ={"OUTBOX_DATABASES": ["default", "other"]})
    project.shell(MIGRATE.format(aliases=["default", "other"]) + "import cases.outbox; cases.outbox.main()")


def test_burst_worker_runs_a_job_that_was_enqueued_during_an_outage(project: Project, valkey: RealServer) -> None:
    project.configure(INSTALLED_APPS=APPS)
    valkey.kill()

    output = project.shell(MIGRATE.format(aliases=["default"]) + ENQUEUE)
    [row] = json.loads(project.manage("echomq", "outbox", "list", "--json"))["jobs"]
    assert row["job_id"] in output
    valkey.start()
    project.manage("echomq", "worker", "--burst", "--single-process")

    with EchoMQ(valkey.url) as app:
        assert app.task_by_name("demo.tasks.write").handle(row["job_id"]).result(0)[0] == 1
