"""The DBOS side of `bench/durable.py`. Arguments: the database URL, and the numbers of workflows and steps."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS


@DBOS.step()
def increment(number: int) -> int:
    """Return the next number."""
    return number + 1


@DBOS.workflow()
def count(steps: int) -> int:
    """Run the steps one after another."""
    number = 0
    for _ in range(steps):
        number = increment(number)
    return number


def run(workflows: int, steps: int) -> float:
    """Return the seconds for these workflows, ten at a time. Calling them directly avoids the polling of a queue."""
    start = time.perf_counter()
    with ThreadPoolExecutor(10) as threads:
        assert list(threads.map(count, [steps] * workflows)) == [steps] * workflows
    return time.perf_counter() - start


if __name__ == "__main__":
    DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "log_level": "ERROR"})
    DBOS.launch()
    run(20, 10)
    print(run(*map(int, sys.argv[2:])))
    DBOS.destroy()
