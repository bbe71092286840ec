"""Celery tasks in a Django project that has the transactional outbox."""

import contextlib
import sqlite3
from pathlib import Path

import pytest

from tests.integration.django.harness import Project
from tests.support.servers import valkey_server

pytestmark = pytest.mark.slow

APP = """
import os, signal
from celery import Celery

app = Celery("shop", broker_transport="echomq.contrib.celery:Transport", task_publish_retry=False)
app.conf.task_send_sent_event = True
app.conf.broker_transport_options = {"app": "echomq.contrib.django:app", "max_retries": 0}

@app.task(name="note")
def note(text):
    from demo.models import Note
    Note.objects.create(text=text)
    if Note.objects.count() == 3:
        os.kill(os.getpid(), signal.SIGTERM)
"""
PRODUCER = """
import contextlib
from django.core.management import call_command
from django.db import transaction
from kombu.exceptions import OperationalError
from shop import app, note

call_command("migrate", run_syncdb=True, verbosity=0)
with transaction.atomic():
    note.delay_on_commit("delay")
    note.apply_async_on_commit(["apply_async"])
    with transaction.atomic():
        note.delay_on_commit("savepoint")
        transaction.set_rollback(True)
    with contextlib.suppress(OperationalError):
        note.delay("at once")
note.delay_on_commit("no transaction")
app.conf.task_always_eager = True
with transaction.atomic():
    note.delay_on_commit("eager")
    transaction.get_connection().run_on_commit.pop()  # It has not run yet.
"""


def test_on_commit_methods_survive_an_outage(tmp_path: Path) -> None:
    with valkey_server(exclusive=True) as server:
        project = Project.copy(Path(__file__).parents[1] / "django" / "project", tmp_path, server.url)
        project.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        keys = ["k" * 32, "hash:" + "h" * 32]
        project.configure(ECHOMQ={"ENQUEUE_RETRY_TIMEOUT": 0, "ENCRYPTION_KEYS": keys})
        (project.path / "shop.py").write_text(f"{APP}\napp.conf.broker_url = {server.url!r}")
        server.kill()

        project.shell(PRODUCER)
        stored = (project.path / "default.sqlite3").read_bytes()
        assert b"encrypted" in stored
        assert b"no transaction" not in stored
        server.start()
        project.python("-m", "celery", "-A", "shop:app", "worker", "--pool=solo", "--without-mingle")

    with contextlib.closing(sqlite3.connect(project.path / "default.sqlite3")) as database:
        notes = database.execute("SELECT text FROM demo_note ORDER BY text").fetchall()
    assert notes == [("apply_async",), ("delay",), ("no transaction",)]
