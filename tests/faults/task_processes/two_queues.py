"""Process tasks in two queues. Each job returns the time of its start, and outlasts the wait for a task process."""

import time

from echomq import EchoMQ

app = EchoMQ()


def work() -> float:
    started_at = time.time()
    time.sleep(0.5)
    return started_at


@app.task(name="first", queue="first", executor="process")
def first() -> float:
    return work()


@app.task(name="second", queue="second", executor="process")
def second() -> float:
    return work()
