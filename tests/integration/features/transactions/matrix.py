"""Place an order in each usual kind of transaction, and print what became of it and of its job.

    python -m tests.integration.features.transactions.matrix SERVER_URL POSTGRESQL_URL

This is a program, because Django's settings are global and some cells kill their process.
"""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any
from unittest import mock

import django
import sqlalchemy as sa
from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.db import connection as django_connection
from django.db import transaction
from fastapi import BackgroundTasks, Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from echomq.contrib.sqlalchemy import install
from echomq.errors import InvalidOptionError
from echomq.features.transactions import producer
from tests.integration.features.transactions.shop import Order, Shop, create_engine

SERVER, URL = sys.argv[1], sa.make_url(sys.argv[2])
producer.MAX_WAIT_S = 60

shop = Shop(SERVER, create_engine(URL))
shop.engine.dispose()
async_engine = create_async_engine(URL, poolclass=sa.NullPool)
install(shop.app, async_engine, outbox=True)
scoped = scoped_session(sessionmaker(shop.engine))

database = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": URL.database,
    "USER": URL.username or "",
    "HOST": URL.host or URL.query.get("host", ""),
    "PORT": URL.port or "",
}
settings.configure(
    DATABASES={alias: database | {"ATOMIC_REQUESTS": alias != "other"} for alias in ("default", "replica", "other")},
    INSTALLED_APPS=["echomq.contrib.django"],
    ECHOMQ={"URL": SERVER},
)
django.setup()

from echomq.contrib.django import app as django_app  # noqa: E402

django_ship = django_app.task(name="ship")(shop.ship.definition.function)


class AbortError(Exception):
    pass


@dataclass
class Cell:
    number: int
    way: str
    moment: str
    ending: str
    is_named: bool

    def work(self, write: Callable[[], object], name: Any, task: Any = shop.ship) -> None:
        enqueue = partial(task.options(on_commit=name if self.is_named else None).enqueue, self.number)
        for action in (enqueue, write) if self.moment == "before" else (write, enqueue):
            action()
        self.end()

    async def awork(self, holder: Any) -> None:
        enqueue = partial(shop.ship.options(on_commit=holder if self.is_named else None).aenqueue, self.number)
        write = partial(holder.execute, sa.insert(Order).values(id=self.number))
        for action in (enqueue, write) if self.moment == "before" else (write, enqueue):
            await action()
        self.end()

    def in_session(self, session: Session) -> None:
        self.work(lambda: session.add(Order(id=self.number)), session)

    def in_django(self) -> None:
        insert = partial(django_connection.cursor().execute, "INSERT INTO orders VALUES (%s)", [self.number])
        self.work(insert, "default", django_ship)

    def end(self) -> None:
        if self.ending == "rollback":
            raise AbortError


def explicit(cell: Cell) -> None:
    with Session(shop.engine) as session, session.begin():
        cell.in_session(session)


def implicit(cell: Cell, first: sa.Select[Any] | None = None) -> None:
    with Session(shop.engine) as session:
        if first is not None:
            session.execute(first).all()
        cell.in_session(session)
        session.commit()


def core(cell: Cell, *, begins: bool) -> None:
    with shop.engine.begin() if begins else shop.engine.connect() as connection:
        cell.work(lambda: connection.execute(sa.insert(Order).values(id=cell.number)), connection)
        if not begins:
            connection.commit()


async def async_core(cell: Cell) -> None:
    async with async_engine.begin() as connection:
        await cell.awork(connection)


def session_on_connection(cell: Cell) -> None:
    with shop.engine.begin() as connection:
        with Session(connection) as session, session.begin(), contextlib.suppress(AbortError):
            cell.in_session(session)
        cell.end()


def in_scoped_session(cell: Cell) -> None:
    try:
        cell.work(lambda: scoped.add(Order(id=cell.number)), scoped)
        scoped.commit()
    finally:
        scoped.remove()


def get_session() -> Iterator[Session]:
    with Session(shop.engine) as session, session.begin():
        yield session


async def get_async_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(async_engine) as session, session.begin():
        yield session


def in_fastapi(cell: Cell, path: str) -> None:
    api = FastAPI()

    @api.post("/sync")
    @api.post("/middleware")
    def place(session: Annotated[Session, Depends(get_session)]) -> None:
        cell.in_session(session)

    @api.post("/async")
    async def aplace(session: Annotated[AsyncSession, Depends(get_async_session)]) -> None:
        await cell.awork(session)

    @api.post("/background")
    def place_later(session: Annotated[Session, Depends(get_session)], background: BackgroundTasks) -> None:
        background.add_task(cell.in_session, session)

    if path == "/middleware":
        api.middleware("http")(lambda request, call_next: call_next(request))
    scope = {"type": "http", "method": "POST", "path": path, "headers": [], "query_string": b""}
    asyncio.run(api(scope, mock.AsyncMock(), mock.AsyncMock()))


WAYS: dict[str, Callable[[Cell], object]] = {
    "atomic": transaction.atomic(Cell.in_django),
    "atomic requests with a replica": BaseHandler().make_view_atomic(Cell.in_django),  # type: ignore[type-var]
    "autocommit": Cell.in_django,
    "two databases": transaction.atomic("other")(transaction.atomic(Cell.in_django)),
    "explicit": explicit,
    "implicit": implicit,
    "implicit after a read": partial(implicit, first=sa.select(Order)),
    "implicit after a lock": partial(implicit, first=sa.select(Order).with_for_update()),
    "core": partial(core, begins=True),
    "implicit core": partial(core, begins=False),
    "async core": lambda cell: asyncio.run(async_core(cell)),
    "session on a connection": session_on_connection,
    "scoped": in_scoped_session,
    "sync dependency": partial(in_fastapi, path="/sync"),
    "sync dependency behind middleware": partial(in_fastapi, path="/middleware"),
    "background task": partial(in_fastapi, path="/background"),
    "async dependency": partial(in_fastapi, path="/async"),
}


def is_refused(cell: Cell) -> bool:
    try:
        with contextlib.suppress(AbortError):
            WAYS[cell.way](cell)
    except InvalidOptionError:
        return True
    return False


def is_refused_in_killed_process(cell: Cell) -> bool:
    """The process dies between the commit and the send, or at the end if nothing has waited for a commit."""

    def die(*_: object) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    if (pid := os.fork()) == 0:
        with mock.patch.object(producer.OutboxProducer, "_send", die):
            os._exit(0) if is_refused(cell) else die()
    return {0: True, -signal.SIGKILL: False}[os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])]


def main() -> None:
    numbers, results = itertools.count(), []
    # The kills come first, so that no fork inherits a connection.
    for ending, way, moment in itertools.product(("kill", "commit", "rollback"), WAYS, ("before", "after")):
        run = is_refused_in_killed_process if ending == "kill" else is_refused
        for is_named in (False, True):
            cell = Cell(next(numbers), way, moment, ending, is_named)
            results.append(vars(cell) | {"is_refused": run(cell)})
            if ending == "kill" and not results[-1]["is_refused"]:  # Forks are slow, and a name would change nothing.
                break
    shop.relay()
    jobs = shop.complete_jobs()
    with shop.engine.connect() as connection:
        orders = list(connection.scalars(sa.select(Order.id)))
    for result in results:
        print(json.dumps(result | {"orders": orders.count(result["number"]), "jobs": jobs.count(result["number"])}))


if __name__ == "__main__":
    main()
