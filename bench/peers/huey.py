"""huey: threads, one blocking pop for each job. No results, no periodic tasks."""

import threading

from huey import RedisHuey

from peers.tally import Tally, arguments, ready, send_all

THREADS = 4

role, url, count = arguments()
queue = RedisHuey("bench", url=url, results=False, store_none=False)
tally = Tally(count, stamps=role == "idle")


@queue.task()
def handle(payload: str) -> None:
    """Record the call."""
    tally.record(payload)


if role in ("bulk", "single", "send"):
    send_all(role, count, handle)
done = threading.Event()
tally.done = done.set
consumer = queue.create_consumer(workers=THREADS, periodic=False, check_worker_health=False)
consumer.start()
if role == "idle":
    ready()
done.wait()
tally.report()
