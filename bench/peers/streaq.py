"""streaq: asyncio, a stream with acknowledgements, and a call that enqueues many. No results, no log lines."""

import uvloop
from streaq import Worker

from peers.aio import Tally, arguments, send_bulk, send_each, work

SLOTS = 100

role, url, count = arguments()
worker = Worker(redis_url=url, concurrency=SLOTS, prefetch=SLOTS, handle_signals=False)
tally = Tally(count, stamps=role == "idle")


@worker.task(timeout=None, ttl=0, silent=True)
async def handle(payload: str) -> None:
    """Record the call."""
    tally.record(payload)


async def main() -> None:
    """Run the requested role."""
    if role in ("work", "idle"):

        async def serve(_: Tally) -> None:
            await worker.run_async()

        await work(role, count, serve, tally)
    async with worker:

        async def send(payload: str) -> None:
            await handle.enqueue(payload)

        async def send_many(payloads: list[str]) -> None:
            await worker.enqueue_many([handle.enqueue(payload) for payload in payloads])

        if role == "bulk":
            await send_bulk(count, send_many, send)
        await send_each(role, count, send)


uvloop.run(main())
