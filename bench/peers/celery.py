"""Celery, without a result backend."""

from celery import Celery

from peers.workload import FUNCTION, URL

app = Celery("bench", broker=URL)
send = app.task(name="work")(FUNCTION).delay
