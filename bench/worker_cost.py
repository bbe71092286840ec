"""Measure the worker's overhead relative to a bare claim-and-complete loop.

    python bench/worker_cost.py [--json] [--rounds N] [--jobs N]

Covers raw handlers (async, sync, and sleeping for 1 ms) and no-op tasks (without arguments, with arguments and a
`Context`, and with a timeout). Reports the median of alternating rounds. On a shared machine, CPU time per job is more
reliable than throughput.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import Context, EchoMQ, Worker
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.protocol import Completion, Taken
from echomq.worker import WorkerOptions
from echomq.worker.execution.invoke import RawHandler
from tests.support.servers import RealServer, valkey_server

SLOTS = 100


def main() -> None:
    """Print jobs per second, scripts and processor time per job, and the ratio to the bare calls."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=20_000)
    options = parser.parse_args()
    with valkey_server() as server:
        results = asyncio.run(_compare(server, options.rounds, options.jobs))
    baseline = results["bare"].rate
    for name, cost in results.items():
        print(
            f"{name:10} {cost.rate:9,.0f} jobs/s   per job: {cost.scripts:6.3f} scripts, "
            f"client {cost.client_us:5.1f} us, server {cost.server_us:4.0f} us   ratio {cost.rate / baseline:.2f}"
        )
    if options.json:
        rows = {
            name.replace(" ", "_"): {
                "ratio": round(cost.rate / baseline, 3),
                "scripts_per_job": round(cost.scripts, 3),
                "client_us": round(cost.client_us, 1),
                "server_us": round(cost.server_us, 1),
            }
            for name, cost in results.items()
        }
        print(json.dumps(rows))


class Cost(NamedTuple):
    """Jobs per second and the cost per job."""

    rate: float
    scripts: float
    client_us: float
    server_us: float


async def _compare(server: RealServer, rounds: int, total: int) -> dict[str, Cost]:
    """Return the medians, by kind."""
    results: dict[str, list[Cost]] = {}
    async with EchoMQ(server.url) as app:
        for task in TASKS.registry:
            app.registry.add(task)
        for number in range(rounds):
            for name, (handler, slots) in KINDS.items():
                jobs = app.ajobs(f"bench.{number}.{name.replace(' ', '-')}")
                count = total if slots > 1 and name != "1 ms" else total // 4
                await jobs.enqueue_many([PAYLOADS.get(name, b"x" * 100)] * count)
                before = _counters(server)
                if name in PAYLOADS:
                    await _work_tasks(app, jobs.queue, slots, count)
                else:
                    await (_bare(jobs, slots) if handler is None else _work(app, jobs.queue, handler, slots, count))
                seconds, scripts, client_s, server_s = (b - a for a, b in zip(before, _counters(server), strict=True))
                cost = Cost(count / seconds, scripts / count, client_s * 1e6 / count, server_s * 1e6 / count)
                results.setdefault(name, []).append(cost)
    return {
        name: Cost(*(statistics.median(column) for column in zip(*rows, strict=True))) for name, rows in results.items()
    }


async def _bare(jobs: AsyncJobs, slots: int) -> None:
    while True:
        verdict = await jobs.consumer.take(lease_ms=30_000, size=slots)
        assert isinstance(verdict, Taken)
        if not verdict.jobs:
            return
        await jobs.consumer.complete_many([Completion(claimed.job_id, claimed.token) for claimed in verdict.jobs])


async def _work(
    app: EchoMQ, queue: str, make: "Callable[[Callable[[], None]], RawHandler]", slots: int, count: int
) -> None:
    one_done, done = _counting(count)
    worker = Worker.raw(app, queue, make(one_done), options=WorkerOptions(concurrency=slots))
    await _run_until(worker, done, count)


async def _work_tasks(app: EchoMQ, queue: str, slots: int, count: int) -> None:
    one_done, done = _counting(count)
    ONE_DONE[:] = [one_done]
    await _run_until(Worker(app, queue, options=WorkerOptions(concurrency=slots)), done, count)


def _counting(count: int) -> tuple[Callable[[], None], asyncio.Event]:
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    left = count

    def one_done() -> None:
        nonlocal left
        left -= 1
        if left == 0:
            loop.call_soon_threadsafe(done.set)

    return one_done, done


async def _run_until(worker: Worker, done: asyncio.Event, count: int) -> None:
    task = asyncio.ensure_future(worker.arun())
    await done.wait()
    worker.stop()
    await task
    assert worker.stats.completed == count


TASKS = EchoMQ()  # only registers tasks and never connects
ONE_DONE: list[Callable[[], None]] = []


@TASKS.task(result_ttl=None)
async def _noop() -> None:
    ONE_DONE[0]()


@TASKS.task(result_ttl=None)
async def _arguments(ctx: Context, user_id: int, subject: str) -> None:
    ONE_DONE[0]()


@TASKS.task(result_ttl=None, timeout=30)
async def _with_timeout() -> None:
    ONE_DONE[0]()


PAYLOADS = {
    "task": _noop.message().payload(),
    "task args": _arguments.message(42, "hello").payload(),
    "task limit": _with_timeout.message().payload(),
}


def _coroutine(one_done: Callable[[], None]) -> RawHandler:
    async def handler(run: Context) -> None:
        one_done()

    return handler


def _waiting(one_done: Callable[[], None]) -> RawHandler:
    async def handler(run: Context) -> None:
        await asyncio.sleep(0.001)
        one_done()

    return handler


def _function(one_done: Callable[[], None]) -> RawHandler:
    def handler(run: Context) -> None:
        one_done()

    return handler


def _counters(server: RealServer) -> tuple[float, float, float, float]:
    """Return the wall time, the script call count, and the client's and server's CPU seconds."""
    text = server.execute("INFO", "commandstats", "cpu").decode()
    rows = dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)
    scripts = int(rows.get("cmdstat_evalsha", "calls=0").split(",")[0].removeprefix("calls="))
    server_s = float(rows["used_cpu_sys"]) + float(rows["used_cpu_user"])
    return time.perf_counter(), scripts, time.process_time(), server_s


KINDS: "dict[str, tuple[Callable[[Callable[[], None]], RawHandler] | None, int]]" = {
    "bare": (None, SLOTS),
    "coroutine": (_coroutine, SLOTS),
    **dict.fromkeys(PAYLOADS, (None, SLOTS)),
    "1 ms": (_waiting, SLOTS),
    "function": (_function, SLOTS),
    "one slot": (_coroutine, 1),
}


if __name__ == "__main__":
    main()
