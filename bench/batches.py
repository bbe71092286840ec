"""Compare a batch task with an ordinary task when every call has a fixed cost.

    python bench/batches.py [--json] [--rounds N] [--jobs N]

Each call sleeps for 20 ms, like a request to a bulk API, in a worker with the default settings. The batch task runs
on its own queue and beside an ordinary task. Each ratio is the median of the ratios within a round.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ, Worker
from echomq.tasks import BatchItem
from tests.support.servers import valkey_server

VARIANTS = ("single", "own queue", "mixed queue")
CALL_S = 0.02


def main() -> None:
    """Print the throughput and the mean batch size of each variant."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=10_000, help="batch jobs per run; `single` runs a tenth as many")
    options = parser.parse_args()
    with valkey_server() as server:
        rounds = [
            {variant: asyncio.run(_measure(server.url, variant, options.jobs)) for variant in VARIANTS}
            for _ in range(options.rounds)
        ]
    results = {}
    for variant in VARIANTS:
        rate, size = map(statistics.median, zip(*(runs[variant] for runs in rounds), strict=True))
        ratio = statistics.median(runs[variant][0] / runs["single"][0] for runs in rounds)
        results[variant] = {"rate": rate, "mean_size": size, "ratio": ratio}
        print(f"{variant:11} {rate:7,.0f} jobs/s   {size:5.1f} jobs per call   {ratio:4.1f}x")
    if options.json:
        print(json.dumps(results))


async def _measure(url: str, variant: str, count: int) -> tuple[float, float]:
    """Return the jobs per second and per call."""
    app = EchoMQ(url)
    sizes: list[int] = []

    def single(_value: int) -> None:
        sizes.append(1)
        time.sleep(CALL_S)

    def batch(items: list[BatchItem[int]]) -> None:
        sizes.append(len(items))
        time.sleep(CALL_S)

    if variant == "mixed queue":
        app.task(single)
    task = app.task(single) if variant == "single" else app.batch_task(batch)
    count = count // 10 if variant == "single" else count
    async with app:
        await task.aenqueue_many([(number,) for number in range(count)])
        start = time.perf_counter()
        async with Worker(app) as worker:
            while worker.stats.completed < count:  # noqa: ASYNC110 - a counter has no event
                await asyncio.sleep(0.002)
            return count / (time.perf_counter() - start), statistics.mean(sizes)


if __name__ == "__main__":
    main()
