"""Measure task payload encoding and decoding, relative to the standard `json` module.

    python bench/envelope.py [--json]

Encoding includes the round-trip check and decoding includes type validation; `json` does neither.
"""

import json
import statistics
import sys
import time
import timeit
from collections.abc import Callable

from echomq import Context, EchoMQ
from echomq.testing import FakeJob

ROUNDS = 9
CALLS = 20_000


def main() -> None:
    """Time all four in turn and print the medians."""
    app = EchoMQ()
    registry = app.registry

    @app.task
    async def welcome(ctx: Context, user_id: int, subject: str, urgency: float = 0.0) -> None: ...

    payload = welcome.message(42, "welcome aboard", 0.5).payload()
    document = json.loads(payload)
    injected = {"ctx": FakeJob().context}
    operations: dict[str, Callable[[], object]] = {
        "write": lambda: welcome.message(42, "welcome aboard", 0.5).payload(),
        "read": lambda: registry.decode(payload).to_call_args(injected),
        "dumps": lambda: json.dumps(document).encode(),
        "loads": lambda: json.loads(payload),
    }
    times: dict[str, list[float]] = {name: [] for name in operations}
    for _ in range(ROUNDS):
        for name, call in operations.items():
            times[name].append(timeit.timeit(call, number=CALLS, timer=time.process_time) / CALLS * 1e6)
    us = {name: statistics.median(samples) for name, samples in times.items()}
    print(
        f"CPU time: write {us['write']:.2f} us, read {us['read']:.2f} us (median of {ROUNDS} rounds of {CALLS} calls)"
    )
    print(f"plain json, unchecked: dumps {us['dumps']:.2f} us, loads {us['loads']:.2f} us")
    if "--json" in sys.argv:
        results = {
            "write_us": us["write"],
            "read_us": us["read"],
            "ratio_write": us["write"] / us["dumps"],
            "ratio_read": us["read"] / us["loads"],
        }
        print(json.dumps({name: round(value, 3) for name, value in results.items()}))


if __name__ == "__main__":
    main()
