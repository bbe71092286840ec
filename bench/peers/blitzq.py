"""BlitzQ in its default mode, which acknowledges jobs. Tuned, it runs on uvloop and stores no results."""

import asyncio
from contextlib import nullcontext

import uvloop
from blitzq import Queue

from peers.workload import FUNCTION, IS_TUNED, TASK, URL

if IS_TUNED:
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
queue = Queue(redis_url=URL, store_results=not IS_TUNED)
work = queue.task(name="work", **({"executor": "process"} if TASK == "process" else {}))(FUNCTION)
send = work.enqueue
connect = nullcontext


async def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    await work.enqueue_many([(item,) for item in payloads])
