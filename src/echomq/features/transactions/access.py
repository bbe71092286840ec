"""Use an outbox table outside the application's transactions, with a deadline and at most one more connection."""

import math
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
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
_PROBE_TIMEOUT_S: Final = 3
_MIN_PROBE_INTERVAL_S: Final = 10
_MAX_PROBE_INTERVAL_S: Final = 600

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

    A database that the application has not listed is *optional*. It only counts while it has a writable table. It may
    also be a replica or a copy of another database, so only the rows that were stored under its own name count.

    Attributes:
        tag: What the rows that are stored in this database have in their marker ids.
    """

    def __init__(self, database: Database, namespace: str | None) -> None:
        self.tag = tag_of_database(database.optional_name)
        self._database = database
        self._namespace = namespace
        self._lock = ForkSafeLock()
        self._current: dict[int, tuple[RequestThread, Connection]] = {}  # By process id.
        self._stuck: list[RequestThread] = []
        self._schema: str | None = None
        self._is_in_use = database.optional_name is None
        self._probe_at = -math.inf
        self._probe_interval_s = _MIN_PROBE_INTERVAL_S

    def is_in_use(self) -> bool:
        """Return whether the database can have rows. An optional database is asked at growing intervals."""
        if not self._is_in_use and SYSTEM_CLOCK.monotonic() >= self._probe_at:
            with suppress(Exception):  # It may be unreachable from here, or of a kind that the outbox does not support.
                if self.run(OutboxTable.find_obstacle, timeout_s=_PROBE_TIMEOUT_S) in (None, Obstacle.AMBIGUOUS):
                    self._is_in_use = True
            self._probe_at = SYSTEM_CLOCK.monotonic() + self._probe_interval_s
            self._probe_interval_s = min(self._probe_interval_s * 2, _MAX_PROBE_INTERVAL_S)
        return self._is_in_use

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
        self._is_in_use = self._is_in_use or obstacle is None
        return obstacle or self._table(execute, schema=self._schema)

    def read[T](
        self, read: Callable[[OutboxTable], T], scope: Scope | None = None, *, timeout_s: float | None = None
    ) -> T | None:
        """Read committed rows, on the caller's own connection if possible. Return None if there is no table to read.

        Raises:
            OutboxUnavailableError: The database has failed.
        """
        run = partial(self.run, read, scope, timeout_s=timeout_s)
        try:
            try:
                if (execute := self._database.borrow()) and (table := self._table(execute, scope)).is_safe_to_read():
                    return read(table)
                return run()
            except Exception as error:  # Each driver has its own exceptions.
                if isinstance(error, TimeoutError) or to_obstacle(error):
                    raise
            return run()  # The database may have closed the connection since its last use.
        except Exception as error:
            if to_obstacle(error) in (Obstacle.MISSING, Obstacle.DENIED):
                return None
            raise OutboxUnavailableError(describe_error(error)) from error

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
            database_tag=None if self._database.optional_name is None else self.tag,
            lock_clause=lock_clause,
            schema=schema,
        )


def _close(connection: Connection) -> None:
    with suppress(Exception):  # Each driver has its own exceptions.
        connection.close()
