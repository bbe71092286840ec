"""Use an outbox table outside the application's transactions, with a deadline and at most one more connection."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from echomq._utils.errors import OutboxUnavailableError
from echomq._utils.locks import ForkSafeLock
from echomq.features.transactions.database import Connection, Database, Execute, Obstacle, describe_error, to_obstacle
from echomq.features.transactions.table import OutboxTable, Scope, tag_of_database
from echomq.features.transactions.threads import RequestThread

TIMEOUT_S = 15
"""How long a transaction on the outbox table may take, including the connection."""

STATEMENT_TIMEOUT_S = 10
"""When the database gives up on a statement. A connection that only we gave up on would keep waiting for its lock."""

_MAX_IDLE_S: Final = 10
_MAX_STUCK_THREADS: Final = 100

# The database also ends a transaction whose client has gone silent. Its locks would hide rows from other relays.
_MYSQL_TIMEOUTS: Final = "SET SESSION wait_timeout = {0}, lock_wait_timeout = {1}, innodb_lock_wait_timeout = {1}"
_SET_TIMEOUTS: Final = {
    "postgresql": "SELECT set_config('idle_in_transaction_session_timeout', '{0}s', true),"
    " set_config('statement_timeout', '{1}s', true)",
    "mysql": _MYSQL_TIMEOUTS,
    "mariadb": _MYSQL_TIMEOUTS,
}


class OutboxDatabase:
    """A database that has, or may have, an outbox table. Thread-safe.

    Its connection has a thread of its own, and is closed when it has been idle for a while. Drivers have no common
    timeout, and wait for hours on a connection whose peer has vanished. Such a thread cannot be interrupted, so it is
    left behind as *stuck*, and replaced.

    A database that the application has not listed is *optional*. Transactions store rows in its table like in any
    other, but nobody reads the table until one has done so. The database may be a replica, whose rows are copies that
    relays must not touch, or it may have nothing to do with jobs, which then must not depend on it.

    Attributes:
        name: What the application calls the database.
        tag: Names the database in the marker ids of its rows, and on the server.
        is_optional: Whether the database is optional.
    """

    def __init__(self, database: Database, namespace: str | None) -> None:
        self.name = database.name
        self.tag = tag_of_database(database.name)
        self.is_optional = database.is_optional
        self._database = database
        self._namespace = namespace
        self._lock = ForkSafeLock()
        self._current: dict[int, tuple[RequestThread, Connection]] = {}  # By process id.
        self._stuck: list[RequestThread] = []
        self._schema: str | None = None

    def open_for_insert(self, execute: Execute) -> OutboxTable | Obstacle:
        """Return the table within one of the application's transactions, or why that cannot insert rows.

        With a schema for each tenant, the transaction may see another table than workers do. The right schema is then
        looked up on our own connection, which has the same search path as theirs.
        """
        obstacle = self._table(execute, schema=self._schema).find_obstacle()
        if obstacle is Obstacle.AMBIGUOUS:
            with suppress(Exception):
                self._schema = self.run(OutboxTable.find_schema)
            obstacle = self._table(execute, schema=self._schema).find_obstacle()
        return obstacle or self._table(execute, schema=self._schema)

    def read[T](
        self,
        read: Callable[[OutboxTable], T],
        scope: Scope | None = None,
        *,
        timeout_s: float | None = None,
        borrows: bool = True,
    ) -> T | None:
        """Read committed rows. Return None if there is no table to read.

        With `borrows`, the caller's own connection is used if possible. That saves a connection, but has no deadline.

        Raises:
            OutboxUnavailableError: The database has failed.
        """
        run = partial(self.run, read, scope, timeout_s=timeout_s)
        try:
            try:
                execute = self._database.borrow() if borrows else None
                if execute and (table := self._table(execute, scope)).is_safe_to_read():
                    return read(table)
                return run()
            except Exception as error:  # Each driver has its own exceptions.
                if isinstance(error, TimeoutError) or to_obstacle(error):
                    raise
            return run()  # The database may have closed the connection since its last use.
        except Exception as error:
            if to_obstacle(error) in (Obstacle.MISSING, Obstacle.DENIED):
                return None
            raise OutboxUnavailableError(self.name, describe_error(error)) from error

    def run[T](
        self, work: Callable[[OutboxTable], T], scope: Scope | None = None, *, timeout_s: float | None = None
    ) -> T:
        """Call `work` in a transaction of its own. Raises the driver's errors.

        After a `TimeoutError`, the transaction may still commit, but it no longer begins.
        """
        thread, connection = self._connect()
        is_awaited = True

        def in_transaction(execute: Execute, lock_clause: str) -> T:
            if statement := _SET_TIMEOUTS.get(self._database.vendor):
                execute(statement.format(TIMEOUT_S, STATEMENT_TIMEOUT_S), [])
            return work(self._table(execute, scope, lock_clause))

        def transact() -> T:
            if not is_awaited:
                raise TimeoutError
            try:
                return connection.run(in_transaction)
            except BaseException:
                _close(connection)
                raise

        try:
            return thread.call(transact, timeout_s or TIMEOUT_S)
        except TimeoutError:
            with self._lock:
                if thread.is_stuck(TIMEOUT_S) and thread not in self._stuck:
                    self._stuck.append(thread)
                    self._current.clear()
            raise
        finally:
            is_awaited = False

    def close(self) -> None:
        """Close the connection. Another call opens a new one."""
        if (current := self._current.get(os.getpid())) is not None:
            current[0].stop(TIMEOUT_S)

    def _connect(self) -> tuple[RequestThread, Connection]:
        with self._lock:
            if (current := self._current.get(pid := os.getpid())) is None:
                self._stuck = [thread for thread in self._stuck if thread.is_running]
                if len(self._stuck) >= _MAX_STUCK_THREADS:
                    raise TimeoutError(f"{_MAX_STUCK_THREADS} connections to the database are stuck")
                connection = self._database.create_connection()
                thread = RequestThread("echomq-outbox-table", _MAX_IDLE_S, partial(_close, connection))
                current = self._current[pid] = thread, connection
            return current

    def _table(
        self, execute: Execute, scope: Scope | None = None, lock_clause: str = "", schema: str | None = None
    ) -> OutboxTable:
        return OutboxTable(
            execute,
            self._namespace,
            is_postgresql=self._database.vendor == "postgresql",
            scope=scope,
            lock_clause=lock_clause,
            schema=schema,
        )


def _close(connection: Connection) -> None:
    with suppress(Exception):  # Each driver has its own exceptions.
        connection.close()
