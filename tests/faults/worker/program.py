"""A worker process for tests: ``python -m tests.faults.worker.program URL QUEUE OPTIONS``.

The payload of a job says what its handler does. Each start and end is a line on standard output, written at once.
"""

import asyncio
import dataclasses
import json
import os
import signal
import sys
import time

from echomq import Context, EchoMQ, Worker
from echomq.client._async.schedules import AsyncSchedules
from echomq.worker import WorkerOptions, run_until_signal


def emit(text: str) -> None:
    os.write(1, f"{text}\n".encode())


async def handle(run: Context) -> bytes | None:
    what, _, value = (run.payload or b"").decode().partition(" ")
    if what == "quiet":
        return None
    emit(f"start {run.job_id} {run.attempt}")
    try:
        await act(what, value, run)
    except asyncio.CancelledError:
        emit(f"cancelled {run.job_id} {run.attempt}")
        raise
    emit(f"end {run.job_id} {run.attempt}")
    return b"done by %d" % os.getpid()


async def act(what: str, value: str, run: Context) -> None:
    match what:
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "interrupt":
            raise KeyboardInterrupt
        case "storm":
            for _ in range(int(value)):
                os.kill(os.getpid(), signal.SIGTERM)
        case "block":
            time.sleep(float(value))  # noqa: ASYNC251 - the misdeed under test
        case "first-waits" if run.attempt == 1:
            await asyncio.Event().wait()
        case "sleep":
            await asyncio.sleep(float(value))
        case _:
            pass


def die_at(moment: int) -> None:
    """Have the process killed when a schedule was found due, before it is fired (1), or right after (2)."""

    async def die(*_: object) -> None:
        emit("dies")
        os.kill(os.getpid(), signal.SIGKILL)

    if moment:
        setattr(AsyncSchedules, "_fire" if moment == 1 else "_completed", die)


async def main(url: str, queue: str, options: dict[str, int]) -> None:
    die_at(options.pop("dies_at", 0))
    handles_signals = not options.pop("plain_run", 0)
    if handles_signals:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # what comes when the worker has ended changes nothing any more
    async with EchoMQ(url) as app:
        worker = Worker.raw(app, queue, handle, options=WorkerOptions(**options))  # type: ignore[arg-type]  # whole numbers
        asyncio.get_running_loop().call_soon(emit, "ready")
        report = await (run_until_signal(worker) if handles_signals else worker.run())
        emit("report " + json.dumps({name: list(map(str, ids)) for name, ids in dataclasses.asdict(report).items()}))
        emit("counts " + json.dumps(dataclasses.asdict(worker.stats)))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job begins with it ignored
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
