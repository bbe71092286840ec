"""A program whose `asyncio.to_thread` calls hold every thread of its event loop's pool."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

__all__ = ["saturated_executor"]

TIMEOUT_S = 60


@contextlib.asynccontextmanager
async def saturated_executor() -> AsyncIterator[None]:
    """Have the one thread of the running loop's pool wait until the block ends, which has a minute."""
    free = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        asyncio.get_running_loop().set_default_executor(pool)
        pool.submit(free.wait)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield
        finally:
            free.set()
