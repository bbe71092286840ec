"""An ordinary Celery application. `CELERY_SETTINGS` holds its settings as JSON."""

import json
import os
import signal
import time
from contextlib import nullcontext

import redis
from celery import Celery, Task, signals
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request

from echomq import EchoMQ, Middleware

app = Celery("shop", set_as_current=False)
app.conf.update(json.loads(os.environ.get("CELERY_SETTINGS", "{}")))
url = app.conf.get("events_url") or app.conf.broker_url
mq = EchoMQ(url, queue=os.environ.get("NATIVE_QUEUE", "native"))
client = redis.Redis.from_url(url, socket_timeout=None)
initialized = []


def record(key, event):
    """Append to a list that tests read, and return its length."""
    return client.rpush(f"events:{key}", event)


@signals.worker_init.connect
def on_worker_init(**_):
    initialized.append("worker_init")


@signals.worker_process_init.connect
def on_process_init(**_):
    initialized.append("worker_process_init")


def on_lifetime_signal(signal, **_):
    record("worker", signal.name)


for lifetime_signal in (signals.worker_ready, signals.worker_process_shutdown, signals.worker_shutdown):
    lifetime_signal.connect(on_lifetime_signal)


@signals.task_failure.connect
def on_failure(task_id, exception, **_):
    record(task_id, f"task_failure {type(exception).__name__}")


@app.task
def errback(request, error, traceback):
    record(request.id, "errback")


@app.task
def add(a, b):
    return a + b


@app.task(name="shop:echo")
def echo(value):
    return value


@mq.task(name="native")
def native(a: int, b: int) -> int:
    return a * b


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def log_in(password, account):
    raise ValueError(f"cannot use {password} or {account['api_key']}")


@app.task
def fail(text):
    raise ValueError(text) from KeyError("cause")


@app.task
def describe_process():
    return {"pid": os.getpid(), "initialized": initialized}


@app.task(bind=True)
def misbehave(self, how, times=1000):
    """Do something on the first `times` runs, and then return the number of runs."""
    record(self.request.id, "run")
    runs = client.lrange(f"events:{self.request.id}", 0, -1).count(b"run")
    if runs > times:
        return runs
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "retry":
        raise self.retry(countdown=0)
    if how == "hang":
        time.sleep(1000)
    if how == "wait":
        return bool(client.blpop(f"events:{self.request.id}:go"))
    errors = {"exit": SystemExit(3), "ignore": Ignore(), "reject": Reject(), "requeue": Reject(requeue=True)}
    errors["memory"] = MemoryError()
    raise errors.get(how, ValueError(how))


def variant(name, **options):
    app.task(misbehave.run.__func__, name=f"shop.{name}", bind=True, **options)


variant("late", acks_late=True)
variant("redelivered", acks_late=True, reject_on_worker_lost=True)
variant("retried", retry_on_worker_lost=True, default_retry_delay=0)
variant("unacked", acks_late=True, acks_on_failure_or_timeout=False, time_limit=1)


variant("forbidden")


@app.task(name="shop.flaky", bind=True, autoretry_for=(OSError,), default_retry_delay=0.01)
def flaky(self, failures):
    if self.request.retries < failures:
        raise OSError(f"attempt {self.request.retries + 1}")
    return failures


@app.task(name="shop.retry_too_late", bind=True)
def retry_too_late(self, seconds):
    if not self.request.retries:
        raise self.retry(countdown=seconds, expires=seconds / 2)


class Guard(Middleware):
    def around(self, ctx):
        if ctx.task == "shop.forbidden":
            raise PermissionError
        return nullcontext()


mq.add_middleware(Guard())


class RecordingRequest(Request):
    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        record(self.id, f"on_timeout {timeout}")


class RecordingTask(Task):
    Request = RecordingRequest


variant("custom", base=RecordingTask, time_limit=0.3)
