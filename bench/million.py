"""Compare the server's CPU time per drained job with 1,000,000 waiting jobs and with 100,000.

    python bench/million.py [--json] [--jobs N] [--slices N]

Two servers take turns, so that a change in the machine's speed affects both. In each turn, a worker with default
settings drains a tenth of the large backlog, and then a whole small one on a new server. Enqueueing is not timed.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from redis import Redis

from echomq import EchoMQ, Worker
from tests.support.servers import valkey_server

SLICES = 10
JOBS_PER_ENQUEUE = 10_000


def main() -> None:
    """Print the cost of each slice, and the ratio of the totals."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the ratio as one JSON object at the end")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the size of the large backlog")
    parser.add_argument("--slices", type=int, default=SLICES, choices=range(1, SLICES + 1), help="tenths to drain")
    options = parser.parse_args()
    slice_jobs, large_us, small_us = options.jobs // SLICES, [], []
    with backlog(options.jobs) as large:
        for number in range(1, options.slices + 1):
            large_us.append(asyncio.run(drain(*large, until_completed=number * slice_jobs)))
            with backlog(slice_jobs) as small:
                small_us.append(asyncio.run(drain(*small, until_completed=slice_jobs)))
            print(f"slice {number}: {large_us[-1]:.1f} µs per job, against {small_us[-1]:.1f}", flush=True)
        allocator = large[1].info("memory")["mem_allocator"]
    ratio = sum(large_us) / sum(small_us)
    print(f"ratio {ratio:.2f}, with the allocator {allocator}")
    if options.json:
        print(json.dumps({"server_cpu_ratio": round(ratio, 2)}))


@contextmanager
def backlog(jobs: int) -> Iterator[tuple[EchoMQ, Redis]]:
    """Run a server on which so many no-op sync jobs are waiting."""
    with valkey_server() as server, EchoMQ(server.url) as app, Redis(unix_socket_path=str(server.unix_path)) as client:

        @app.task(name="noop", executor="thread")
        def noop(text: str) -> None: ...

        payload = noop.message("0" * 64).payload()
        for start in range(0, jobs, JOBS_PER_ENQUEUE):
            app.jobs("default").enqueue_many([payload] * min(JOBS_PER_ENQUEUE, jobs - start))
        yield app, client


async def drain(app: EchoMQ, client: Redis, *, until_completed: int) -> float:
    """Run a worker until the queue has completed so many jobs, and return the server's µs per job."""

    def count_completed() -> int:
        return int(client.hget("emq:{default}:metrics:completed", "count") or 0)

    def read_cpu_s() -> float:
        info = client.info("cpu")
        return info["used_cpu_sys"] + info["used_cpu_user"]

    completed, cpu_s = count_completed(), read_cpu_s()
    async with Worker(app) as worker:
        while completed + worker.stats.completed < until_completed:  # noqa: ASYNC110 - a counter has no event
            await asyncio.sleep(0.02)
    return (read_cpu_s() - cpu_s) * 1e6 / (count_completed() - completed)


if __name__ == "__main__":
    main()
