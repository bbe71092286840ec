"""Fixtures for the executor tests."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
)


@pytest.fixture
async def harness() -> AsyncIterator[ExecutorHarness]:
    with contextlib.closing(ExecutorHarness()) as harness:
        yield harness
    await asyncio.sleep(0)  # Transports finish closing in the next loop iteration.
