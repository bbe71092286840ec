"""Adds tasks to the application in shop.py that let a test choose when a process dies."""

import ctypes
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


@app.task(name="send_mail")
def send_mail(number):
    """The first two runs last until they are killed."""
    if record("started", number) <= 2:
        signal.pause()
    record("sent", number)


@app.task(name="hold_gil", bind=True)
def hold_gil(self):
    """The first run lasts until it is killed, and lets no Python code run in its process, not even for a signal."""
    if record(self.request.id, os.getpid()) == 1:
        libc, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(128)
        libc.pthread_mutex_init(mutex, None)
        libc.pthread_mutex_lock(mutex)
        libc.pthread_mutex_lock(mutex)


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
