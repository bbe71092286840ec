"""The module that a worker loads in a Django project: `echomq worker echomq.contrib.django.worker:app`.

`manage.py echomq worker` runs that command. Importing this module sets up Django and imports the project's tasks.
"""

import os
import sys
from importlib.machinery import ModuleSpec

import django
from django.conf import settings
from django.core import checks
from django.core.management.base import BaseCommand, SystemCheckError
from django.db import connections
from django.urls import get_resolver
from django.utils.module_loading import import_string

from echomq._utils.errors import InvalidAppError
from echomq.contrib.django.conf import CHECKS_VARIABLE, get_app
from echomq.engine.worker.telemetry.log import LOG
from echomq.features.task_processes.ipc import IS_TASK_PROCESS


def _import_urlconf() -> bool:
    """Find the tasks that only views import, and let the task processes share the views. Return whether that worked."""
    try:
        if getattr(settings, "ROOT_URLCONF", None):
            _ = get_resolver().reverse_dict  # Also builds the tables that `reverse` needs.
    except Exception:  # A view may need something that only the web servers have.
        if not IS_TASK_PROCESS.is_set():
            LOG.exception("Failed to import the URLconf. The worker lacks the tasks that only views import")
        return False
    return True


def _run_system_checks(*, has_urls: bool) -> None:
    if not has_urls:  # These checks would raise the URLconf's error again.
        registered = checks.registry.registry.registered_checks
        registered -= {check for check in registered if checks.Tags.urls in check.tags}
    try:
        BaseCommand().check()
    except SystemCheckError as error:
        sys.stderr.write(f"{error}\n")
        raise InvalidAppError(f"{__name__}:app", "Django's system checks have failed") from None


django.setup()
app = get_app()
app.registry.load()
_has_urls = _import_urlconf()
if os.environ.get(CHECKS_VARIABLE) and not IS_TASK_PROCESS.is_set():
    _run_system_checks(has_urls=_has_urls)
# A child of `multiprocessing` runs its parent's main module before it imports any task. This process has none.
if (_main := sys.modules["__main__"]).__spec__ is None and not hasattr(_main, "__file__"):
    _main.__spec__ = ModuleSpec(f"{__package__}.child_setup", None)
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
