"""A raw worker for subprocess tests: `python -m tests.faults.worker.program URL QUEUE OPTIONS_JSON`.

A job's payload selects the handler's behavior. Events are written to standard output without buffering.
"""

import asyncio
import dataclasses
import json
import os
import signal
import sys
import time
from unittest.mock import patch

from echomq import Context, EchoMQ, Worker
from echomq.features.schedules.firing_aio import AsyncScheduleFirer
from echomq.worker import WorkerOptions, arun_until_signal


def emit(text: str) -> None:
    os.write(1, f"{text}\n".encode())


async def handle(ctx: Context) -> bytes | None:
    action, _, value = (ctx.payload or b"").decode().partition(" ")
    if action == "quiet":
        return None
    emit(f"start {ctx.job_id} {ctx.attempt}")
    try:
        await perform(action, value, ctx)
    except asyncio.CancelledError:
        emit(f"cancelled {ctx.job_id} {ctx.attempt}")
        raise
    emit(f"end {ctx.job_id} {ctx.attempt}")
    return b"done by %d" % os.getpid()


async def perform(action: str, value: str, ctx: Context) -> None:
    match action:
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "interrupt":
            raise KeyboardInterrupt
        case "storm":
            for _ in range(int(value)):
                os.kill(os.getpid(), signal.SIGTERM)
        case "block":
            time.sleep(float(value))  # noqa: ASYNC251 - blocks the event loop on purpose
        case "first-waits" if ctx.attempt == 1:
            await asyncio.Event().wait()
        case "sleep":
            await asyncio.sleep(float(value))
        case _:
            pass


def die_at(moment: int) -> None:
    """Kill the process just before (1) or just after (2) it fires a schedule. 0 disables this."""

    async def die(*_: object) -> None:
        emit("dies")
        os.kill(os.getpid(), signal.SIGKILL)

    if moment:
        patch.object(AsyncScheduleFirer, "_fire_call" if moment == 1 else "_retry_collisions", die).start()


async def main(url: str, queue: str, options: dict[str, int]) -> None:
    die_at(options.pop("dies_at", 0))
    handles_signals = not options.pop("plain_run", 0)
    if handles_signals:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # ignore signals that arrive after the worker has stopped
    async with EchoMQ(url) as app:
        worker = Worker.raw(app, queue, handle, options=WorkerOptions(**options))  # type: ignore[arg-type]
        asyncio.get_running_loop().call_soon(emit, "ready")
        report = await (arun_until_signal(worker) if handles_signals else worker.arun())
        emit("report " + json.dumps({name: list(map(str, ids)) for name, ids in dataclasses.asdict(report).items()}))
        emit("counts " + json.dumps(dataclasses.asdict(worker.stats)))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # shells start background jobs with SIGINT ignored
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
