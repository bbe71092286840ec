"""Fixtures that point the CLI commands at an in-memory server."""

import pytest

from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from tests.unit.cli.helpers import FakeApp


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> FakeApp:
    fake = FakeApp()
    monkeypatch.setattr("echomq.cli.lookup.EchoMQ", lambda _url, **_options: fake)
    return fake


@pytest.fixture
def jobs(app: FakeApp) -> SyncJobs:
    return app.jobs("mail")


@pytest.fixture
def lanes(app: FakeApp) -> SyncLanes:
    return app.lanes("mail")
