"""Tasks declared with `django.tasks` or its backport."""

import os

import django
from django.db import transaction
from django.dispatch import receiver

from demo.models import Note
from echomq import Fail, Secret

if django.VERSION < (6,):
    from django_tasks import TaskResultStatus, default_task_backend, exceptions, signals, task
else:
    from django.tasks import TaskResultStatus, default_task_backend, exceptions, signals, task

__all__ = ["TaskResultStatus", "default_task_backend", "exceptions", "signals"]


@task
def add(a, b=0):
    return {"sum": (a + b,)}


@task(takes_context=True)
def unlock(context, card, code: Secret[str]):
    raise Fail(f"{code} does not unlock {card}")


@task(queue_name="mail")
async def count_notes():
    return await Note.objects.acount()


@task(takes_context=True)
def flaky(context):
    if context.attempt == 1:
        raise KeyError("first attempt")
    return [context.attempt, context.task_result.id]


@task(priority=10, takes_context=True)
def urgent(context, number):
    return context.task_result.task.priority


@task
def fan_out():
    add.using(queue_name="mail").enqueue(1)
    with transaction.atomic():
        add.using(queue_name="mail").enqueue(2)


@task
def divide(a, b):
    return a / b


@task
def give_up():
    raise Fail("no")


@task(backend="immediate")
def elsewhere():
    return "ran"


@task(backend="heavy")
def process_id():
    return os.getpid()


ACCEPTS_OPTIONS = django.VERSION[:2] != (6, 0)
if ACCEPTS_OPTIONS:

    @task(max_attempts=3, backoff=0.01)
    def fail_three_times():
        raise KeyError("always")


def not_a_task():
    Note.objects.create(text="called")


@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def record(task_result, **kwargs):
    Note.objects.using("other").create(text=f"{task_result.id} {task_result.status}")
