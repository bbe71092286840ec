"""Durable tasks, run by the worker's executor against the in-memory server."""

from collections.abc import Iterator

import pytest

from echomq import EchoMQ
from echomq.testing import MemoryApp, memory_app
from tests.support.durable import Start, as_sync, enqueue


@pytest.fixture
def jobs() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as started:
        yield started


@pytest.fixture(params=["sync", "async"])
def start(request: pytest.FixtureRequest, jobs: MemoryApp) -> Start:
    """Enqueues a program as each kind of task."""
    return lambda program, **options: enqueue(jobs, as_sync(program) if request.param == "sync" else program, **options)
