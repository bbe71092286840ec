"""The echomq side of `bench/workflows.py`: a worker application, and a client that times one workflow."""

import json
import os
import sys
import time

from echomq import EchoMQ
from echomq.workflows import chain, group

app = EchoMQ(os.environ["BENCH_URL"], task_defaults={"executor": "thread"})


@app.task(name="increment")
def increment(number: int) -> int:
    """Return the next number."""
    return number + 1


@app.task(name="total")
def total(numbers: list[int]) -> int:
    """Return the sum."""
    return sum(numbers)


def run(kind: str, count: int) -> int:
    """Build and submit a workflow, and wait for its result."""
    if kind == "chord":
        workflow = chain(group(increment.node(0) for _ in range(count)), total.node())
    else:
        workflow = chain([increment.node(0), *[increment.node() for _ in range(count - 1)]])
    return workflow.enqueue().result(timeout=600)


if __name__ == "__main__":
    kind, size = sys.argv[1:]
    run(kind, 20)  # Waits for the worker and opens the connections.
    start = time.perf_counter()
    assert run(kind, int(size)) == int(size)
    print(json.dumps({"seconds": time.perf_counter() - start}))
