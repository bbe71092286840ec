"""Adds what deployments have around their tasks to the application in shop.py."""

import os
import sqlite3
import threading
import time

import structlog
from celery import bootsteps, signals
from celery.worker.control import inspect_command
from django.conf import settings
from django_structlog.celery.steps import DjangoStructLogInitStep
from kombu import Queue
from kombu.common import Broadcast

from shop import app, record

settings.configure()
time.sleep(app.conf.get("import_seconds", 0))
database = sqlite3.connect(":memory:")
data = b"x" * (app.conf.get("megabytes", 0) << 20)
app.conf.task_queues = [Queue("celery"), Broadcast("news")]


class Liveness(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Timer",)

    def start(self, worker):
        worker.timer.call_repeatedly(0.5, record, ("liveness", "alive"))


app.steps["worker"] |= {Liveness, DjangoStructLogInitStep}


@inspect_command()
def answer(state):
    return 42


@signals.worker_init.connect
def load_model(**_):
    time.sleep(app.conf.get("init_seconds", 0))
    record("worker_init", os.getpid())


@app.task(name="log_context")
def log_context():
    return structlog.contextvars.get_contextvars()


@app.task(name="query")
def query():
    return database.execute("SELECT 7").fetchone()[0]


@app.task(name="leave_thread")
def leave_thread():
    threading.Thread(target=time.sleep, args=(1000,), daemon=False).start()


@app.task(name="clean_up", bind=True)
def clean_up(self):
    try:
        record(self.request.id, "started")
        while True:
            time.sleep(0.02)
    finally:
        record(self.request.id, "finally")
