"""Count the connections and commands of workers with default settings and many queues.

    python bench/fleet.py [--json] [--workers N] [--rate JOBS] [--seconds N] [--only busy|growth|check]

- busy: one real worker on 50 queues that all have waiting jobs, with every slot taken by a long job.
- growth: commands per job with 200 workers on 50 queues, relative to 4 workers on one, at the same rate per worker.
  Both run in the simulator, and the server restarts halfway.
- check: 16 real workers on 50 queues against 16 simulated ones, without a restart.

Commands include those that scripts call, and those of the producer.
"""

import argparse
import asyncio
import json
import multiprocessing
import re
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import Worker
from tests.simulator.fleet import Fleet, create_app, produce, run_fleet
from tests.support.servers import RealServer, valkey_server

QUEUES = 50
REAL_WORKERS = 16
SETTLE_S = 5


def serve(url: str) -> None:
    """Run a worker until its process is killed."""
    Worker(create_app(url, QUEUES)[0]).run()


@contextmanager
def real_workers(server: RealServer, count: int) -> Iterator[None]:
    """Run worker processes during the block, which begins once they have settled."""
    with ExitStack() as stack:
        for _ in range(count):
            (process := multiprocessing.get_context("spawn").Process(target=serve, args=(server.url,))).start()
            stack.callback(process.kill)
        with create_app(server.url, QUEUES)[0] as app:
            while sum(each.state != "starting" for each in app.inspector().workers()) < count:
                time.sleep(0.5)
        time.sleep(SETTLE_S)
        server.execute("CONFIG", "RESETSTAT")
        yield


def read_info(server: RealServer, name: str) -> int:
    """Return a number from INFO."""
    (value,) = re.findall(rf"^{name}:(\d+)", server.execute("INFO").decode(), re.MULTILINE)
    return int(value)


def measure_busy(seconds: float) -> tuple[int, float]:
    """Return a busy worker's connections, and its commands per second."""
    with valkey_server() as server:
        app, tasks = create_app(server.url, QUEUES)
        with real_workers(server, 1):
            with app:
                for task in tasks * 3:  # The slots go to ten different queues, which is the most expensive.
                    task.enqueue(3600)
            time.sleep(SETTLE_S)
            server.execute("CONFIG", "RESETSTAT")
            time.sleep(seconds)
            return read_info(server, "connected_clients") - 1, read_info(server, "total_commands_processed") / seconds


def measure_real(rate: float, seconds: float) -> float:
    """Return the commands per job of real workers."""

    async def main() -> int:
        app, tasks = create_app(server.url, QUEUES)
        async with app:
            return await produce(tasks, rate=rate * REAL_WORKERS, seconds=seconds)

    with valkey_server() as server, real_workers(server, REAL_WORKERS):
        jobs = asyncio.run(main())
        return read_info(server, "total_commands_processed") / jobs


def simulate(workers: int, queues: int, rate: float, seconds: float, *, restarts: bool) -> float:
    """Return the commands per job that was started, and print where they come from."""

    async def scenario(fleet: Fleet) -> float:
        await fleet.start_workers(workers)
        fleet.reset_counts()
        if restarts:
            asyncio.get_running_loop().call_later(seconds / 2, fleet.restart_server)
        enqueued = await produce(fleet.tasks, rate=rate * workers, seconds=seconds)
        commands, jobs = fleet.server.commands, len(fleet.starts)
        assert jobs > 0.99 * enqueued, "the workers have fallen behind"
        profile = ", ".join(f"{name} {count / jobs:.1f}" for name, count in commands.most_common(10))
        print(
            f"{workers} workers, {queues} queues: {commands.total() / jobs:.1f} commands per job ({profile})",
            flush=True,
        )
        return commands.total() / jobs

    return run_fleet(queues, scenario)


def main() -> None:
    """Print the counts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--workers", type=int, default=200, help="size of the large fleet")
    parser.add_argument("--rate", type=float, default=2, help="jobs per second and worker")
    parser.add_argument("--seconds", type=float, default=60, help="length of each measurement")
    parser.add_argument("--only", choices=("busy", "growth", "check"))
    options = parser.parse_args()
    load, results = (options.rate, options.seconds), {}
    if options.only in (None, "busy"):
        connections, commands = measure_busy(options.seconds)
        print(f"busy worker: {connections} connections, {commands:.1f} commands per second", flush=True)
        results |= {"connections_50_queues": connections, "busy_commands_per_s": round(commands, 1)}
    if options.only in (None, "check"):
        real, simulated = measure_real(*load), simulate(REAL_WORKERS, QUEUES, *load, restarts=False)
        print(f"{REAL_WORKERS} real workers: {real:.1f} commands per job, {real / simulated:.2f} times the simulated")
    if options.only in (None, "growth"):
        small = simulate(4, 1, *load, restarts=True)
        results["fleet_growth"] = round(simulate(options.workers, QUEUES, *load, restarts=True) / small, 2)
    if options.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
