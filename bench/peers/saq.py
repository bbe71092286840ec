"""SAQ. Tuned, it runs on uvloop and keeps no finished jobs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop
from redis.asyncio import BlockingConnectionPool, Redis
from saq.queue.redis import RedisQueue

from peers.workload import IS_TUNED, URL, run

SLOTS = 100
OPTIONS = {"ttl": -1, "timeout": 0} if IS_TUNED else {}


async def work(_: object, *, payload: str) -> None:
    """Record the call."""
    run(payload)


if IS_TUNED:
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
    pool = BlockingConnectionPool.from_url(URL, max_connections=SLOTS + 20)
    queue = RedisQueue(Redis(connection_pool=pool), max_concurrent_ops=50)
else:
    queue = RedisQueue.from_url(URL)
settings = {"queue": queue, "functions": [("work", work)], **({"concurrency": SLOTS} if IS_TUNED else {})}


async def send(payload: str) -> None:
    """Enqueue one job."""
    await queue.enqueue("work", payload=payload, **OPTIONS)


@asynccontextmanager
async def connect() -> AsyncIterator[None]:
    """Connect the queue."""
    await queue.connect()
    yield
