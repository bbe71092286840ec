"""A Celery application for revocations, rate limits and lanes."""

import time

from celery import signals

from shop import app, client, mq, record


@signals.task_revoked.connect
def on_revoked(request, terminated, signum, **_):
    record(request.id, f"task_revoked {terminated} {signum}")


@app.task(bind=True)
def hold(self):
    record(self.request.id, "started")
    while not client.exists(f"release:{self.request.id}"):
        time.sleep(0.02)


@app.task(bind=True)
def mark(self, *_):
    record(self.request.id, "started")


@app.task(rate_limit="1/h")
def hourly(key):
    record(key, "started")


@app.task(rate_limit="20/s")
def frequent():
    pass


@app.task(bind=True)
def family(self, depth):
    if depth and not self.request.retries:
        raise self.retry(countdown=0)
    if depth:
        family.delay(depth - 1)


@app.task
def occupy(key, label, seconds):
    record(key, label)
    time.sleep(seconds)


@app.task
def start_native(queue):
    frequent.apply()
    mq.task_by_name("native", queue=queue).enqueue()
