"""The application of `peers.celery`, with the transport and the size that the environment names."""

import os

from peers.celery import app, send

__all__ = ["app", "send"]

app.conf.broker_transport = os.environ["BENCH_TRANSPORT"] or None
# Objects that the garbage collector tracks, like those of a large code base. Each takes about 1 kB.
data = [[os.urandom(900)] for _ in range(1000 * int(os.environ["BENCH_MEGABYTES"]))]
