"""An application with a periodic task that is due once each time the file `TRIGGER` receives the time."""

import os
from pathlib import Path

from celery.schedules import BaseSchedule

from shop import add, app


class OnTouch(BaseSchedule):
    def is_due(self, last_run_at):
        trigger = Path(os.environ["TRIGGER"])
        return trigger.exists() and float(trigger.read_text() or 0) > last_run_at.timestamp(), 0.05


@app.on_after_finalize.connect
def add_schedule(sender, **_):
    sender.add_periodic_task(OnTouch(), add.s(1, 2), name="touched", queue="ticks")
