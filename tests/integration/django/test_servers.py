"""A project whose server is missing, or can evict jobs, fails at the enqueue and stores nothing."""

import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

# Prints the distinct outcomes of all ways to enqueue, and then how many notes and rows of the outbox were committed.
ENQUEUES = """
from contextlib import nullcontext
from django.db import connection, transaction
from demo.models import Note
from demo.tasks import write
from echomq.errors import ValidationError

outcomes = set()
for block in (nullcontext, transaction.atomic):
    for enqueue in (write.enqueue, lambda text: write.enqueue_many([(text,)]), lambda text: write.node(text).enqueue()):
        try:
            with block():
                enqueue("job")
                Note.objects.create(text="order")
            outcomes.add("accepted")
        except ValidationError as error:
            outcomes.add(str(error))
print(*outcomes, sep="\\n")
with connection.cursor() as cursor:
    print(Note.objects.count(), cursor.execute("SELECT COUNT(*) FROM echomq_outbox").fetchone()[0])
"""


def migrate(project: Project) -> None:
    project.manage("migrate", "--run-syncdb")


def test_production_without_a_url_can_migrate_but_not_enqueue(project: Project) -> None:
    del project.environ["ECHOMQ_URL"]
    with (project.path / "settings.py").open("a") as file:
        file.write("INSTALLED_APPS.append('django.contrib.staticfiles')\n")
    project.configure(DEBUG=False, STATIC_URL="/static/", STATIC_ROOT="static")
    migrate(project)
    project.manage("collectstatic", "--noinput")
    error, stored = project.shell(ENQUEUES).splitlines()
    assert ("variable ECHOMQ_URL" in error, "ECHOMQ_EMBEDDED=1" in error, stored) == (True, True, "0 0")
    assert not (project.path / "home").exists()


def test_url_as_a_django_setting_is_refused_even_with_debug(project: Project) -> None:
    url = project.environ.pop("ECHOMQ_URL")
    project.configure(ECHOMQ_URL=url)
    error = project.manage("check", code=1)
    assert ("ECHOMQ['URL']" in error, url in error) == (True, False)
    without_integration = """
from django.conf import settings
from echomq import EchoMQ, errors
settings.configure(DEBUG=True, ECHOMQ_URL="redis://host")
try:
    EchoMQ().task_by_name("task").enqueue()
except errors.ValidationError as error:
    print(error)
"""
    assert "ECHOMQ = {'URL': ...}" in project.python("-c", without_integration)
    project.configure(ECHOMQ={"URL": url})
    migrate(project)
    assert project.shell(ENQUEUES).splitlines()[0] == "accepted"


def test_debug_needs_no_worker(project: Project) -> None:
    del project.environ["ECHOMQ_URL"]
    assert project.shell("from demo.tasks import write; print(write.enqueue('').is_new)").endswith("True")
    assert "JOB" in project.manage("echomq", "job", "add", "default", "--raw", "{}")


@pytest.mark.parametrize("has_outbox", [True, False])
def test_eviction_is_refused_before_the_commit(project: Project, valkey: RealServer, has_outbox: bool) -> None:
    migrate(project)
    project.configure(ECHOMQ={"OUTBOX_DATABASES": ["default"] if has_outbox else []})
    valkey.execute("CONFIG", "SET", "maxmemory", "100mb", "maxmemory-policy", "allkeys-lru")
    error, stored = project.shell(ENQUEUES).splitlines()
    assert ("allkeys-lru" in error, stored) == (True, "0 0")


def test_relay_sends_accepted_rows_to_a_server_that_evicts(project: Project, valkey: RealServer) -> None:
    migrate(project)
    valkey.stop()
    project.shell("from demo.tasks import write; write.enqueue('waited')")
    valkey.start()
    valkey.execute("CONFIG", "SET", "maxmemory", "100mb", "maxmemory-policy", "allkeys-lru")
    project.manage("echomq", "worker", "--single-process", "--burst")
    with EchoMQ(valkey.url) as app:
        assert app.jobs("default").counts()["completed"] == 1
