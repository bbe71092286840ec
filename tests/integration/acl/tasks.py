"""Tasks that together make a worker use all kinds of command."""

import asyncio
import os
from typing import Any

from echomq import Backoff, Context, EchoMQ


def create_app(url: str | None = None, shards: int = 1, **options: Any) -> EchoMQ:
    app = EchoMQ(url, namespace="shop", queue="mail", shards={"mail": shards}, **options)

    @app.task(name="double")
    def double(number: int) -> int:
        return 2 * number

    @app.task(name="delegate")
    async def delegate(ctx: Context, number: int) -> int:
        await ctx.alog("delegating")
        await ctx.aprogress(0.5)
        return await (await double.aenqueue(number)).aresult()

    @app.task(name="notify", result_ttl=None)
    def notify() -> None: ...

    @app.task(name="fail", max_attempts=2, backoff=Backoff(initial=0.01))
    def fail() -> None:
        raise ValueError

    @app.task(name="hang")
    async def hang(ctx: Context) -> None:
        while True:
            await ctx.alog("waiting")
            await asyncio.sleep(0.05)

    app.every(3600)(notify)
    return app


app = create_app(shards=int(os.environ.get("SHARDS", "1")))
