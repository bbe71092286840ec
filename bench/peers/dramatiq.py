"""Dramatiq with worker threads, a large prefetch and no middleware."""

import os
import threading
import time

os.environ.setdefault("dramatiq_queue_prefetch", "1000")

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from peers.tally import Tally, arguments, ready, send_all

THREADS = 4

role, url, count = arguments()
broker = RedisBroker(url=url, middleware=[])
dramatiq.set_broker(broker)
tally = Tally(count, stamps=role == "idle")


@dramatiq.actor
def handle(payload: str) -> None:
    """Record the call."""
    tally.record(payload)


if role in ("bulk", "single", "send"):
    send_all(role, count, handle.send)
done = threading.Event()
tally.done = done.set
worker = dramatiq.Worker(broker, worker_threads=THREADS)
worker.start()
if role == "idle":
    time.sleep(1.0)
    ready()
done.wait()
tally.report()
