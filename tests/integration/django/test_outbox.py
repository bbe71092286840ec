"""The transactional outbox in a Django project. The feature's own tests cover what the integrations share."""

import contextlib
import json
import sqlite3
from pathlib import Path

import django
import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project, run_outbox_cases, wait_until
from tests.support.postgres import Postgres
from tests.support.servers import RealServer, valkey_server

pytestmark = [pytest.mark.slow, pytest.mark.sample(one_in=1)]  # A fault here loses committed jobs.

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
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"}}
POSTGRESQL = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}


def count_rows(path: Path) -> int:
    with contextlib.closing(sqlite3.connect(path, timeout=60)) as connection:
        return int(connection.execute("SELECT COUNT(*) FROM echomq_outbox").fetchone()[0])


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


def test_deployments_that_share_a_database_run_their_own_jobs(project: Project, valkey: RealServer) -> None:
    commit = """
from django.db import transaction
from demo.tasks import write
for number in range(50):
    with transaction.atomic():
        write.enqueue("a")
"""
    project.configure(DATABASES={"default": SQLITE | {"NAME": "default.sqlite3"}})
    project.shell(MIGRATE)
    with valkey_server() as other_server, EchoMQ(other_server.url) as other, EchoMQ(valkey.url) as own:
        review_app = Project(project.path, other_server.url)
        review_app.environ["OVERRIDES"] = project.environ["OVERRIDES"]
        with review_app.worker("--single-process"):
            project.shell(commit)
            valkey.kill()
            project.shell(commit)
            review_app.shell(ENQUEUE)  # Its row is the last, so the review app's relay has seen the others.
            wait_until(lambda: count_rows(project.path / "default.sqlite3") == 100)
        valkey.start()
        project.manage("echomq", "worker", "--burst", "--single-process")
        review_app.manage("echomq", "worker", "--burst", "--single-process")

        assert [app.inspector().queue_info("default").completed for app in (own, other)] == [100, 1]


@pytest.mark.parametrize("flags", [[], ["--single-process"]])
def test_worker_without_a_url_needs_debug_or_the_embedded_server(project: Project, flags: list[str]) -> None:
    project.shell(MIGRATE + ENQUEUE)
    del project.environ["ECHOMQ_URL"]
    project.configure(DEBUG=False)

    refusal = project.manage("echomq", "worker", "--burst", *flags, code=2)
    assert all(cure in refusal for cure in ("ECHOMQ_URL", "ECHOMQ_EMBEDDED=1")), refusal
    project.environ["ECHOMQ_EMBEDDED"] = "1"
    assert "0 completed" in project.manage("echomq", "worker", "--burst", *flags)


@pytest.mark.parametrize("is_server_emptied", [False, True])
def test_unlisted_database_with_the_table_is_relayed_but_its_copy_is_not(
    project: Project, valkey: RealServer, is_server_emptied: bool
) -> None:
    names = {alias: f"{alias}.sqlite3" for alias in ("default", "other", "copy", "unmigrated")} | {"gone": "/no/file"}
    databases = {alias: SQLITE | {"NAME": name} for alias, name in names.items()}
    project.configure(DATABASES=databases | {"no_driver": {"ENGINE": "django.db.backends.oracle"}})
    killed_after_commit = """
import os
from django.db import transaction
from demo.tasks import write
call_command("migrate", database="other", verbosity=0, skip_checks=True)
with transaction.atomic("other"):
    transaction.on_commit(lambda: os._exit(0), "other")
    write.enqueue("a")
"""
    project.shell(MIGRATE + killed_after_commit)
    if is_server_emptied:
        valkey.execute("FLUSHALL")
    before = (project.path / "other.sqlite3").copy(project.path / "copy.sqlite3").read_bytes()

    log = project.manage("echomq", "worker", "--burst", "--single-process", "--skip-checks")

    assert ("1 completed" in log, "outbox" in log) == (True, False), log
    assert count_rows(project.path / "other.sqlite3") == 0
    assert (project.path / "copy.sqlite3").read_bytes() == before


