"""The module that a worker loads in a Django project: `echomq worker echomq.contrib.django.worker:app`.

`manage.py echomq worker` runs that command. Importing this module sets up Django and imports the project's tasks.
"""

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
# If the project uses echomq as a backend of `django.tasks`, this loop imports our backend module.
for _params in getattr(settings, "TASKS", {}).values():
    import_string(_params["BACKEND"])
if (_backend := sys.modules.get("echomq.contrib.django.backend")) is not None:
    _backend.prepare_worker()

# Close the database connections that the imports have opened, because jobs run in other threads. Also close the pools,
# so that they are created again once the worker has turned on `CONN_HEALTH_CHECKS`.
for _connection in connections.all(initialized_only=True):
    _connection.close()
    if hasattr(_connection, "close_pool"):
        _connection.close_pool()
