"""Tasks to debug. Those that call `require_fix` fail in a worker, and succeed under `echomq job debug`."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass

from echomq import Context, EchoMQ, Fail, Secret
from echomq.tasks import BatchItem
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ()


@dataclass
class Order:
    total: int


@dataclass
class Client:
    loop: asyncio.AbstractEventLoop


@app.lifespan
async def open_client() -> AsyncIterator[Client]:
    yield Client(asyncio.get_running_loop())


def require_fix() -> None:
    if "worker" in sys.argv:
        raise Fail("not fixed")


def remote_debugger() -> None:
    os.write(1, b"attached\n")


@app.task
def in_thread(ctx: Context, order: Order) -> int:
    breakpoint()
    ctx.progress(0.5)
    ctx.log("halfway")
    return asyncio.run_coroutine_threadsafe(asyncio.sleep(0, order.total), ctx.get(Client).loop).result()


@app.task
async def in_loop(ctx: Context, order: Order) -> int:
    breakpoint()
    assert ctx.get(Client).loop is asyncio.get_running_loop()
    return await ctx.astep("total", lambda: order.total)


@app.task(executor="process")
def in_process(order: Order) -> int:
    import pdb  # noqa: PLC0415 - as people write it

    pdb.set_trace()
    return order.total


@app.batch_task(max_wait=0.01)
def in_batch(items: list[BatchItem[Order, int]]) -> None:
    order = items[0].value
    breakpoint()
    items[0].complete(order.total)


@app.task
def create_order() -> Order:
    return Order(21)


@app.task
def ship(ctx: Context, order: Order) -> str:
    command = ctx.step("charge", lambda: sys.argv[1])
    child = ctx.wait_for("child", create_order.node())
    ctx.step("ship", require_fix)
    return f"{order} and {child} charged by the {command}"


@app.task
def compensate(ctx: Context) -> None:
    ctx.options(undo=print).step("charge", str)
    require_fix()


@app.task
def wait(ctx: Context, what: str) -> None:
    if what == "child":
        ctx.wait_for("child", create_order.node())
    ctx.sleep("nap", 3600)


@app.task
def divide(order: Order) -> float:
    return order.total / 0


@app.task
def quote(ctx: Context, code: Secret[str], text: str, *, fails: bool) -> list[object]:
    ctx.progress(0.5, f"{code} {text}")
    ctx.log(f"{code} {text}")
    ctx.emit({"code": code, "text": text})
    if fails:
        raise ValueError(f"{code} {text}") from KeyError(code)
    return [code, text]


pin_default_jobs(app)
