"""taskiq over a Redis stream, which acknowledges. No results."""

import uvloop
from taskiq.api import run_receiver_task
from taskiq_redis import RedisStreamBroker

from peers.aio import Tally, arguments, concurrently, send_bulk, send_each, work

SLOTS = 100

role, url, count = arguments()
broker = RedisStreamBroker(url, max_connection_pool_size=50, consumer_id="0")
tally = Tally(count, stamps=role == "idle")


@broker.task
async def handle(payload: str) -> None:
    """Record the call."""
    tally.record(payload)


async def main() -> None:
    """Run the requested role."""
    if role in ("work", "idle"):
        broker.is_worker_process = True

        async def serve(_: Tally) -> None:
            await run_receiver_task(
                broker, max_async_tasks=SLOTS, max_prefetch=SLOTS, run_startup=True, validate_params=False
            )

        await work(role, count, serve, tally)
    await broker.startup()
    if role == "bulk":
        await send_bulk(count, concurrently(handle.kiq), handle.kiq)
    await send_each(role, count, handle.kiq)


uvloop.run(main())
