"""The Django project of every queue."""

import os

from peers.workload import EXECUTOR, URL

from costs.apps.shared import CASES

SECRET_KEY = "bench"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ["BENCH_DATABASE"],
        "CONN_MAX_AGE": None,
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF"},
    }
}
INSTALLED_APPS = ["echomq.contrib.django"] if EXECUTOR else []
ECHOMQ = {"URL": URL, "OUTBOX_DATABASES": ["default"] if CASES[0].options.get("outbox") else []}
