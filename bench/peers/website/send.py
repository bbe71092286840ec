"""A producer that does not import the site. Each line of its input has a count, a duration and a timeout or 0."""

import os
import sys
from collections.abc import Callable

URL, QUEUE = os.environ["ECHOMQ_URL"], os.environ["BENCH_QUEUE"]


def connect() -> Callable[[float, float | None], object]:
    """Return the function that enqueues one job."""
    if QUEUE == "echomq":
        from echomq import EchoMQ  # noqa: PLC0415

        task = EchoMQ(URL).task_by_name(os.environ.get("BENCH_TASK", "work"))
        return lambda seconds, timeout: (task.options(timeout=timeout) if timeout else task).enqueue(seconds)
    if QUEUE == "celery":
        from celery import Celery  # noqa: PLC0415

        app = Celery(broker=URL)
        return lambda seconds, timeout: app.send_task("work", (seconds,), time_limit=timeout)
    if QUEUE == "dramatiq":
        from dramatiq import Message  # noqa: PLC0415
        from dramatiq.brokers.redis import RedisBroker  # noqa: PLC0415

        broker = RedisBroker(url=URL)
        return lambda seconds, timeout: broker.enqueue(
            Message("default", "work", (seconds,), {}, {"time_limit": 1000 * timeout} if timeout else {})
        )
    from redis import Redis  # noqa: PLC0415
    from rq import Queue  # noqa: PLC0415

    queue = Queue(connection=Redis.from_url(URL))
    return lambda seconds, _: queue.enqueue("peers.website.services.work", seconds)


send = connect()
for line in sys.stdin:
    count, seconds, timeout = map(float, line.split())
    for _ in range(int(count)):
        send(seconds, timeout or None)
    print("sent", flush=True)
