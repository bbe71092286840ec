"""A Celery application whose tasks repeat their input everywhere. `CELERY_SETTINGS` holds its settings as JSON."""

import json
import os

from celery import Celery
from celery.schedules import schedule

app = Celery("clinic", set_as_current=False)
app.conf.update(json.loads(os.environ["CELERY_SETTINGS"]))


class Visits(schedule):
    def __repr__(self):
        return f"<visits of {app.conf.patient}>"


app.conf.beat_schedule = {"visit": {"task": "clinic.echo", "schedule": Visits(3600), "args": [app.conf.patient]}}


@app.task
def echo(value):
    return value


@app.task(bind=True)
def fail(self, text, *, note):
    error = ValueError(f"{text} {note} {self.request.get('ward')}")
    raise error if self.request.retries else self.retry(exc=error, countdown=0.01)
