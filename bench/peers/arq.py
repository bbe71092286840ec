"""arq. Tuned, it runs on uvloop, polls every millisecond, and neither logs nor keeps finished jobs."""

import asyncio
import logging
from contextlib import nullcontext

import uvloop
from arq import ArqRedis, func
from arq.connections import RedisSettings

from peers.workload import IS_TUNED, URL, run


async def work(_: object, payload: str) -> None:
    """Record the call."""
    run(payload)


settings = {"functions": [func(work, name="work")], "redis_settings": RedisSettings.from_dsn(URL)}
if IS_TUNED:
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
    asyncio.set_event_loop(asyncio.new_event_loop())
    logging.disable(logging.INFO)
    settings |= {"max_jobs": 100, "poll_delay": 0.001, "keep_result": 0, "log_results": False}
client = ArqRedis.from_url(URL)
connect = nullcontext


async def send(payload: str) -> None:
    """Enqueue one job."""
    await client.enqueue_job("work", payload)
