"""Measure the wake-up latency of idle workers, their polling cost, and throughput under streaming load.

    python bench/waking.py [--json] [--samples N] [--polls N] [--workers N] [--stream N] [--slots N] [--mode NAME]

Each measurement runs with Lua and with the native module:

- latency: the time from an enqueue call to the start of the handler, with the worker idle.
- delayed: how late a job starts whose delay spans several long polls, with one sample per poll of `--polls`.
- idle: commands per worker per poll interval on all of its connections, counted with MONITOR.
- stream: 1 or 20 producers enqueue continuously in the worker's event loop.
- chain: the same, but each producer waits for its job to run before enqueueing the next.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import Context, EchoMQ, Worker
from echomq.worker import WorkerOptions
from tests.support.servers import RealServer, built_module, valkey_server

# Name, producers, and whether each waits for its job to run before it enqueues the next.
STREAMS = [("stream", 1, False), ("stream 20", 20, False), ("chain", 1, True), ("chain 20", 20, True)]

MODES = ("lua", "module")

WARM_UP = 100
POLL_INTERVAL_S = 0.2
DELAY_MS = 530


def main() -> None:
    """Print the percentiles and the cost."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--samples", type=int, default=2_000)
    parser.add_argument("--polls", type=int, default=15)
    parser.add_argument("--workers", type=int, default=5)
    parser.add_argument("--stream", type=int, default=20_000, help="jobs per stream, or 0 to skip")
    parser.add_argument("--slots", type=int, default=100, help="worker concurrency for streams")
    parser.add_argument("--mode", action="append", choices=MODES, help="dispatch mode to measure; repeatable")
    options = parser.parse_args()
    results = {mode: _measure(mode, options) for mode in options.mode or MODES}
    if options.json:
        print(json.dumps(results))


def _measure(mode: str, options: argparse.Namespace) -> dict[str, float]:
    """Measure one dispatch mode and print the results."""
    results: dict[str, float] = {}
    with valkey_server(*_arguments(mode)) as server:
        print(f"{mode}, load of the machine {os.getloadavg()[0]:.2f}")
        for kind, lane in (("flat", None), ("lane", "a")):
            waits_ms = asyncio.run(_waits_ms(server, lane, options.samples))
            results[f"{kind}_p50_ms"], results[f"{kind}_p99_ms"] = _percentiles(waits_ms)
            print(f"  {kind:9} p50 {results[f'{kind}_p50_ms']:6.3f} ms   p99 {results[f'{kind}_p99_ms']:6.3f} ms")
        results["delayed_p50_ms"] = round(statistics.median(asyncio.run(_lateness_ms(server, options.polls))), 3)
        print(f"  delayed   p50 {results['delayed_p50_ms']:6.3f} ms late")
        cost = asyncio.run(_idle_cost(server, options.workers, options.polls))
        results["idle_commands_per_poll"] = round(cost, 3)
        print(f"  idle      {cost:.2f} commands per worker per poll interval, {options.workers} workers")
        for kind, producers, waits in STREAMS if options.stream else ():
            total = options.stream // 4 if waits else options.stream
            stream = asyncio.run(_stream(server, producers, waits=waits, slots=options.slots, total=total))
            print(f"  {kind:9} {stream}")
            results |= stream.results(kind.replace(" ", "_"))
    results["load"] = os.getloadavg()[0]
    return results


def _arguments(mode: str) -> tuple[str, ...]:
    if mode == "lua":
        return ()
    module = built_module()
    if module is None:
        raise SystemExit("building the native module requires a C compiler; use --mode lua")
    return ("--loadmodule", module)


def _percentiles(waits_ms: list[float]) -> tuple[float, float]:
    cuts = statistics.quantiles(waits_ms, n=100)
    return round(cuts[49], 3), round(cuts[98], 3)


async def _waits_ms(server: RealServer, lane: str | None, samples: int) -> list[float]:
    """Return how long each job waited for its handler, without those of the warm-up."""
    queue, waits_ms, called_s = f"bench.{lane}", [], 0.0
    started = asyncio.Event()

    async def handler(run: Context) -> None:
        waits_ms.append((time.perf_counter() - called_s) * 1000)
        started.set()

    async with EchoMQ(server.url) as producer, EchoMQ(server.url) as consumer:
        jobs = producer.ajobs(queue)
        async with _serving(Worker.raw(consumer, queue, handler)):
            for _ in range(WARM_UP + samples):
                await _until_parked(server, 1)
                await asyncio.sleep(random.uniform(0.0, 0.002))
                started.clear()
                called_s = time.perf_counter()
                await jobs.enqueue(b"x" * 100, lane=lane)
                await started.wait()
    return waits_ms[WARM_UP:]


async def _lateness_ms(server: RealServer, samples: int) -> list[float]:
    """Return how long after its delay each job started."""
    queue, late_ms = "bench.delayed", []
    starts_s: asyncio.Queue[float] = asyncio.Queue()

    async def handler(run: Context) -> None:
        starts_s.put_nowait(time.perf_counter())

    options = WorkerOptions(poll_interval=POLL_INTERVAL_S)
    async with EchoMQ(server.url) as app, _serving(Worker.raw(app, queue, handler, options=options)):
        for _ in range(samples):
            called_s = time.perf_counter()
            await app.ajobs(queue).enqueue_in(b"", delay_ms=DELAY_MS)
            late_ms.append((await starts_s.get() - called_s) * 1000 - DELAY_MS)
    return late_ms


