"""The outbox table, which stores jobs as part of a transaction, and the connection on which workers read it.

With the outbox, each job is inserted into this table just before the application's transaction commits. If the process
dies before it has sent the job, the *relay*, which runs in workers, finds the row and sends the job. The SQL is shared
with the Django integration. This module only supplies the schema and runs the statements.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple, cast

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.util import greenlet_spawn

from echomq.features.transactions.database import Execute
from echomq.features.transactions.table import TABLE_NAME


def outbox_table(metadata: sa.MetaData) -> sa.Table:
    """Add the outbox table to your metadata, so that Alembic or `create_all` creates it.

    Example:
        ```py
        outbox_table(Base.metadata)
        ```

    Args:
        metadata: The metadata of your models. The table is always in the connection's default schema.

    Returns:
        The table, `echomq_outbox`. Calling this again returns the same one.
    """
    if TABLE_NAME in metadata.tables:
        return metadata.tables[TABLE_NAME]
    data_type = sa.LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb")  # BLOB holds only 64 KiB.
    return sa.Table(
        TABLE_NAME,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
        # Names the key by which the server remembers that this row has been sent.
        sa.Column("marker_id", sa.String(32), nullable=False),
        sa.Column("namespace", sa.String(64), nullable=False),
        sa.Column("job_id", sa.String(14), nullable=False),
        sa.Column("queue", sa.String(128), nullable=False),
        sa.Column("name", sa.String(128), nullable=False),
        sa.Column("order_key", sa.String(32)),  # Rows with the same key are sent in order.
        sa.Column("data", data_type, nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("created_at_ms", sa.BigInteger(), nullable=False),
        sa.Column("due_at_ms", sa.BigInteger(), nullable=False),
        sa.Column("failures", sa.Integer(), nullable=False),
        sa.Column("error", sa.Text()),
        sa.Index("echomq_outbox_due", "due_at_ms", "id"),
        sa.Index("echomq_outbox_job", "job_id"),
        sa.Index("echomq_outbox_order", "order_key", "id"),
        schema=sa.BLANK_SCHEMA,
    )


def execute(connection: sa.Connection, statement: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
    """Run a statement that has `%s` placeholders, and return its rows, if any."""
    result = connection.execute(_to_text(statement), {f"p{index}": value for index, value in enumerate(values)})
    return result.all() if result.returns_rows else []


def lock_sqlite(connection: sa.Connection) -> bool:
    """Replace a transaction that has changed no row with one that has SQLite's exclusive lock, if that can be had.

    After an insert, the commit would need that lock, and fail without it.
    """
    if had_begun := cast("Any", connection.connection.driver_connection).in_transaction:
        execute(connection, "COMMIT", [])
    try:
        execute(connection, "BEGIN EXCLUSIVE", [])
    except sa.exc.OperationalError:  # The database is in use, or read-only.
        if had_begun:
            execute(connection, "BEGIN", [])
        return False
    return True


@lru_cache(maxsize=64)
def _to_text(statement: str) -> sa.TextClause:
    return sa.text(statement % tuple(f":p{index}" for index in range(statement.count("%s"))))


class EngineDatabase(NamedTuple):
    """Implements the outbox's `Database`."""

    engine: sa.Engine
    is_optional: bool = False

    @property
    def name(self) -> str:
        """The database's name in the engine's URL."""
        return self.engine.url.database or self.vendor

    @property
    def vendor(self) -> str:
        """The kind of database."""
        return self.engine.dialect.name

    def create_connection(self) -> "_Connection":
        """Return a connection that is outside the engine's pool."""
        return _Connection(self.engine)

    def borrow(self) -> None:
        """Return None, because SQLAlchemy has no current connection."""


class _Connection:
    """Implements the outbox's `Connection`. It has its own pool, which the application cannot exhaust.

    The connections of an async engine belong to one event loop, so with such an engine it also has its own loop.
    """

    def __init__(self, engine: sa.Engine) -> None:
        self._engine = sa.Engine(
            engine.pool.recreate(),
            engine.dialect,
            engine.url,
            execution_options=engine.get_execution_options(),
            hide_parameters=True,
        )
        self._runner: asyncio.Runner | None = None

    def run[T](self, work: Callable[[Execute, str], T]) -> T:
        """Call `work` in a transaction."""
        return self._call(partial(self._run, work))

    def close(self) -> None:
        """Close the connection."""
        try:
            self._call(self._engine.dispose)
        finally:
            if self._runner is not None:
                self._runner.close()
                self._runner = None

    def _run[T](self, work: Callable[[Execute, str], T]) -> T:
        with self._engine.connect() as connection:
            lock_clause = _lock_clause(connection.dialect)
            if connection.dialect.name != "sqlite":
                connection.execution_options(isolation_level="READ COMMITTED")
            with connection.begin():
                return work(partial(execute, connection), lock_clause)

    def _call[T](self, function: Callable[[], T]) -> T:
        if not self._engine.dialect.is_async:
            return function()
        self._runner = self._runner or asyncio.Runner(loop_factory=asyncio.new_event_loop)
        return self._runner.run(greenlet_spawn(function))


def _lock_clause(dialect: sa.Dialect) -> str:
    """Return the clause with which relays skip each other's rows, or nothing if the database does not support it."""
    oldest = {"postgresql": (9, 5), "mysql": (8,), "mariadb": (10, 6)}
    name = "mariadb" if getattr(dialect, "is_mariadb", False) else dialect.name
    return "FOR UPDATE SKIP LOCKED" if name in oldest and (dialect.server_version_info or ()) >= oldest[name] else ""
