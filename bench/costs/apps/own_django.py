"""echomq in a Django project."""

import os

import django
from django.core.management import call_command
from peers.workload import EXECUTOR

from costs.apps.shared import Work, declare, in_transaction, receiver
from costs.cases import Case

os.environ["DJANGO_SETTINGS_MODULE"] = "costs.apps.django_settings"
django.setup()
if os.environ.get("BENCH_IS_PRODUCER"):  # The producer starts before the worker.
    call_command("migrate", verbosity=0)

from echomq.contrib.django import app  # noqa: E402 - it needs the settings


def on_commit(case: Case) -> Work:
    task = app.task(name=case.task_name, executor=EXECUTOR)(receiver(case.value))
    return in_transaction(case, task.enqueue)


WORK = declare(globals())
