"""An application with every kind of task limit."""

import asyncio
from pathlib import Path

from echomq import Context, EchoMQ, Fail, Limit, RateLimited

app = EchoMQ(shards={"sharded": 2})


@app.task
async def plain() -> None: ...


@app.task(limit=Limit(rate="30/m"))
async def slow_rate() -> None: ...


@app.task(limit=Limit(rate="1/s"))
async def rate() -> None: ...


@app.task(queue="sharded", limit=Limit(rate="1/s", per_lane=True))
async def sharded_rate() -> None: ...


@app.task(limit=Limit(quota="1/s"))
async def quota() -> None: ...


@app.task(limit=Limit(quota="1/d"))
async def daily() -> None: ...


@app.task(limit=Limit(cost="cost", cost_quota="10/d"))
async def costly(cost: int) -> None: ...


@app.task(limit=Limit(cost="cost", cost_quota="1000/d"))
async def paced(cost: int) -> None: ...


@app.task(limit=Limit(ordered=True, key="key"), backoff=86_400)
async def ordered(key: str) -> None:
    raise Fail(key) if key == "dies" else ValueError(key)


@app.task
async def refused_once(ctx: Context, seconds: int) -> None:
    if ctx.attempt == 1:
        raise RateLimited(seconds)


@app.task
async def sleep(ctx: Context) -> None:
    await ctx.asleep("nap", 3_600)


async def _hold(gate: str) -> None:
    print("holding", flush=True)
    while not Path(gate).exists():  # noqa: ASYNC110, ASYNC240 - the test signals through a file
        await asyncio.sleep(0.02)


hold = app.task(name="hold")(_hold)
hold_slot = app.task(name="hold_slot", limit=Limit(concurrency=1))(_hold)
hold_key = app.task(name="hold_key", limit=Limit(ordered=True))(_hold)
