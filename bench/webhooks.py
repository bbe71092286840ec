"""Check that dead webhook endpoints do not slow down the healthy ones.

    python bench/webhooks.py [--json] [--rounds N] [--failures 503,refused,hang] [--concurrency N]

One default worker runs `examples/saas` with PostgreSQL. Each of 50 tenants has a healthy endpoint. Five also have a
second endpoint with 1,000 deliveries, which are enqueued first. That endpoint responds with 503 and asks for a pause of
one second, refuses the connection, or hangs until the request times out. Each round also has a run without them.

- burst: every healthy endpoint gets 50 deliveries at once, just as the dead ones start to fail. The time is that until
  the last one has arrived, among all tenants (`burst`) and among the five (`burst_affected`).
- steady: afterwards, every tenant publishes an event each second through the web application. The time is the mean
  from the request to the arrival, for all tenants (`steady`) and for the five (`steady_affected`).
- onset: the same mean for all tenants, in the first eight seconds after five more endpoints have died.

The result is the median of each time, relative to the run without dead endpoints. Until their first timeout pauses
them, five hanging endpoints can hold 20 slots, and a default worker has ten. So `burst` and `onset` show that cost for
`hang`. The exit status is 1 if `burst` or `burst_affected` is above 1.2.
"""

import argparse
import json
import socket
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import httpx

from tests.support.saas import Endpoint, Receiver, Reply, receiving, running_saas
from tests.support.subprocesses import wait_until

TENANTS, AFFECTED = 50, 5
BACKLOG, WARM_UP, BURST = 1000, 20, 50
STEADY_S = 8


def hang() -> Reply:
    """Respond after the worker has given up."""
    time.sleep(10)
    return 503, {}


def collect_arrivals(receiver: Receiver, endpoints: Sequence[Endpoint], count: int) -> list[list[float]]:
    """Wait for `count` requests to each endpoint, and return their times."""
    wait_until(lambda: all(len(receiver.requests[each.path]) >= count for each in endpoints))
    return [[request.received_at for request in receiver.requests.pop(each.path)] for each in endpoints]


def measure_latencies(receiver: Receiver, tenants: Sequence[httpx.Client], healthy: Sequence[Endpoint]) -> list[float]:
    """Publish an event for each tenant every second, and return each tenant's mean time until the arrival."""
    started, published = time.monotonic(), [[] for _ in tenants]
    for number in range(STEADY_S * TENANTS):
        time.sleep(max(started + number / TENANTS - time.monotonic(), 0))
        published[number % TENANTS].append(time.monotonic())
        tenants[number % TENANTS].post("/events").raise_for_status()
    pairs = zip(collect_arrivals(receiver, healthy, STEADY_S), published, strict=True)
    return [statistics.mean(arrivals) - statistics.mean(requests) for arrivals, requests in pairs]


def measure(failure: str, worker_options: Sequence[str]) -> dict[str, float]:
    """Return the times of one run on a new deployment, in seconds."""
    with receiving() as receiver, socket.socket() as closed, running_saas() as saas, saas.worker(*worker_options):
        closed.bind(("127.0.0.1", 0))
        origin = f"http://127.0.0.1:{closed.getsockname()[1]}" if failure == "refused" else receiver.url
        receiver.replies = {"/503": lambda: (503, {"Retry-After": "1"}), "/hang": hang}
        tenants = [saas.sign_up() for _ in range(TENANTS)]
        healthy = [saas.add_endpoint(tenant, receiver.url, f"/healthy/{n}") for n, tenant in enumerate(tenants)]
        saas.enqueue_deliveries([(each, WARM_UP) for each in healthy])
        collect_arrivals(receiver, healthy, WARM_UP)

        def add_dead_endpoints() -> list[tuple[Endpoint, int]]:
            affected = [] if failure == "none" else tenants[:AFFECTED]
            return [(saas.add_endpoint(tenant, origin, f"/{failure}"), BACKLOG) for tenant in affected]

        backlogs = add_dead_endpoints()
        started = saas.enqueue_deliveries(backlogs + [(each, BURST) for each in healthy])[len(backlogs)]
        burst = [max(times) - started for times in collect_arrivals(receiver, healthy, BURST)]
        steady = measure_latencies(receiver, tenants, healthy)
        saas.enqueue_deliveries(add_dead_endpoints())
        onset = measure_latencies(receiver, tenants, healthy)
    return {
        "burst": max(burst),
        "burst_affected": max(burst[:AFFECTED]),
        "steady": statistics.mean(steady),
        "steady_affected": statistics.mean(steady[:AFFECTED]),
        "onset": statistics.mean(onset),
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--failures", default="503,refused,hang")
    parser.add_argument("--concurrency", help="the worker's slots (default: those of `echomq worker`)")
    options = parser.parse_args()
    worker_options = ["--log-level=error", *(["--concurrency", options.concurrency] if options.concurrency else [])]
    runs: dict[str, list[dict[str, float]]] = {failure: [] for failure in ("none", *options.failures.split(","))}
    for _ in range(options.rounds):
        for failure, results in runs.items():
            results.append(measure(failure, worker_options))
            print(f"{failure:>8}", *(f"{name} {seconds:.3f} s" for name, seconds in results[-1].items()), flush=True)
    medians = {
        failure: {name: statistics.median(result[name] for result in results) for name in results[0]}
        for failure, results in runs.items()
    }
    baseline = medians.pop("none")
    ratios = {
        failure: {name: round(seconds / baseline[name], 2) for name, seconds in times.items()}
        for failure, times in medians.items()
    }
    for failure, each in ratios.items():
        print(f"{failure:>8}", *(f"{name} {ratio:.2f}" for name, ratio in each.items()))
    if options.json:
        print(json.dumps(ratios))
    sys.exit(any(max(each["burst"], each["burst_affected"]) > 1.2 for each in ratios.values()))


if __name__ == "__main__":
    main()
