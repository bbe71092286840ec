"""An application with a metric of its own. Its only job blocks the event loop."""

import os
import time
from collections.abc import AsyncIterator

from prometheus_client import Counter

from echomq import EchoMQ

app = EchoMQ()
ORDERS = Counter("shop_orders", "Orders.")


@app.task(queue="measured")
async def block() -> None:
    ORDERS.inc()
    os.write(1, b"blocking\n")
    time.sleep(600)  # noqa: ASYNC251 - deliberately blocks the event loop


@app.lifespan
async def enqueue_job() -> AsyncIterator[None]:
    await block.aenqueue()
    yield
