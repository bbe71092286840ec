"""The task for the queue in `BENCH_QUEUE`, set up as each queue's documentation describes for Django."""

import gc
import os

import django

django.setup()

from peers.website import services  # noqa: E402 - needs Django

URL, QUEUE = os.environ["ECHOMQ_URL"], os.environ["BENCH_QUEUE"]

if QUEUE == "celery":
    from celery import Celery, signals

    app = Celery("bench", broker=URL)
    app.task(name="work")(services.work)
    if os.environ.get("BENCH_FREEZE"):
        signals.worker_before_create_process.connect(lambda **_: gc.freeze(), weak=False)
elif QUEUE == "dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=URL))
    dramatiq.actor(services.work, max_retries=0)
else:
    from django.core import checks
    from redis import Redis
    from rq.worker_pool import WorkerPool

    checks.run_checks()  # Imports the URLconf, as `manage.py rqworker` does.
    WorkerPool(["default"], Redis.from_url(URL), num_workers=os.cpu_count() or 1).start()
