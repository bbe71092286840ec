"""saq: asyncio, lists with a move for each job. No results."""

import uvloop
from redis.asyncio import BlockingConnectionPool, Redis
from saq import Job, Worker
from saq.queue.redis import RedisQueue
from saq.types import Context

from peers.aio import Tally, arguments, concurrently, send_bulk, send_each, work

SLOTS = 100

role, url, count = arguments()
tally = Tally(count, stamps=role == "idle")


async def handle(_: Context, *, payload: str) -> None:
    """Record the call."""
    tally.record(payload)


async def main() -> None:
    """Run the requested role."""
    pool = BlockingConnectionPool.from_url(url, max_connections=SLOTS + 20)
    queue = RedisQueue(Redis(connection_pool=pool), max_concurrent_ops=50)
    await queue.connect()
    if role in ("work", "idle"):
        worker = Worker(queue, functions=[("handle", handle)], concurrency=SLOTS)

        async def serve(_: Tally) -> None:
            await worker.start()

        await work(role, count, serve, tally)

    async def send(payload: str) -> None:
        await queue.enqueue(Job("handle", kwargs={"payload": payload}, ttl=-1, timeout=0))

    if role == "bulk":
        await send_bulk(count, concurrently(send), send)
    await send_each(role, count, send)


uvloop.run(main())
