"""arq: asyncio, a sorted set that is polled. No results."""

import logging

import uvloop
from arq import Worker, create_pool
from arq.connections import RedisSettings

from peers.aio import Tally, arguments, concurrently, send_bulk, send_each, work

SLOTS = 100
POLL_S = 0.001

role, url, count = arguments()
tally = Tally(count, stamps=role == "idle")
logging.disable(logging.CRITICAL)


async def handle(_: dict[str, object], payload: str) -> None:
    """Record the call."""
    tally.record(payload)


async def main() -> None:
    """Run the requested role."""
    settings = RedisSettings(unix_socket_path=url.removeprefix("unix://"))
    if role in ("work", "idle"):

        async def serve(_: Tally) -> None:
            await Worker(
                [handle],
                redis_settings=settings,
                max_jobs=SLOTS,
                poll_delay=POLL_S,
                keep_result=0,
                handle_signals=False,
                log_results=False,
            ).async_run()

        await work(role, count, serve, tally)
    pool = await create_pool(settings)

    async def send(payload: str) -> None:
        await pool.enqueue_job("handle", payload)

    if role == "bulk":
        await send_bulk(count, concurrently(send), send)
    await send_each(role, count, send)


uvloop.run(main())
