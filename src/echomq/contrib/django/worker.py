"""The worker's target: `echomq worker echomq.contrib.django.worker:app`. Importing it sets up Django."""

import sys
from importlib import import_module

import django
from django.conf import settings
from django.db import connections
from django.utils.module_loading import import_string

from echomq.contrib.django.conf import get_app

django.setup()
app = get_app()
app.registry.load()
if urlconf := getattr(settings, "ROOT_URLCONF", None):
    import_module(urlconf)  # Finds the tasks that views import from modules other than `tasks`.
for _params in getattr(settings, "TASKS", {}).values():
    import_string(_params["BACKEND"])
if (_backend := sys.modules.get("echomq.contrib.django.backend")) is not None:
    _backend.prepare_worker()

# Close what the imports have opened. Jobs use other threads, and need pools that are created with health checks on.
for _connection in connections.all(initialized_only=True):
    _connection.close()
    if hasattr(_connection, "close_pool"):
        _connection.close_pool()
