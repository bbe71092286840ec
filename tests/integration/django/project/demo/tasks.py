import asyncio
import os
import threading
from contextvars import ContextVar
from dataclasses import dataclass

from asgiref.local import Local
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.utils import timezone, translation

from demo.models import Note
from echomq import Context
from echomq.contrib.django import app, task
from echomq.tasks import BatchItem


def _write(ctx: Context, text: str) -> tuple[int, int]:
    Note.objects.create(text=text)
    return ctx.attempt, os.getpid()


@task
def write(ctx: Context, text: str) -> tuple[int, int]:
    return _write(ctx, text)


@task(executor="process")
def write_in_process(ctx: Context, text: str) -> tuple[int, int]:
    return _write(ctx, text)


@task
async def write_async(ctx: Context, text: str) -> tuple[int, int]:
    await Note.objects.acreate(text=text)
    return ctx.attempt, os.getpid()


@app.batch_task(max_size=3, max_wait=3600)
def write_many(items: list[BatchItem[str]]) -> None:
    Note.objects.bulk_create(Note(text=item.value) for item in items)


@dataclass
class Loaded:
    note: Note


app.register_type(Loaded, encode=lambda loaded: loaded.note.pk, decode=lambda pk: Loaded(Note.objects.get(pk=pk)))


@task
def read(loaded: Loaded) -> str:
    return loaded.note.text


@task(on_commit=False)
def audit() -> None: ...


@task
def chain(text: str) -> None:
    with transaction.atomic():
        write.enqueue(text)


@task
def count_logged_queries() -> int:
    Note.objects.count()
    return len(connection.queries)


@task
def leave_transaction_open() -> None:
    transaction.atomic().__enter__()
    Note.objects.create(text="uncommitted")


_BARRIER = threading.Barrier(2)


@task(max_attempts=1)
async def meet() -> None:
    """Finishes only if two jobs are in sync code at the same time."""
    await asyncio.wait_for(sync_to_async(_BARRIER.wait)(60), 90)


_LOCAL, _VARIABLE = Local(), ContextVar("variable", default="unset")


def _swap_context() -> list[str]:
    """Return the context that the job starts with, and leave another behind."""
    seen = [
        translation.get_language(),
        timezone.get_current_timezone_name(),
        getattr(_LOCAL, "tenant", "unset"),
        _VARIABLE.get(),
    ]
    translation.activate("de")
    timezone.activate("Europe/Berlin")
    _LOCAL.tenant = "leaked"
    _VARIABLE.set("leaked")
    return seen


@task
def swap_in_thread() -> list[str]:
    return _swap_context()


@task(executor="process")
def swap_in_process() -> list[str]:
    return _swap_context()


@task
async def swap_async() -> list[str]:
    return _swap_context()


@app.batch_task(max_size=1)
def swap_in_batch(items: list[BatchItem[None, list[str]]]) -> None:
    items[0].complete(_swap_context())


def enqueue_swaps():
    """Enqueue more jobs for each executor than the tests' workers have threads or processes."""
    handles = [task.enqueue() for task in (swap_in_thread, swap_in_process, swap_async) for _ in range(3)]
    return handles + [swap_in_batch.enqueue(None) for _ in range(3)]


FRESH_CONTEXT = [settings.LANGUAGE_CODE, settings.TIME_ZONE, "unset", "unset"]
