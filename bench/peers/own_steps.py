"""The echomq side of `bench/durable.py`. Arguments: the URL, the durability, and the numbers of jobs and steps."""

import sys
import time

from echomq import Context, EchoMQ, Worker

app = EchoMQ(sys.argv[1], durability=sys.argv[2])


def increment(number: int) -> int:
    """Return the next number."""
    return number + 1


@app.task(name="count", executor="thread")
def count(ctx: Context, steps: int) -> int:
    """Run the steps one after another."""
    number = 0
    for index in range(steps):
        number = ctx.step(f"step-{index}", increment, number)
    return number


def run(jobs: int, steps: int) -> float:
    """Return the seconds from enqueuing the jobs to having their results. By default, ten run at a time."""
    start = time.perf_counter()
    assert [job.result(600) for job in count.enqueue_many([(steps,)] * jobs)] == [steps] * jobs
    return time.perf_counter() - start


if __name__ == "__main__":
    with app, Worker(app):
        run(20, 10)
        print(run(*map(int, sys.argv[3:])))