def test_unused_databases_share_one_thread_until_one_gets_rows(project: Project) -> None:
    aliases = ["default", *(f"other{number}" for number in range(20))]
    project.configure(DATABASES={alias: SQLITE | {"NAME": f"{alias}.sqlite3"} for alias in aliases})
    program = """
import asyncio, threading
from django.db import transaction
from demo.tasks import write
from echomq import Worker
from echomq.contrib.django import app
call_command("migrate", database="other7", verbosity=0, skip_checks=True)

def count_threads():
    return sum(thread.name == "echomq-relay" for thread in threading.enumerate())

def commit():
    with transaction.atomic("other7"):
        write.enqueue("a")

async def main():
    async with Worker(app), asyncio.timeout(30):
        await (await write.aenqueue("started")).aresult()
        before = count_threads()
        await asyncio.to_thread(commit)
        while count_threads() == before:
            await asyncio.sleep(0.05)
        print(before, count_threads())

asyncio.run(main())
"""

    assert project.shell(MIGRATE + program).splitlines()[-1] == "2 3"


def test_calls_only_depend_on_an_unlisted_database_once_it_has_had_rows(project: Project) -> None:
    project.configure(DATABASES={alias: SQLITE | {"NAME": f"{alias}.sqlite3"} for alias in ("default", "other")})
    setup = """
import os
from django.db import connections, transaction
from cases.outbox import is_on_server, ordered
"""
    first = """
call_command("migrate", database="other", verbosity=0)
connections.close_all()
connections["other"].connect = connections.settings["other"]["NAME"] = None
assert is_on_server(ordered.enqueue(1))
del connections["other"].connect
connections.settings["other"]["NAME"] = "other.sqlite3"
with transaction.atomic("other"):
    transaction.on_commit(lambda: os._exit(0), "other")
    ordered.enqueue(2)
"""
    project.shell(MIGRATE + setup + first)

    assert project.shell(setup + "print(is_on_server(ordered.enqueue(3)))") == "False"
    assert count_rows(project.path / "other.sqlite3") == 2


@pytest.mark.postgres
def test_job_is_cancelled_while_the_table_is_locked_or_the_database_is_down(
    project: Project, postgres: Postgres
) -> None:
    project.environ |= postgres.environ
    project.configure(DATABASES={"default": POSTGRESQL})
    first, second = project.shell(MIGRATE + ENQUEUE + ENQUEUE).split()
    cancel = "from demo.tasks import write; print(write.handle({!r}).cancel())"

    with postgres.connect() as holder, holder.transaction():
        holder.execute("LOCK TABLE echomq_outbox")
        outputs = [project.shell("from django.db import connection; connection.connect(); " + cancel.format(first))]
    postgres.stop()
    outputs.append(project.shell(cancel.format(second)))

    assert [output.partition("(")[0] for output in outputs] == ["Cancelled"] * 2, outputs


@pytest.mark.postgres
def test_row_of_a_tenant_goes_to_the_table_that_workers_read(
    project: Project, postgres: Postgres, valkey: RealServer
) -> None:
    (tenants := project.path / "tenants").mkdir()
    (tenants / "__init__.py").touch()
    (tenants / "models.py").write_text(
        "from django_tenants.models import DomainMixin, TenantMixin\n"
        "class Tenant(TenantMixin): ...\n"
        "class Domain(DomainMixin): ...\n"
    )
    shared = ["django_tenants", "tenants", "demo", "echomq.contrib.django", "django.contrib.contenttypes"]
    project.environ |= postgres.environ
    project.configure(
        DATABASES={"default": POSTGRESQL | {"ENGINE": "django_tenants.postgresql_backend"}},
        DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
        INSTALLED_APPS=shared + ["django_tasks"] * (django.VERSION < (6,)),
        SHARED_APPS=shared,
        TENANT_APPS=["echomq.contrib.django"],
        TENANT_MODEL="tenants.Tenant",
        TENANT_DOMAIN_MODEL="tenants.Domain",
    )
    as_tenant = """
from django.db import connection
from tenants.models import Tenant
call_command("makemigrations", "demo", "tenants", verbosity=0)
call_command("migrate_schemas", verbosity=0)
(tenant := Tenant(schema_name="acme")).save(verbosity=0)
connection.set_tenant(tenant)
"""
    valkey.kill()
    project.shell("from django.core.management import call_command" + as_tenant + ENQUEUE)
    counts = "SELECT (SELECT COUNT(*) FROM acme.echomq_outbox), (SELECT COUNT(*) FROM public.echomq_outbox)"
    assert postgres.query(counts) == [(0, 1)]
    valkey.start()

    assert "1 completed" in project.manage("echomq", "worker", "--burst", "--single-process")
