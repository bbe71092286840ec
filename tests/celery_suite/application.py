"""The application of the worker, set up as Celery's fixtures set up theirs."""

import json
import os
import pkgutil

from celery.contrib.testing.app import TestApp

app = TestApp(config=json.loads(os.environ["CELERY_SETTINGS"]) | {"worker_concurrency": 1}, enable_logging=True)
app.register_task(pkgutil.resolve_name("t.integration.tasks:ClassBasedAutoRetryTask"))
