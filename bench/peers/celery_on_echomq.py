"""The application of `peers.celery`, with echomq as its broker."""

import os

from peers.celery import app, send

__all__ = ["app", "send"]

app.conf.update(broker_transport="echomq.contrib.celery:Transport", worker_pool=os.environ["BENCH_POOL"])
