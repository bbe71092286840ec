"""Celery, without a result backend."""

from celery import Celery

from peers.workload import FUNCTION, QUEUE_NAMES, URL

app = Celery("bench", broker=URL)
send = app.task(name="work")(FUNCTION).delay
senders = [app.task(name=name, queue=name)(FUNCTION).delay for name in QUEUE_NAMES[1:]] + [send]
app.conf.task_queues = {name: {} for name in ("celery", *QUEUE_NAMES[1:])}
