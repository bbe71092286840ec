"""The connection to a database that has an outbox table, and what happens when that database stops responding.

The *outbox* is a table in the application's database that holds jobs until they have reached the queue's server. Each
worker runs a *relay*, which polls the table and sends its rows. The Django and SQLAlchemy integrations implement
`Database`, and relays and producers use it through `GuardedDatabase`, which adds a timeout.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from echomq._utils.event_loop import run_into_future

T = TypeVar("T")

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

    def run(self, work: Callable[[Execute, str], T]) -> T:
        """Call `work` in a transaction, with a function that runs statements and a locking clause.

        The clause makes a `SELECT` lock rows without waiting. It is empty if the database has no such clause.
        """
        ...

    def close(self) -> None:
        """Close the connection that `run` may have left open."""
        ...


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

    def run(self, work: Callable[[Execute, str], T]) -> T:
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

    def submit(self, work: Callable[[Execute, str], T]) -> Future[T]:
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
