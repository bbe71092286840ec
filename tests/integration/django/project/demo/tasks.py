import asyncio
import os
import threading

from asgiref.sync import sync_to_async
from django.db import connection, transaction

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
