"""Settings for the test project. OVERRIDES is a JSON object of further settings."""

import json
import os

import django

SECRET_KEY = "test"
DEBUG = True
ROOT_URLCONF = "demo.urls"
INSTALLED_APPS = ["demo", "echomq.contrib.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{alias}.sqlite3", "OPTIONS": {"timeout": 60}}
    for alias in ("default", "other")
}
BACKEND = "echomq.contrib.django.backend.EchoMQBackend"
TASKS = {
    "default": {"BACKEND": BACKEND, "QUEUES": ["default", "mail"], "OPTIONS": {"max_attempts": 2, "backoff": 0.01}},
    "heavy": {"BACKEND": BACKEND, "OPTIONS": {"executor": "process"}},
    "once": {"BACKEND": BACKEND, "OPTIONS": {"max_attempts": 1, "executor": "thread"}},
    "immediate": {"BACKEND": f"django{'_' if django.VERSION < (6,) else '.'}tasks.backends.immediate.ImmediateBackend"},
}
globals().update(json.loads(os.environ.get("OVERRIDES", "{}")))
