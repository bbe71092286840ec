"""Fixtures for the tests that create Celery applications in this process."""

import pytest


@pytest.fixture
def without_shared_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Celery would add the tasks that other tests have defined to every new application."""
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
