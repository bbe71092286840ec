"""echomq: a task and its worker, with all that they always have.

    python -m peers.own ROLE ADDRESS COUNT [module | lua] [raw]

Arguments are checked where they are enqueued and before the run, the task has a timeout, and it is given its context,
so leases, fences, cancellation, checkpoints and logs are there. One after the other, jobs are sent by the blocking
face. `lua` goes by scripts alone on the same server: a connection that speaks RESP2 uses no command of the module.
`raw` uses no tasks: bytes, and a handler for them. `work` says besides how much memory the process takes at its end,
in MiB, and how much processor time it took for a job, in us.
"""

import asyncio
import resource
import sys
import time
from pathlib import Path

from echomq import ConnectionOptions, EchoMQ
from echomq.tasks import Context
from echomq.worker import RawContext, RawWorker, WorkerOptions
from echomq.worker.worker import Worker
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
app = EchoMQ(connection=ConnectionOptions(url=url, resp=2 if "lua" in sys.argv[4:] else 3))


@app.task(queue=QUEUE, max_attempts=5, timeout=30)
async def handle(payload: str, ctx: Context) -> None:
    """Count."""
    tally.ran(payload)


async def handle_raw(run: RawContext) -> None:
    """Count."""
    tally.ran(run.payload or b"")


async def main() -> None:
    """Play the role."""
    async with app:
        if role in ("work", "idle"):
            await work(role, count, _serve, tally)
        if role == "single":
            await asyncio.to_thread(send_all, role, count, _send_blocking)
        send, send_many = _raw_senders() if is_raw else _senders()
        if role == "bulk":
            await send_bulk(count, send_many, send)
        await send_each(role, count, send)


def _senders() -> tuple[Send, SendMany]:
    async def send_many(payloads: list[str]) -> object:
        return await handle.enqueue_many([(payload,) for payload in payloads])

    return handle.enqueue, send_many


def _raw_senders() -> tuple[Send, SendMany]:
    jobs = app.jobs(QUEUE)

    async def send(payload: str) -> object:
        return await jobs.enqueue(payload.encode())

    async def send_many(payloads: list[str]) -> object:
        return await jobs.enqueue_many([payload.encode() for payload in payloads])

    return send, send_many


def _send_blocking(payload: str) -> object:
    return app.jobs_sync(QUEUE).enqueue(payload.encode()) if is_raw else handle.enqueue_sync(payload)


async def _serve(_: Tally) -> None:
    options = WorkerOptions(concurrency=SLOTS)
    worker = RawWorker(app, QUEUE, handle_raw, options=options) if is_raw else Worker(app, QUEUE, options=options)
    begun, ended = time.process_time(), tally.done

    def done() -> None:
        tally.more = {"us": (time.process_time() - begun) * 1e6 / count, "mib": _resident_mib()}
        ended()

    tally.done = done
    await worker.run()


def _resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * resource.getpagesize() / 1024**2


run_loop(main())
