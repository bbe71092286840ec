"""Django and SQLAlchemy behind one interface, at each isolation level.

Only one step runs at a time, so a wait for a lock would never end. Every connection therefore gives up at once.
"""

import contextlib
import itertools
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, NoReturn

import django
import psycopg
import pymysql
import sqlalchemy as sa
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy.orm import Session

from echomq import ConnectionOptions, EchoMQ
from echomq.contrib.sqlalchemy import install, outbox_table


class Level(NamedTuple):
    """An isolation level or SQLite's transaction mode, and the statement that prepares each connection."""

    isolation: str
    setup: str


_ISOLATIONS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
LEVELS = {
    "postgresql": [Level(isolation, "SET lock_timeout = 1") for isolation in _ISOLATIONS[1:]],
    "mysql": [
        Level(isolation, f"SET innodb_lock_wait_timeout = 0, innodb_snapshot_isolation = {switch}")
        for isolation, switch in itertools.product(_ISOLATIONS, ("OFF", "ON"))
    ],
    "sqlite": [
        Level(mode, f"PRAGMA journal_mode = {journal}")
        for mode, journal in itertools.product(("DEFERRED", "IMMEDIATE"), ("DELETE", "WAL"))
    ],
}

# A call does not wait for a reconnection that would come after its deadline, so an outage takes no time.
_APP_OPTIONS: dict[str, Any] = {
    "connection": ConnectionOptions(reply_timeout=60, reconnect_delay=600, max_reconnect_delay=600),
    "enqueue_retry_timeout": 0,
}


class CallbackError(Exception):
    pass


def _fail() -> NoReturn:
    raise CallbackError


def _is_aborted(driver: object) -> bool:
    return isinstance(driver, psycopg.Connection) and driver.info.transaction_status.name == "INERROR"


class Django:
    def __init__(self, url: sa.URL, level: Level) -> None:
        self._url, self._level = url, level

    def set_up(self, server_url: str | None) -> EchoMQ | None:
        """Configure the process. Without a server, echomq is left out."""
        pymysql.install_as_MySQLdb()
        apps = ["echomq.contrib.django"] if server_url else []
        options = {"URL": server_url} | {name.upper(): value for name, value in _APP_OPTIONS.items()}
        settings.configure(DATABASES={"default": self._describe()}, INSTALLED_APPS=apps, ECHOMQ=options)
        django.setup()
        if server_url is None:
            return None
        from echomq.contrib.django import app  # noqa: PLC0415 - it reads the settings

        call_command("migrate", verbosity=0)
        connection.close()
        return app

    def _describe(self) -> dict[str, Any]:
        url, (isolation, setup) = self._url, self._level
        options: dict[str, Any]
        match engine := url.get_backend_name():
            case "postgresql":
                level = psycopg.IsolationLevel[isolation.replace(" ", "_")]
                options = {"isolation_level": level, "options": "-c lock_timeout=1", **url.query}
            case "mysql":
                options = {"isolation_level": isolation, "init_command": setup, **url.query}
            case _:
                engine = "sqlite3"
                options = {"transaction_mode": isolation, "init_command": f"{setup}; PRAGMA synchronous = OFF"}
                options["timeout"] = 0
        return {
            "ENGINE": f"django.db.backends.{engine}",
            "NAME": url.database,
            "USER": url.username,
            "OPTIONS": options,
        }

    @contextlib.contextmanager
    def begin(self, *, is_core: bool) -> Iterator["DjangoTransaction"]:
        with transaction.atomic():
            yield DjangoTransaction()


class DjangoTransaction:
    def execute(self, statement: str) -> list[Any]:
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    def savepoint(self) -> AbstractContextManager[object]:
        return transaction.atomic()

    @contextlib.contextmanager
    def manual_savepoint(self) -> Iterator[None]:
        name = transaction.savepoint()
        try:
            yield
            transaction.savepoint_commit(name)
        except Exception:
            transaction.savepoint_rollback(name)
            raise

    def add_failing_callback(self) -> None:
        transaction.on_commit(_fail)

    def is_doomed(self) -> bool:
        """Return whether a commit would roll back without an error."""
        return transaction.get_rollback() or _is_aborted(connection.connection)


class SQLAlchemy:
    def __init__(self, url: sa.URL, level: Level) -> None:
        statements = [level.setup]
        if url.get_backend_name() == "sqlite":
            # The driver would only begin a transaction at the first write, and not for a read or a savepoint.
            self._engine = sa.create_engine(url.set(query={"timeout": "0"}), connect_args={"isolation_level": None})
            sa.event.listen(self._engine, "begin", lambda opened: opened.exec_driver_sql(f"BEGIN {level.isolation}"))
            statements.append("PRAGMA synchronous = OFF")
        else:
            self._engine = sa.create_engine(url, isolation_level=level.isolation)

        @sa.event.listens_for(self._engine, "connect")
        def prepare(driver: Any, _: object) -> None:
            for statement in statements:
                with contextlib.closing(driver.cursor()) as cursor:
                    cursor.execute(statement)
            driver.commit()

    def set_up(self, server_url: str | None) -> EchoMQ | None:
        """Configure the process. Without a server, echomq is left out."""
        if server_url is None:
            return None
        outbox_table(sa.MetaData()).create(self._engine)
        install(app := EchoMQ(server_url, **_APP_OPTIONS), self._engine, outbox=True)
        return app

    @contextlib.contextmanager
    def begin(self, *, is_core: bool) -> Iterator["SQLAlchemyTransaction"]:
        holder = self._engine.connect() if is_core else Session(self._engine)
        with holder, holder.begin():
            yield SQLAlchemyTransaction(holder)


class SQLAlchemyTransaction:
    def __init__(self, holder: Session | sa.Connection) -> None:
        self._holder = holder
        self._driver: object = None

    def execute(self, statement: str) -> list[Any]:
        opened = self._holder.connection() if isinstance(self._holder, Session) else self._holder
        self._driver = opened.connection.driver_connection
        result = opened.execute(sa.text(statement))
        return [tuple(row) for row in result] if result.returns_rows else []

    def savepoint(self) -> AbstractContextManager[object]:
        return self._holder.begin_nested()

    @contextlib.contextmanager
    def manual_savepoint(self) -> Iterator[None]:
        nested = self._holder.begin_nested()
        try:
            yield
            nested.commit()
        except Exception:
            nested.rollback()
            raise

    def add_failing_callback(self) -> None:
        if isinstance(self._holder, Session):  # A connection has no event after its commit.
            sa.event.listen(self._holder, "after_commit", lambda session: session.in_nested_transaction() or _fail())

    def is_doomed(self) -> bool:
        """Return whether a commit would roll back without an error."""
        return _is_aborted(self._driver)


type Framework = Django | SQLAlchemy
type Transaction = DjangoTransaction | SQLAlchemyTransaction

FRAMEWORKS: dict[str, type[Django | SQLAlchemy]] = {"django": Django, "sqlalchemy": SQLAlchemy}
