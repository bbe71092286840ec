"""Enqueue jobs through one of the applications, and print the result as JSON.

    python -m peers.producer APPLICATION ROLE COUNT PAYLOAD_BYTES [JOBS_PER_SECOND]

- `fill` enqueues COUNT jobs with the fastest API.
- `burst` does the same, and reports when it began.
- `rates` reports jobs per second, for COUNT jobs one at a time and for `BULK_FACTOR` times as many in bulk.
- `neighbor` enqueues each job when the previous one has run, and reports the durations without and with the long job.
- `steady` enqueues with exponential gaps to random lanes, and reports the time before each call.
"""

import base64
import importlib
import json
import os
import random
import sys
import time

from peers.workload import DIGITS, LONG_JOB, times

BATCH_SIZE = 1000
BULK_FACTOR = 10
WARM_UP_JOBS = 50
PAUSE_S = 0.01

name, role, count, size = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
application = importlib.import_module(f"peers.{name}")
has_bulk = hasattr(application, "send_many")
filler = base64.b64encode(os.urandom(size)).decode()[: size - DIGITS]


def payloads(total: int) -> list[str]:
    """Return numbered payloads."""
    return [f"{number:0{DIGITS}}{filler}" for number in range(total)]


def send_each(items: list[str]) -> None:
    """Enqueue one job at a time."""
    for item in items:
        application.send(item)


def send_all(items: list[str]) -> None:
    """Enqueue with the bulk API, or else one job at a time."""
    if has_bulk:
        for start in range(0, len(items), BATCH_SIZE):
            application.send_many(items[start : start + BATCH_SIZE])
    else:
        send_each(items)


def fill() -> object:
    """Run the `fill` role."""
    return send_all(payloads(count))


def rates() -> object:
    """Run the `rates` role."""
    send_all(payloads(WARM_UP_JOBS))  # Opens the connections.
    found = {}
    for key, send, total in (
        ("single", send_each, count),
        ("bulk", send_all, count * BULK_FACTOR if has_bulk else count),
    ):
        items = payloads(total)
        started = time.perf_counter()
        send(items)
        found[key] = total / (time.perf_counter() - started)
    return found


def burst() -> object:
    """Run the `burst` role."""
    started = time.monotonic_ns()
    fill()
    return started


def neighbor() -> object:
    """Run the `neighbor` role."""
    for number, item in enumerate(payloads(count)):
        application.send(item)
        while not times[number]:
            time.sleep(PAUSE_S)
    return [[ns / 1e6 for ns in part] for part in (times[:LONG_JOB], times[LONG_JOB + 1 :])]


def steady() -> object:
    """Run the `steady` role. Every queue gets the same schedule, and a late call does not shift the later ones."""
    gaps, targets = random.Random(0), random.Random(1)
    sent, due = [], time.monotonic()
    for item in payloads(count):
        due += gaps.expovariate(float(sys.argv[5]))
        send = targets.choice(getattr(application, "senders", [application.send]))
        time.sleep(max(0, due - time.monotonic()))
        sent.append(time.monotonic_ns())
        send(item)
    return sent


print(json.dumps({"fill": fill, "burst": burst, "rates": rates, "neighbor": neighbor, "steady": steady}[role]()))
