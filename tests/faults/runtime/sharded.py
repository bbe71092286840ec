"""An application with more shards than fit in one byte of the job table."""

import ctypes
import os
import time

from echomq import Context, EchoMQ
from tests.faults.runtime.pinning import pin_default_jobs

SHARDS = {"first": 192, "second": int(os.environ.get("SHARDS", "96"))}

app = EchoMQ(queue="second", shards=SHARDS)


@app.task(executor="thread", timeout=0.2, hard_timeout=0.4, max_attempts=1)
def hang() -> None:
    time.sleep(3600)


@app.task
def hold_gil(ctx: Context, seconds: int) -> int:
    ctypes.PyDLL(None).sleep(seconds)
    return ctx.attempt


@app.task(executor="process")
def in_process() -> None: ...


pin_default_jobs(app)