async def _until_parked(server: RealServer, workers: int) -> None:
    while f"blocked_clients:{workers}\r\n".encode() not in server.execute("INFO", "clients"):  # noqa: ASYNC110 - no signal
        await asyncio.sleep(0.0005)


@dataclass(frozen=True)
class Stream:
    """The throughput of a stream and its cost per job."""

    rate: float
    commands: float
    client_us: float
    server_us: float
    p50_ms: float
    p99_ms: float

    def __str__(self) -> str:
        return (
            f"{self.rate:6,.0f} jobs/s   per job: {self.commands:5.2f} commands, client {self.client_us:4.0f} us, "
            f"server {self.server_us:4.0f} us   latency p50 {self.p50_ms:6.3f} p99 {self.p99_ms:6.3f} ms"
        )

    def results(self, kind: str) -> dict[str, float]:
        """Return the fields with `kind` as a name prefix."""
        return {f"{kind}_{name}": round(value, 3) for name, value in asdict(self).items()}


async def _stream(server: RealServer, producers: int, *, waits: bool, slots: int, total: int) -> Stream:
    """Enqueue and run `total` jobs in one event loop."""
    counted = total // 10
    async with _serving_stream(server, producers, waits=waits, slots=slots) as produce:
        before, start_s = _costs(server), time.perf_counter()
        waits_ms = await produce(total)
        seconds, after = time.perf_counter() - start_s, _costs(server)
        async with _monitor(server) as commands:
            await produce(counted)
    client_s, server_s = (late - early for early, late in zip(before, after, strict=True))
    p50_ms, p99_ms = _percentiles(waits_ms)
    cost = len(commands) / counted
    return Stream(total / seconds, cost, client_s * 1e6 / total, server_s * 1e6 / total, p50_ms, p99_ms)


@contextlib.asynccontextmanager
async def _serving_stream(
    server: RealServer, producers: int, *, waits: bool, slots: int
) -> AsyncIterator[Callable[[int], Awaitable[list[float]]]]:
    """Start a worker and yield a function that enqueues jobs and returns their latencies."""
    queue, loop = f"bench.stream.{producers}.{waits}", asyncio.get_running_loop()
    called_s: dict[bytes, float] = {}
    ran: dict[bytes, asyncio.Future[None]] = {}
    waits_ms: list[float] = []
    all_done = asyncio.Event()

    async def handler(run: Context) -> None:
        name = run.payload or b""
        waits_ms.append((time.perf_counter() - called_s.pop(name)) * 1000)
        if (waiter := ran.pop(name, None)) is not None:
            waiter.set_result(None)
        if not called_s:
            all_done.set()

    async with EchoMQ(server.url) as producer, EchoMQ(server.url) as consumer:
        jobs = producer.ajobs(queue)

        async def produce_from(names: Iterator[int]) -> None:
            for number in names:  # the producers share this iterator
                name = b"%100d" % number
                called_s[name] = time.perf_counter()
                if waits:
                    ran[name] = waiter = loop.create_future()
                    await jobs.enqueue(name)
                    await waiter
                else:
                    await jobs.enqueue(name)

        async def produce(total: int) -> list[float]:
            waits_ms.clear()
            names = iter(range(total))
            await asyncio.gather(*[produce_from(names) for _ in range(producers)])
            while len(waits_ms) < total:
                all_done.clear()
                await all_done.wait()
            return waits_ms[:]

        async with _serving(Worker.raw(consumer, queue, handler, options=WorkerOptions(concurrency=slots))):
            await _until_parked(server, 1)
            yield produce


def _costs(server: RealServer) -> tuple[float, float]:
    """Return the CPU seconds used by this process and by the server."""
    text = server.execute("INFO", "cpu").decode()
    rows = dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)
    return time.process_time(), float(rows["used_cpu_sys"]) + float(rows["used_cpu_user"])


async def _idle_cost(server: RealServer, workers: int, polls: int) -> float:
    """Return the number of commands that an idle worker sends per poll interval."""

    async def handler(run: Context) -> None: ...

    async with contextlib.AsyncExitStack() as stack:
        for _ in range(workers):
            app = await stack.enter_async_context(EchoMQ(server.url))
            await stack.enter_async_context(
                _serving(Worker.raw(app, "bench.idle", handler, options=WorkerOptions(poll_interval=POLL_INTERVAL_S)))
            )
        await _until_parked(server, workers)
        start_s = time.perf_counter()
        async with _monitor(server) as commands:
            await asyncio.sleep(polls * POLL_INTERVAL_S)
        return len(commands) / ((time.perf_counter() - start_s) / POLL_INTERVAL_S) / workers


@contextlib.asynccontextmanager
async def _monitor(server: RealServer) -> AsyncIterator[list[bytes]]:
    """Yield a list that is filled on exit with the commands that clients sent.

    `INFO commandstats` is unsuitable because it counts a blocked command twice.
    """
    commands: list[bytes] = []
    reader, writer = await asyncio.open_unix_connection(server.unix_path, limit=2**24)  # A line can hold a script.
    writer.write(b"MONITOR\r\n")
    await reader.readline()
    yield commands
    server.execute("ECHO", "the end")
    while b'"ECHO" "the end"' not in (line := await reader.readline()):
        if b" lua]" not in line:
            commands.append(line)
    writer.close()
    await writer.wait_closed()


@contextlib.asynccontextmanager
async def _serving(worker: Worker) -> AsyncIterator[None]:
    task = asyncio.ensure_future(worker.arun())
    try:
        yield
    finally:
        worker.stop()
        await task


if __name__ == "__main__":
    main()
