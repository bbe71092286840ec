"""Taskiq with the stream broker, the only Redis broker of Taskiq that acknowledges jobs."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from taskiq_redis import RedisStreamBroker

from peers.workload import FUNCTION, IS_TUNED, URL

# By default, the consumer group would skip the jobs that were enqueued before it was created.
broker = RedisStreamBroker(URL, consumer_id="0", **({"max_connection_pool_size": 50} if IS_TUNED else {}))
send = broker.task(task_name="work")(FUNCTION).kiq


@asynccontextmanager
async def connect() -> AsyncIterator[None]:
    """Start the broker."""
    await broker.startup()
    yield
