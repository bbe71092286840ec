"""echomq with type validation, a timeout and a job context.

    python -m peers.own ROLE ADDRESS COUNT [module | lua | defaults] [raw]

`module` and `lua` run an async task with a concurrency of 1,000. `defaults` runs a sync task with default options and
without the native module. The module is disabled by connecting with RESP2. `raw` uses byte payloads instead of tasks.
The `work` role also reports memory in MiB and CPU microseconds per job.
"""

import asyncio
import resource
import sys
import time
from pathlib import Path

from echomq import ConnectionOptions, Context, EchoMQ, Worker, WorkerOptions
from peers.aio import Send, SendMany, Tally, send_bulk, send_each, work
from peers.tally import arguments, send_all

try:
    from uvloop import run as run_loop
except ImportError:
    from asyncio import run as run_loop

SLOTS = 1000
QUEUE = "bench"

role, url, count = arguments()
is_raw = "raw" in sys.argv[4:]
tally = Tally(count, stamps=role == "idle")
use_defaults = "defaults" in sys.argv[4:]
app = EchoMQ(connection=ConnectionOptions(url=url, resp=2 if use_defaults or "lua" in sys.argv[4:] else 3))


@app.task(queue=QUEUE, max_attempts=5, timeout=30)
async def handle(ctx: Context, payload: str) -> None:
    """Record the call."""
    tally.record(payload)


@app.task(queue=QUEUE)
def handle_sync(payload: str) -> None:
    """Record the call."""
    tally.record(payload)


task = handle_sync if use_defaults else handle


async def handle_raw(run: Context) -> None:
    """Record the call."""
    tally.record(run.payload or b"")


async def main() -> None:
    """Run the requested role."""
    async with app:
        if role in ("work", "idle"):
            await work(role, count, _serve, tally)
        if role == "single":
            await asyncio.to_thread(send_all, role, count, _send_sync)
        send, send_many = _raw_senders() if is_raw else _senders()
        if role == "bulk":
            await send_bulk(count, send_many, send)
        await send_each(role, count, send)


def _senders() -> tuple[Send, SendMany]:
    async def send_many(payloads: list[str]) -> object:
        return await task.enqueue_many([(payload,) for payload in payloads])

    return task.enqueue, send_many


def _raw_senders() -> tuple[Send, SendMany]:
    jobs = app.jobs(QUEUE)

    async def send(payload: str) -> object:
        return await jobs.enqueue(payload.encode())

    async def send_many(payloads: list[str]) -> object:
        return await jobs.enqueue_many([payload.encode() for payload in payloads])

    return send, send_many


def _send_sync(payload: str) -> object:
    return app.jobs_sync(QUEUE).enqueue(payload.encode()) if is_raw else task.enqueue_sync(payload)


async def _serve(_: Tally) -> None:
    options = WorkerOptions() if use_defaults else WorkerOptions(concurrency=SLOTS)
    worker = Worker.raw(app, QUEUE, handle_raw, options=options) if is_raw else Worker(app, QUEUE, options=options)
    started, on_done = time.process_time(), tally.done

    def done() -> None:
        tally.more = {"us": (time.process_time() - started) * 1e6 / count, "mib": _resident_mib()}
        on_done()

    tally.done = done
    await worker.run()


def _resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * resource.getpagesize() / 1024**2


run_loop(main())
