"""Run by pytest-django, in this order."""

import pytest
from django.db import transaction

from demo.models import Note
from demo.tasks import write, write_async
from echomq.contrib.django import app
from echomq.errors import ValidationError


@pytest.mark.django_db
def test_calls_other_than_enqueue_cannot_connect():
    with pytest.raises(ValidationError, match="the application under test"):
        app.jobs("default").counts()


@pytest.mark.django_db
def test_unaware_test_can_enqueue(client):
    assert client.get("/sync/").status_code == 200


@pytest.mark.parametrize("database", ["db", "transactional_db"])
def test_fixture_uses_the_project_app(echomq_app, request, database):
    request.getfixturevalue(database)
    with transaction.atomic():
        write.enqueue("a")
        write_async.enqueue("b")
    echomq_app.assert_enqueued_once(write)
    echomq_app.drain()
    assert Note.objects.count() == 2


@app.task
def double(number):
    return number * 2


def test_task_without_queries_needs_no_database_access(echomq_app):
    """The earlier tests have left a connection open."""
    job = double.enqueue(2)
    echomq_app.drain()
    assert job.result(timeout=0) == 4
