"""A task for `echomq job debug`, which tries to change its own state."""

import json
import os
from decimal import Decimal
from typing import Any

from celery import Celery
from celery.utils.log import get_task_logger

app = Celery("debugged")
app.conf.update(json.loads(os.environ["CELERY_SETTINGS"]))


def charge(self: Any, amount: Decimal) -> None:
    self.update_state(state="PROGRESS")
    get_task_logger(__name__).info("The next charge is %s", self.apply_async([amount], queue="later").state)
    raise self.retry(exc=ValueError(f"{self.request.id} got {amount!r}"))


app.task(bind=True, name="charge")(charge)
