"""Keep the outbox from causing "database is locked" in a project whose SQLite transactions are *deferred*.

Deferred is Django's default: a transaction takes a read lock at its first read, and the write lock at its first write.
If another connection holds or awaits the write lock at that moment, SQLite fails the write at once, whatever the
`timeout`. The outbox must therefore not be that other connection:

- A relay never waits for the write lock. It asks again and again, until it finds a moment without any transaction.
- Each refused request still holds the lock for an instant, so the application repeats a statement that runs into one.
- A transaction that has written nothing only stores rows if it soon finds such a moment too.

In WAL mode, any commit fails the next write of every transaction that has read. No relay can avoid that, so jobs bypass
the outbox there.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from django.db import OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.features.transactions.selection import is_write

WAL_ADVICE: Final = 'SQLite is in WAL mode, so add "transaction_mode": "IMMEDIATE" to the OPTIONS of the database'

# Far longer than a refused relay holds the lock. A conflict with another writer still fails, after this delay.
_REPEAT_FOR_S: Final = 0.1
_PAUSE_S: Final = 0.003
_SQLITE_BUSY: Final = 5


class _Wrapper:
    """The execute wrapper of one connection. It repeats refused statements, and follows the open transaction."""

    def __init__(self) -> None:
        self.changes_at_begin = 0

    def __call__(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:  # noqa: FBT001
        """Run a statement."""
        driver = context["connection"].connection
        if sql in ("BEGIN", "BEGIN DEFERRED"):
            self.changes_at_begin = driver.total_changes
        run = partial(execute, sql, params, many, context)
        return run() if many else _repeat_while_locked(run, driver, _REPEAT_FOR_S)  # `params` may be an iterator.


def lock_for_rows(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a transaction that is about to commit can insert rows without making another one fail.

    A deferred transaction that has changed no row is ended here, and replaced by one that has the write lock.
    """
    driver = connection.connection
    wrapper = next((each for each in connection.execute_wrappers if isinstance(each, _Wrapper)), None)
    if wrapper is None or wrapper.changes_at_begin != driver.total_changes:
        return True
    try:
        with connection.wrap_database_errors:
            driver.commit()
            _begin_alone(driver, _REPEAT_FOR_S)
    except OperationalError:  # The database is in use, or read-only.
        return False
    return True


def watch(connection: BaseDatabaseWrapper) -> None:
    """Prepare a connection to a database that has an outbox table, if its transactions are deferred."""
    if is_deferred(connection) and not any(isinstance(each, _Wrapper) for each in connection.execute_wrappers):
        connection.execute_wrappers.insert(0, _Wrapper())  # An open `execute_wrapper` block removes the last item.


def is_deferred(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the database is SQLite, and its transactions begin without the write lock."""
    if connection.vendor != "sqlite":
        return False
    return (connection.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED").upper() == "DEFERRED"


def is_wal(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an open database is in WAL mode."""
    return bool(connection.connection.execute("PRAGMA journal_mode").fetchall() == [("wal",)])


def execute_between_transactions[T](
    connection: BaseDatabaseWrapper, execute: Callable[[str, Sequence[Any]], T], statement: str, values: Sequence[Any]
) -> T:
    """Run a relay's statement. A write waits, for the database's `timeout` at most, until no transaction is open."""
    if not is_write(statement):
        return execute(statement, values)
    connection.ensure_connection()
    driver = connection.connection
    with connection.wrap_database_errors:
        _begin_alone(driver)
        with driver:  # Commits or rolls back.
            return execute(statement, values)


def _begin_alone(driver: Any, timeout_s: float | None = None) -> None:
    """Begin a transaction as soon as no other is open. Without `timeout_s`, the database's `timeout` applies."""
    [(timeout_ms,)] = driver.execute("PRAGMA busy_timeout")
    driver.execute("PRAGMA busy_timeout = 0")
    try:
        _repeat_while_locked(partial(driver.execute, "BEGIN EXCLUSIVE"), driver, timeout_s or timeout_ms / 1000)
    finally:
        driver.execute(f"PRAGMA busy_timeout = {timeout_ms}")


def _repeat_while_locked[T](run: Callable[[], T], driver: Any, timeout_s: float) -> T:
    deadline, was_in_transaction = SYSTEM_CLOCK.monotonic() + timeout_s, driver.in_transaction
    while True:
        try:
            return run()
        except Exception as error:  # The driver's, or Django's around it.
            code = getattr(error, "sqlite_errorcode", None) or getattr(error.__cause__, "sqlite_errorcode", None)
            can_repeat = code == _SQLITE_BUSY and driver.in_transaction == was_in_transaction
            if not can_repeat or SYSTEM_CLOCK.monotonic() >= deadline:
                raise
        SYSTEM_CLOCK.sleep(_PAUSE_S)
