"""A runner of tasks without a server."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from echomq.worker.execution import coroutines
from tests.unit.worker.execution.harness import ExecutorHarness


@pytest.fixture
async def bench() -> AsyncIterator[ExecutorHarness]:
    with ExecutorHarness.open() as bench:
        yield bench
    await asyncio.sleep(0)  # what was closed goes with the loop's next turn


@pytest.fixture(autouse=True)
def _one_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Which runs share a turn of the loop does not hang on how busy the machine is."""
    monkeypatch.setattr(coroutines, "monotonic", lambda: 0.0)
