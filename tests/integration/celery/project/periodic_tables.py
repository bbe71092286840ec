"""A Django site with django-celery-beat. As a script, it calls the function that its argument names."""

import os
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from zoneinfo import ZoneInfo

import django
from celery.schedules import BaseSchedule
from django.conf import settings
from django.core.management import call_command
from django.db import connection

from shop import app

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": os.environ["DATABASE"],
            "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
        }
    },
    USE_TZ=True,
    TIME_ZONE="UTC",
)
django.setup()
models = import_module("django_celery_beat.models")
app.conf.update(beat_scheduler="django", beat_max_loop_interval=0.1, result_expires=None)
app.conf.beat_schedule = {"from code": {"task": "shop.add", "schedule": 86400}}


def create(name, **fields):
    models.PeriodicTask.objects.create(name=name, task="shop.total", args=f'["{name}"]', queue="ticks", **fields)


def set_up():
    call_command("migrate", verbosity=0)
    now, hour = datetime.now(UTC), timedelta(hours=1)
    hourly = models.IntervalSchedule.objects.create(every=1, period="hours")
    overdue = {"interval": hourly, "last_run_at": now - 2 * hour}
    create("interval", **overdue)
    create("disabled", **overdue, enabled=False)
    create("expired", **overdue, expires=now - hour)
    create("not started", **overdue, start_time=now + hour)
    create("started", interval=hourly, start_time=now - hour)
    create("clocked", clocked=models.ClockedSchedule.objects.create(clocked_time=now), one_off=True)
    tokyo = (now - hour).astimezone(ZoneInfo("Asia/Tokyo"))
    for zone in ("Asia/Tokyo", "UTC"):
        crontab = models.CrontabSchedule.objects.create(minute=tokyo.minute, hour=tokyo.hour, timezone=zone)
        create(zone, crontab=crontab, last_run_at=now - 2 * hour)


def edit():
    task = models.PeriodicTask.objects.get(name="not started")
    task.start_time = None
    task.save()


class InDatabase(BaseSchedule):
    has_lost_connection = False

    def is_due(self, last_run_at):
        if not self.has_lost_connection:
            self.has_lost_connection = True
            connection.ensure_connection()
            connection.connection.close()
        return connection.cursor().execute("SELECT 1").fetchone() == (1,), 3600


def lose_connection():
    entry = {"task": "shop.total", "schedule": InDatabase(), "args": ["due"], "options": {"queue": "ticks"}}
    app.conf.update(beat_scheduler="celery.beat:Scheduler", beat_schedule={"conditional": entry})
    app.worker_main(["worker", "--queues=celery"])


if __name__ == "__main__":
    globals()[sys.argv[1]]()
