"""Implements the outbox's `Database` and `Connection` for one of the aliases in `DATABASES`."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.db import NotSupportedError, connections, reset_queries, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from echomq.contrib.django import sqlite

if TYPE_CHECKING:
    from echomq.features.transactions.database import Execute

VENDORS: Final = ("postgresql", "mysql", "sqlite")


class AliasDatabase(NamedTuple):
    """A database. It is also its own `Connection`, because Django gives each thread another connection."""

    name: str
    is_optional: bool

    @property
    def vendor(self) -> str:
        """The kind of database."""
        return connections[self.name].vendor

    def create_connection(self) -> "AliasDatabase":
        """Return the connection for a thread of the outbox's own."""
        if self.vendor not in VENDORS:
            raise NotSupportedError(f"The outbox does not support {self.vendor}.")
        return self

    def borrow(self) -> "Execute | None":
        """Return how to read on the calling thread's connection, if that is open and outside a transaction."""
        connection = connections[self.name]
        is_idle = connection.connection is not None and connection.autocommit and not connection.in_atomic_block
        return partial(execute_on, connection) if is_idle else None

    def run[T](self, work: "Callable[[Execute, str], T]") -> T:
        """Call `work` in a transaction."""
        connection = connections[self.name]
        if connection.connection is None:
            options = _adjust_options(connection.settings_dict["OPTIONS"], connection.vendor)
            connection.settings_dict = {**connection.settings_dict, "OPTIONS": options}  # Only for this thread.
            connection.ensure_connection()  # Otherwise, reading MySQL's features opens a connection of its own.
        reset_queries()  # With DEBUG, Django records every query.
        execute = partial(execute_on, connection)
        if sqlite.is_deferred(connection):
            return work(partial(sqlite.execute_between_transactions, connection, execute), "")
        if not connection.features.has_select_for_update_skip_locked:
            # Use no transaction here, because on SQLite a transaction that has read may fail to write.
            return work(execute, "")
        with transaction.atomic(self.name):
            return work(execute, "FOR UPDATE SKIP LOCKED")

    def close(self) -> None:
        """Close the calling thread's connection."""
        connections[self.name].close()


def _adjust_options(options: dict[str, Any], vendor: str) -> dict[str, Any]:
    """Choose READ COMMITTED, and stay out of psycopg's pool, which is sized for requests or jobs."""
    if vendor == "postgresql":
        from django.db.backends.postgresql.psycopg_any import IsolationLevel  # noqa: PLC0415 - needs the driver

        options = {**options, "isolation_level": IsolationLevel.READ_COMMITTED}
    elif vendor == "mysql":
        options = {**options, "isolation_level": "read committed"}
    return {**options, "pool": False} if options.get("pool") else options


def execute_on(connection: BaseDatabaseWrapper, statement: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
    """Run a statement, and return its rows, if any."""
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else []
