"""A task for `echomq job debug`, which tries to change its own state."""

import json
import os
from decimal import Decimal
from typing import Any

from celery import Celery

app = Celery("debugged")
app.conf.update(json.loads(os.environ["CELERY_SETTINGS"]))


def charge(self: Any, amount: Decimal) -> None:
    self.update_state(state="PROGRESS")
    raise self.retry(exc=ValueError(f"{self.request.id} got {amount!r}"))


app.task(bind=True, name="charge")(charge)
