"""The connection to a database that has an outbox table, and what happens when that database fails.

The *outbox* is a table in the application's database that holds jobs until they have reached the queue's server. Each
worker runs a *relay*, which polls the table and sends its rows. The Django and SQLAlchemy integrations implement
`Database`, and relays and producers use it through `GuardedDatabase`, which adds a timeout.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any, Final, Protocol

from echomq._utils.event_loop import run_into_future

Execute = Callable[[str, Sequence[Any]], Sequence[Sequence[Any]]]
"""Runs a statement that has `%s` placeholders, and returns its rows, if any."""

TIMEOUT_S = 15
"""How long a transaction on the outbox table may take, including the connection."""

_MAX_STUCK_THREADS: Final = 100
_IDLE_LIMITS: Final = {
    "postgresql": "SET LOCAL idle_in_transaction_session_timeout = '{}s'",
    "mysql": "SET SESSION wait_timeout = {}",
    "mariadb": "SET SESSION wait_timeout = {}",
}


class Database(Protocol):
    """A database with an outbox table, as an integration presents it to relays. One thread uses it at a time."""

    def run[T](self, work: Callable[[Execute, str], T]) -> T:
        """Call `work` in a transaction, with a function that runs statements and a locking clause.

        The clause makes a `SELECT` lock rows without waiting. It is empty if the database has no such clause.
        """
        ...

    def borrow(self) -> Execute | None:
        """Return how to read on the calling thread's own connection, if that is open and outside a transaction."""
        ...

    def close(self) -> None:
        """Close the connection that `run` may have left open."""
        ...


class Obstacle(Enum):
    """Why a transaction cannot use the outbox table. The value says so to the user."""

    MISSING = (
        "The table echomq_outbox does not exist. In Django, run `manage.py migrate`, and let your database routers"
        " migrate the app `echomq`. In SQLAlchemy, create the table of `outbox_table`"
    )
    DENIED = "The database user may not use the table echomq_outbox. Grant SELECT, INSERT, UPDATE and DELETE on it"
    READ_ONLY = "The transaction cannot write"


# By PostgreSQL's SQLSTATE, MySQL's error number or SQLite's primary result code.
_OBSTACLES: Final[dict[object, Obstacle]] = {
    **dict.fromkeys(["42P01", 1146, "SQLITE_CANTOPEN"], Obstacle.MISSING),
    **dict.fromkeys(["42501", 1142], Obstacle.DENIED),
    # SQLite is only busy for a transaction that has yet to write, which would have committed without the outbox.
    **dict.fromkeys(["25006", 1290, 1792, 1836, "SQLITE_READONLY", "SQLITE_BUSY"], Obstacle.READ_ONLY),
}
_MYSQL_DEADLOCK: Final = 1213
_IN_FAILED_TRANSACTION: Final = "25P02"
_PQTRANS_INERROR: Final = 3


def to_obstacle(error: BaseException) -> Obstacle | None:
    """Return what the error of a statement on the outbox table means, or None if it has another cause."""
    if (code := _error_code(error)) == "SQLITE_ERROR" and "no such table" in str(error):
        return Obstacle.MISSING
    return _OBSTACLES.get(code)


def is_aborted(driver_connection: Any, execute: Execute) -> bool:
    """Return whether a statement of a PostgreSQL transaction has failed, so that `COMMIT` would silently roll back."""
    if (status := getattr(getattr(driver_connection, "info", None), "transaction_status", None)) is not None:
        return bool(status == _PQTRANS_INERROR)
    try:
        execute("SELECT 1", [])  # Only psycopg shows the state.
    except Exception as error:
        if _error_code(error) != _IN_FAILED_TRANSACTION:
            raise
        return True
    return False


def has_rolled_back(driver_connection: Any, error: BaseException) -> bool:
    """Return whether MySQL or SQLite has undone the whole transaction because of an error. A commit then succeeds."""
    code = _error_code(error)
    return code == _MYSQL_DEADLOCK or (str(code).startswith("SQLITE_") and not driver_connection.in_transaction)


def _error_code(error: BaseException) -> object:
    """Return the code of a driver's error, which Django or SQLAlchemy may have wrapped."""
    for each in filter(None, (error, error.__cause__)):
        if name := getattr(each, "sqlite_errorname", None):
            return "_".join(name.split("_")[:2])
        match each.args:
            case (int(code), *_) | ({"C": str(code)}, *_):  # MySQL's drivers, and pg8000.
                return code
        if state := getattr(each, "errno", None) or getattr(each, "sqlstate", None) or getattr(each, "pgcode", None):
            return state
    return None


def limit_idle_time(execute: Execute, vendor: str) -> None:
    """Have the database end a transaction whose client has gone silent. Its locks would hide rows from other relays."""
    if vendor in _IDLE_LIMITS:
        execute(_IDLE_LIMITS[vendor].format(TIMEOUT_S), [])


class GuardedDatabase:
    """Uses a `Database` in a thread of its own, and replaces both if a call does not return in time.

    Drivers have no common timeout, and wait for hours on a connection whose peer has vanished. Such a thread cannot be
    interrupted, so it is left behind as *stuck*. A separate thread also avoids using the caller's own connection or
    event loop.
    """

    def __init__(self, create: Callable[[], Database]) -> None:
        self._create = create
        self._thread: _DatabaseThread | None = None
        self._stuck: list[_DatabaseThread] = []

    def run[T](self, work: Callable[[Execute, str], T]) -> T:
        """Like `Database.run`. After a `TimeoutError`, the transaction may still commit."""
        self._stuck = [thread for thread in self._stuck if thread.is_alive()]
        if self._thread is None:
            if len(self._stuck) >= _MAX_STUCK_THREADS:
                raise TimeoutError(f"{_MAX_STUCK_THREADS} connections to the database are stuck")
            self._thread = _DatabaseThread(self._create())
        future = self._thread.submit(work)
        try:
            return future.result(TIMEOUT_S)
        except TimeoutError:
            self._thread.stop()
            self._stuck.append(self._thread)
            self._thread = None
            raise TimeoutError(f"the database did not respond within {TIMEOUT_S}s") from None

    def borrow(self) -> None:
        """Return None, because the caller's connection would have no timeout."""

    def close(self) -> None:
        """Close the connection. Another call opens a new one."""
        if (thread := self._thread) is not None:
            self._thread = None
            thread.stop()
            thread.join(TIMEOUT_S)


class _DatabaseThread(threading.Thread):
    """Starts at once, and closes the database when it ends."""

    def __init__(self, database: Database) -> None:
        super().__init__(name="echomq-outbox-table", daemon=True)
        self._database = database
        self._inbox: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self.start()

    def submit[T](self, work: Callable[[Execute, str], T]) -> Future[T]:
        future = Future[T]()
        self._inbox.put(partial(run_into_future, future, partial(self._database.run, work)))
        return future

    def stop(self) -> None:
        self._inbox.put(None)

    def run(self) -> None:
        while (operation := self._inbox.get()) is not None:
            operation()
        with suppress(Exception):  # Each driver has its own exceptions.
            self._database.close()
