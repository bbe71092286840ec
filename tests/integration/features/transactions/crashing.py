"""Run producers and relays that keep killing themselves: `python crashing.py FRAMEWORK DATABASE_URL TRANSACTIONS`.

Each is a forked child, which is replaced when it dies. They log their deaths to `kills`. The program ends when every
transaction has been started and the outbox is empty.
"""

import contextlib
import functools
import gc
import itertools
import multiprocessing
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session

from echomq import EchoMQ
from echomq.app import state_of
from echomq.contrib.sqlalchemy import install, outbox_table
from echomq.errors import EchoMQError
from echomq.features.transactions import producer, relay
from echomq.features.transactions.sender import RowSender
from echomq.features.transactions.table import OutboxTable
from echomq.protocol.outbox.calls import RELAY
from echomq.protocol.scripts import load_script
from echomq.workflows import chain

PRODUCERS = RELAYS = 2
DEATHS_PER_PRODUCER = 9

# The method around which a process dies, and whether it does so before the call.
PRODUCER_POINTS = {
    "inserted": (OutboxTable, "insert", False),
    "committed": (RowSender, "send", True),
    "sent": (RowSender, "send", False),
}
RELAY_POINTS = {
    "claimed": (RowSender, "send", True),
    "relayed": (RowSender, "send", False),
    "done": (RowSender, "finish", True),
    "finished": (OutboxTable, "delete", True),
}

Transaction = Callable[[], contextlib.AbstractContextManager[Callable[[str], object]]]


def set_up_sqlalchemy(url: sa.URL) -> tuple[EchoMQ, Transaction]:
    app, engine = EchoMQ(durability="fsync"), sa.create_engine(url)
    outbox_table(sa.MetaData()).create(engine)
    engine.dispose()
    install(app, engine, outbox=True)

    @contextlib.contextmanager
    def transaction() -> Iterator[Callable[[str], object]]:
        with Session(engine) as session, session.begin():
            yield lambda statement: session.execute(sa.text(statement))

    return app, transaction


def set_up_django(url: sa.URL) -> tuple[EchoMQ, Transaction]:
    import django  # noqa: PLC0415 - only the other framework is loaded otherwise
    import pymysql  # noqa: PLC0415
    from django import conf, db  # noqa: PLC0415
    from django.core.management import call_command  # noqa: PLC0415

    from echomq.contrib.django.conf import get_app  # noqa: PLC0415

    pymysql.install_as_MySQLdb()
    backend = url.get_backend_name()
    database = {"ENGINE": f"django.db.backends.{backend}", "NAME": url.database, "USER": url.username}
    database["HOST"] = url.query.get("host") or url.query.get("unix_socket")  # type: ignore[assignment]
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"}}
    conf.settings.configure(
        INSTALLED_APPS=["echomq.contrib.django"],
        DATABASES={"default": database | sqlite if backend == "sqlite" else database},
        ECHOMQ={"DURABILITY": "fsync"},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    db.connections.close_all()

    @contextlib.contextmanager
    def transaction() -> Iterator[Callable[[str], object]]:
        with db.transaction.atomic(), db.connection.cursor() as cursor:
            yield cursor.execute

    return get_app(), transaction


def arm(name: str, point: tuple[type, str, bool], calls: int) -> None:
    """Have this process die at a point, the time that it gets there with some rows after `calls` other times."""
    owner, method, is_before = point
    original, counter = getattr(owner, method), itertools.count()

    def die() -> None:
        with Path("kills").open("a") as log:
            log.write(f"{name}\n")
        os.kill(os.getpid(), signal.SIGKILL)

    def wrapper(self: object, rows: list[object], *arguments: object, **options: object) -> object:
        is_due = bool(rows) and next(counter) >= calls
        if is_due and is_before:
            die()
        result = original(self, rows, *arguments, **options)
        if is_due:
            die()
        return result

    setattr(owner, method, wrapper)


class RolledBackError(Exception):
    pass


def produce(app: EchoMQ, transaction: Transaction, position: Any, end: int) -> None:
    task = app.task_by_name("record")
    kinds = [task.options(lane="acme"), task.options(delay=0.01), task.options(unique_key="x"), task]
    while position.value < end:
        number = position.value
        position.value += PRODUCERS
        with contextlib.suppress(RolledBackError), transaction() as execute:
            execute(f"INSERT INTO orders VALUES ({number})")
            if number % 23 == 0:
                chain(task.node(number)).enqueue()
            else:
                kind = number % 7
                (kinds[2].options(unique_key=number) if kind == 2 else kinds[min(kind, 3)]).enqueue(number)
            if number % 10 == 9:
                raise RolledBackError


def run_relay(app: EchoMQ, is_produced: Any) -> None:
    [own] = state_of(app).backend.create_relays()
    while True:
        was_produced = is_produced.value
        with contextlib.suppress(EchoMQError):  # The server is being restarted.
            if own.step():
                continue
        if was_produced and not own._database.run(lambda table: table._execute("SELECT id FROM echomq_outbox", [])):
            return
        time.sleep(0.25)


def main(framework: str, url: str, count: str) -> None:
    app, transaction = {"sqlalchemy": set_up_sqlalchemy, "django": set_up_django}[framework](sa.make_url(url))
    load_script(RELAY, standalone=True)  # Each child would otherwise assemble it, and import the client.
    state_of(app).backend.create_relays()
    gc.freeze()
    relay.LEASE_MS = 200
    producer.MAX_WAIT_S, producer.PAUSE_S = 60, 0  # A send that is left behind could kill a later transaction.
    Path("kills").touch()
    context, end = multiprocessing.get_context("fork"), int(count)
    is_produced = context.RawValue("b", 0)
    producers: list[Callable[[], None]] = [
        functools.partial(produce, app, transaction, context.RawValue("i", n), end) for n in range(PRODUCERS)
    ]
    relays: list[Callable[[], None]] = [functools.partial(run_relay, app, is_produced) for _ in range(RELAYS)]
    producer_points, relay_points = itertools.cycle(PRODUCER_POINTS.items()), itertools.cycle(RELAY_POINTS.items())
    running: dict[Any, tuple[Any, Callable[[], None]]] = {}
    rng = random.Random(0)

    def start(work: Callable[[], None]) -> None:
        name, point = next(producer_points if work in producers else relay_points)
        calls = rng.randrange(2 * end // PRODUCERS // DEATHS_PER_PRODUCER if work in producers else 12)
        if not set(Path("kills").read_text().split()) >= set(PRODUCER_POINTS if work in producers else RELAY_POINTS):
            calls = 0  # No process gets any further until every point has been hit.

        def run() -> None:
            arm(name, point, calls)
            work()

        (process := context.Process(target=run)).start()
        running[process.sentinel] = process, work

    for work in (*producers, *relays):
        start(work)
    while running:
        process, work = running.pop(wait(running)[0])
        process.join()
        assert process.exitcode in (0, -signal.SIGKILL), process.exitcode
        if process.exitcode:
            start(work)
        is_produced.value = not any(work in producers for _, work in running.values())


if __name__ == "__main__":
    main(*sys.argv[1:])
