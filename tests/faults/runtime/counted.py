"""An application whose tasks change metrics of its own. With `OWN_PORT`, it also serves them itself."""

import os
import signal

from prometheus_client import Counter, Gauge, Histogram, start_http_server

from echomq import EchoMQ

app = EchoMQ()
ORDERS = Counter("shop_orders", "Orders.")
Counter("shop_imports", "Imports.").inc()
AMOUNTS = Histogram("shop_amounts", "Amounts.", buckets=[10])
LATEST = Gauge("shop_latest", "The latest amount.")
LARGEST = Gauge("shop_largest", "The largest amount.", multiprocess_mode="max")
BUSY = Gauge("shop_busy", "Orders in progress.", multiprocess_mode="livesum")

if port := os.environ.get("OWN_PORT"):
    start_http_server(int(port), "127.0.0.1")


@app.task(name="order", queue="counted", max_attempts=1)
def order(amount: int, *, crashes: bool = False) -> None:
    with BUSY.track_inprogress():
        ORDERS.inc()
        AMOUNTS.observe(amount)
        LATEST.set(amount)
        LARGEST.set(amount)
        if crashes:
            os.kill(os.getpid(), signal.SIGKILL)
