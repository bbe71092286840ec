"""Adds tasks to the application in shop.py that let a test choose when a process dies."""

import os
import signal
from contextlib import contextmanager

from celery import signals

from echomq import Middleware
from shop import app, mq, record


@app.task(name="step")
def step(number, blocks=False):
    """Return a number. If `blocks`, the first run lasts until it is killed."""
    if blocks and record(f"step-{number}", "run") == 1:
        signal.pause()
    return number


@app.task(name="fatal_total")
def fatal_total(numbers):
    return sum(numbers)


@app.task(name="member")
def member():
    return 1


class DieBeforeAcknowledging(Middleware):
    @contextmanager
    def around(self, ctx):
        yield
        if ctx.task == "member" and ctx.attempt == 1:
            os.kill(os.getpid(), signal.SIGKILL)


mq.add_middleware(DieBeforeAcknowledging())


@signals.before_task_publish.connect(sender="fatal_total")
def die_once(headers, **_):
    if record(headers["id"], "publish") == 1:
        os.kill(os.getpid(), signal.SIGKILL)
