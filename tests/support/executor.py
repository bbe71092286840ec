"""Simulates an application that occupies every thread of the event loop's default executor."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

__all__ = ["saturated_executor"]

TIMEOUT_S = 60


@contextlib.asynccontextmanager
async def saturated_executor() -> AsyncIterator[None]:
    """Block the running loop's default executor for the duration of the block, at most `TIMEOUT_S`."""
    free = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        asyncio.get_running_loop().set_default_executor(pool)
        pool.submit(free.wait)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield
        finally:
            free.set()
