"""What the outbox needs from a database integration, and what the errors of database drivers mean."""

from collections.abc import Callable, Sequence
from contextlib import closing
from enum import Enum
from typing import Any, Final, Protocol

from echomq._redaction import redact
from echomq._utils.text import ellipsize

Execute = Callable[[str, Sequence[Any]], Sequence[Sequence[Any]]]
"""Runs a statement that has `%s` placeholders, and returns its rows, if any."""


class Connection(Protocol):
    """A connection of the outbox's own, which opens on first use. One thread uses it at a time."""

    def run[T](self, work: Callable[[Execute, str], T]) -> T:
        """Call `work` in a transaction, with a function that runs statements and a locking clause.

        The clause makes a `SELECT` lock rows without waiting. It is empty if the database has no such clause. The
        isolation level is READ COMMITTED, because a stricter one would block or abort the application's transactions.
        """
        ...

    def close(self) -> None:
        """Close the connection. Another call opens a new one."""
        ...


class Database(Protocol):
    """One of the application's databases, as an integration presents it. Hashable."""

    @property
    def vendor(self) -> str:
        """The kind of database, such as `postgresql`."""
        ...

    @property
    def name(self) -> str:
        """What the application calls the database."""
        ...

    @property
    def is_optional(self) -> bool:
        """Whether the application has left it open if the database has an outbox table. See `OutboxDatabase`."""
        ...

    def create_connection(self) -> Connection:
        """Return a connection that is outside the application's pool."""
        ...

    def borrow(self) -> Execute | None:
        """Return how to read on the calling thread's own connection, if that is open and outside a transaction."""
        ...


class Obstacle(Enum):
    """Why a transaction cannot use the outbox table. The value says so to the user."""

    MISSING = (
        "The table echomq_outbox does not exist. In Django, run `manage.py migrate`, and let your database routers"
        " migrate the app `echomq`. In SQLAlchemy, create the table of `outbox_table`"
    )
    DENIED = (
        "The database user may not use the table echomq_outbox. Grant SELECT, INSERT, UPDATE and DELETE on it, and on"
        " PostgreSQL also USAGE on the sequence echomq_outbox_id_seq"
    )
    LOCKED = "The table echomq_outbox cannot be locked"
    AMBIGUOUS = "Several schemas have a table echomq_outbox, and the one that workers read could not be found"
    READ_ONLY = "The transaction cannot write"


# By PostgreSQL's SQLSTATE, MySQL's error number or SQLite's primary result code.
_OBSTACLES: Final[dict[object, Obstacle]] = {
    **dict.fromkeys(["42P01", 1146, "SQLITE_CANTOPEN"], Obstacle.MISSING),
    **dict.fromkeys(["42501", 1142], Obstacle.DENIED),
    **dict.fromkeys(["55P03", "57014", 1100, 1205], Obstacle.LOCKED),
    # SQLite is only busy for a transaction that has yet to write, which would have committed without the outbox.
    **dict.fromkeys(["25006", 1290, 1792, 1836, "SQLITE_READONLY", "SQLITE_BUSY"], Obstacle.READ_ONLY),
}
# A row that has changed since the snapshot, a full lock table and a deadlock.
_MYSQL_ROLLBACKS: Final = (1020, 1206, 1213)
_MYSQL_LOCK_TIMEOUT: Final = 1205
_IN_FAILED_TRANSACTION: Final = "25P02"
_PQTRANS_INERROR: Final = 3
_MAX_ERROR_LENGTH: Final = 300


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


def has_rolled_back(connection: Any, error: BaseException) -> bool:
    """Return whether MySQL or SQLite has undone the whole transaction because of an error. A commit then succeeds.

    `connection` has the interface of the DB-API.
    """
    if (code := _error_code(error)) == _MYSQL_LOCK_TIMEOUT:
        with closing(connection.cursor()) as cursor:
            cursor.execute("SELECT @@innodb_rollback_on_timeout")
            return bool(cursor.fetchone()[0])
    if str(code).startswith("SQLITE_"):
        return not getattr(connection, "driver_connection", connection).in_transaction  # SQLAlchemy wraps the driver's.
    return code in _MYSQL_ROLLBACKS


def describe_error(error: BaseException) -> str:
    """Return a driver's error as one line without secrets, or the advice if the table is missing or forbidden."""
    if (obstacle := to_obstacle(error)) in (Obstacle.MISSING, Obstacle.DENIED):
        return str(obstacle.value)
    return ellipsize(redact(f"{type(error).__name__}: {error}").partition("\n")[0], _MAX_ERROR_LENGTH)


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
