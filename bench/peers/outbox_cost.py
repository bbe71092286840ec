"""Measure Django on PostgreSQL with or without the outbox, for `bench/durable.py`.

    python -m peers.outbox_cost POSTGRES_URL URL on|off JOBS

It prints the SQL statements and the median seconds of a transaction that saves an order and enqueues JOBS jobs. With
`none`, one job is enqueued outside a transaction. With `idle`, it prints a worker's statements per second instead.
Statements are counted without `BEGIN` and `COMMIT`.
"""

import asyncio
import contextlib
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs, urlsplit

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.db.backends.signals import connection_created

from echomq import EchoMQ, Worker

IDLE_S, MAX_JOBS, MAX_TRANSACTIONS = 20, 10_000, 500

statements: list[str] = []


def ship(order_id: int) -> None:
    """Do no work."""


def _record(execute: Callable[..., Any], statement: str, *arguments: object) -> Any:
    statements.append(statement)
    return execute(statement, *arguments)


def _watch(connection: Any, **_: object) -> None:
    connection.execute_wrappers.append(_record)


async def _count_idle(app: EchoMQ) -> float:
    async with Worker(app):
        statements.clear()
        await asyncio.sleep(IDLE_S)
        return len(statements) / IDLE_S


def _time(work: Callable[[], object], repeats: int) -> float:
    samples = []
    for _ in range(repeats):
        statements.clear()
        start = time.perf_counter()
        work()
        samples.append(time.perf_counter() - start)
    return statistics.median(samples)


def main(postgres_url: str, url: str, outbox: str, jobs: str) -> None:
    """Make one measurement, in an empty database and a namespace of its own."""
    host = parse_qs(urlsplit(postgres_url).query)["host"][0]
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "USER": "postgres", "NAME": "postgres"}
    config = {"URL": url, "NAMESPACE": str(time.time_ns()), "OUTBOX_DATABASES": ["default"] if outbox == "on" else []}
    settings.configure(INSTALLED_APPS=["echomq.contrib.django"], DATABASES={"default": database}, ECHOMQ=config)
    django.setup()
    from echomq.contrib.django import app  # noqa: PLC0415 - it needs the settings

    task = app.task(name="ship", executor="thread")(ship)
    connection_created.connect(_watch)
    with connection.cursor() as cursor:
        cursor.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE TABLE orders (id integer)")
    call_command("migrate", verbosity=0)

    def place_order() -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (1)")
            task.enqueue_many([(number,) for number in range(int(jobs))])

    with contextlib.closing(app):
        if jobs == "idle":
            print(asyncio.run(_count_idle(app)))
        elif jobs == "none":
            seconds = _time(lambda: task.enqueue(1), MAX_TRANSACTIONS)
            print(len(statements), seconds)
        else:
            seconds = _time(place_order, min(MAX_JOBS // int(jobs), MAX_TRANSACTIONS))
            print(len(statements), seconds)


if __name__ == "__main__":
    main(*sys.argv[1:])
