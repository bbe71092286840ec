"""An ordinary Celery application. `CELERY_SETTINGS` holds its settings as JSON."""

import json
import os

from celery import Celery

app = Celery("shop", set_as_current=False)
app.conf.update(json.loads(os.environ.get("CELERY_SETTINGS", "{}")))


@app.task
def add(a, b):
    return a + b


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def fail(text):
    raise ValueError(text)
