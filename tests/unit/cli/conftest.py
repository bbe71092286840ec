"""Fixtures that point the CLI commands at an in-memory server."""

import pytest

from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.queue_clients.lanes_sync import Lanes
from tests.unit.cli.helpers import FakeApp


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> FakeApp:
    fake = FakeApp()
    monkeypatch.setattr("echomq.cli.lookup.EchoMQ", lambda _url, **_options: fake)
    return fake


@pytest.fixture
def jobs(app: FakeApp) -> Jobs:
    return app.jobs("mail")


@pytest.fixture
def lanes(app: FakeApp) -> Lanes:
    return app.lanes("mail")
