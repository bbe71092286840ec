"""Track SQLAlchemy's transactions, so that a *call*, such as an enqueue, can wait until its transaction commits.

`install` calls `follow`, which adds the event listeners at the end of this module. They keep a `Tracked` object for
each open transaction: `_OfSession` for a session, and `_OfConnection` for a connection. That object collects the
waiting calls. It sends them after a commit, and drops them after a rollback, also that of a savepoint.

With the optional *outbox*, the calls are also inserted into a table just before the commit, so that a worker can send
them if this process dies.

SQLAlchemy has no current session, so a context variable lists the transactions that this thread or asyncio task has
used. An enqueue finds its transaction in that list (`used_transactions`).
"""

import asyncio
import logging
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy import Connection, Engine, Transaction, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError, SQLAlchemyError, UnboundExecutionError
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction, SessionTransactionOrigin
from sqlalchemy.util import await_only

from echomq._stopping.interrupts import block_if_exiting, protect_commits, shielded
from echomq._utils.event_loop import run_in_thread, running_task
from echomq.app import EchoMQ, state_of
from echomq.contrib.sqlalchemy.outbox import EngineDatabase, execute, lock_sqlite
from echomq.engine.tasks.context import CURRENT_JOB
from echomq.features.transactions.database import describe_error, has_rolled_back, is_aborted
from echomq.features.transactions.selection import CommittedCalls, is_write, report_rollback

if TYPE_CHECKING:
    from echomq.engine.worker.job import ActiveJob
    from echomq.features.transactions.deferred import DeferredSend


_KEY: Final = "echomq.transaction"
"""The key in `Session.info` for the session's `_OfSession`. The value is None between transactions."""

_JUST_COMMITTED: Final = "echomq.just_committed"
"""A flag in `Session.info`, set from a commit until the next query that does more than load attributes."""

# Matches statements that take locks, such as `SELECT ... FOR UPDATE` or `pg_advisory_xact_lock`.
_LOCK: Final = re.compile(r"\bfor\s+(?:no\s+)?(?:key\s+)?(?:update|share)\b|\bshare\s+mode\b|_xact_lock", re.IGNORECASE)

_log: Final = logging.getLogger("echomq.sqlalchemy")

# A job that is being stopped must not be interrupted between its commit and the sending of its calls. `@shielded`
# protects the listeners below in the same way.
protect_commits(SessionTransaction.commit, Transaction.commit)


class Binding(NamedTuple):
    """The arguments of `install`."""

    app: EchoMQ
    engine: Engine
    has_outbox: bool

    def owns(self, bind: Engine | Connection) -> bool:
        """Return whether an engine or a connection is that of this binding."""
        return bind.engine.pool is self.engine.pool  # `execution_options` returns another engine with the same pool.


class _Send(NamedTuple):
    function: "DeferredSend"
    binding: Binding


class Tracked(ABC):
    """A transaction, and the calls that wait for its commit.

    Attributes:
        is_open: Whether the transaction has yet to end.
        has_written: Whether the transaction has run a statement that may have changed data.
        has_locked: Whether the transaction has run a statement that takes locks.
        sends: The calls that wait.
    """

    def __init__(self) -> None:
        block_if_exiting()
        self.is_open = True
        self.has_written = False
        self.has_locked = False
        self.sends: list[_Send] = []
        self._savepoints: list[int | None] = []  # For each open savepoint, the length of `sends` when it began.
        self._stored = 0  # How many of `sends` have been through `store`, which can run more than once.
        self._committing_job: ActiveJob | None = None
        self._tasks = WeakSet[asyncio.Task[Any]]()

    @property
    def has_changes(self) -> bool:
        """Whether a rollback would lose anything."""
        return self.has_written or bool(self.sends)

    @property
    def is_intended(self) -> bool:
        """Whether a commit can be expected. SQLAlchemy also begins a transaction for a mere read."""
        return self._is_explicit() or self.has_locked or bool(self._savepoints) or self.has_changes

    @property
    def is_fixture(self) -> bool:
        """Whether this looks like the outer transaction in which a test fixture runs sessions, to roll them back."""
        return False

    @property
    def is_reload(self) -> bool:
        """Whether SQLAlchemy has begun the transaction only to reload attributes that the last commit had expired."""
        return False

    @property
    def is_of_other_task(self) -> bool:
        """Whether the caller has only inherited the transaction from another asyncio task, which may end it anytime."""
        if (caller := running_task()) is None or caller in self._tasks:
            return False
        return not all(task.done() for task in self._tasks)

    @abstractmethod
    def binds(self) -> Sequence[Engine | Connection]:
        """Return the engines or connections that the transaction uses."""

    @abstractmethod
    def _is_explicit(self) -> bool: ...

    @abstractmethod
    def _used_connections(self) -> Iterable[Connection]: ...

    @abstractmethod
    def _connect(self, binding: Binding) -> Connection: ...

    @abstractmethod
    def _ends_unchanged(self, connection: Connection) -> bool:
        """Return whether the commit ends an SQLite transaction that has changed no row."""

    def record_use(self) -> None:
        """Add this transaction to those that the calling thread or asyncio task has used."""
        if (task := _calling_task()) is not None and task not in self._tasks:
            self._tasks.add(task)
            _by_task[task] = (*map(ref, _still_open(_by_task.get(task, ()))), ref(self))
        if ref(self) not in _used.get():
            _used.set((*map(ref, _still_open(_used.get())), ref(self)))

    def add(self, binding: Binding, send: Callable[[], None]) -> None:
        """Make a call wait for the commit."""
        self.sends.append(_Send(cast("DeferredSend", send), binding))
        self.record_use()

    def begin_savepoint(self) -> None:
        """Remember which calls precede a savepoint."""
        self._savepoints.append(len(self.sends))

    def end_savepoint(self, *, is_released: bool) -> None:
        """Keep or drop the calls of the innermost savepoint."""
        start = self._savepoints.pop()
        if not is_released and start is not None:
            del self.sends[start:]

    def discard(self, connection: Connection) -> None:
        """Drop the calls that wait for a connection, whose transaction the database has rolled back by itself."""
        is_kept = [not send.binding.owns(connection) for send in self.sends]
        if not all(is_kept):
            report_rollback()
            self.sends = list(compress(self.sends, is_kept))
            self._stored = sum(is_kept[: self._stored])
            self._savepoints = [start and sum(is_kept[:start]) for start in self._savepoints]
        if [*self._used_connections()] == [connection]:
            # The savepoints are gone too, so ending them fails, and undoes nothing that has happened since.
            self._savepoints = [None] * len(self._savepoints)

    def store(self) -> None:
        """Insert the rows of the outbox. The transaction is about to commit."""
        for connection in self._used_connections() if self.sends else ():
            if connection.dialect.name == "postgresql" and is_aborted(
                connection.connection.driver_connection, partial(execute, connection)
            ):
                self.discard(connection)
        # If the caller is itself a job, let its worker know that the job is in the middle of a commit.
        if self.sends and self._committing_job is None and (job := CURRENT_JOB.get()) is not None:
            self._committing_job = job
            job.open_commits += 1
        sends, self._stored = self.sends[self._stored :], len(self.sends)
        for binding in dict.fromkeys(send.binding for send in sends):
            if binding.has_outbox and (producer := state_of(binding.app).backend.get_outbox()) is not None:
                functions = [send.function for send in sends if send.binding == binding]
                try:
                    connection = self._connect(binding)
                except SQLAlchemyError as error:  # A session that has only enqueued jobs commits without a connection.
                    producer.bypass(functions, describe_error(error))
                    continue
                if not self._ends_unchanged(connection) or lock_sqlite(connection):
                    producer.store(functions, partial(execute, connection), EngineDatabase(binding.engine))
                else:
                    producer.bypass(functions, None)

    def end(self, *, is_committed: bool) -> None:
        """Send the waiting calls after a commit, or drop them after a rollback."""
        sends, self.sends, self.is_open = self.sends, [], False
        job, self._committing_job = self._committing_job, None
        if job is not None:
            job.open_commits -= 1
        if sends and is_committed:
            send_all = partial(_send_all, [send.function for send in sends])
            if sends[0].binding.engine.dialect.is_async:
                await_only(run_in_thread(send_all, defer_cancel=True))
            else:
                send_all()


def _count_changes(connection: Connection) -> int | None:
    """Return how many rows an SQLite connection has ever changed, or None for other databases."""
    is_sqlite = connection.dialect.name == "sqlite"
    return getattr(connection.connection.driver_connection, "total_changes", None) if is_sqlite else None


def _send_all(sends: Sequence[Callable[[], None]]) -> None:
    with CommittedCalls() as calls:
        for send in sends:
            calls.call(send)


class _OfConnection(Tracked):
    """The transaction of a connection.

    Attributes:
        session: A weak reference to the transaction of the last session that has used the connection.
        has_begun: Whether the driver was in a transaction before the latest statement.
    """

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self.session: Callable[[], _OfSession | None] | None = None
        self.has_begun = False
        self._connection = ref(connection)
        self._changes_at_begin = _count_changes(connection)

    @property
    def owner(self) -> Tracked:
        """The transaction of the session that is using this connection, or else the connection's own transaction."""
        session = None if self.session is None else self.session()
        return session if session is not None and session.is_open else self

    @property
    def is_fixture(self) -> bool:
        return self.session is not None or not self.is_intended

    def binds(self) -> Sequence[Connection]:
        return [connection] if (connection := self._connection()) is not None and self.owner is self else []

    def _is_explicit(self) -> bool:
        # Only a private attribute shows whether the transaction is a `with` block. If SQLAlchemy drops the attribute,
        # such a transaction counts as unintended until it writes, and a call before the first write raises.
        return getattr(self._connection(), "_trans_context_manager", None) is not None

    def _used_connections(self) -> Iterable[Connection]:
        return filter(None, [self._connection()])

    def _connect(self, _binding: Binding) -> Connection:
        return cast("Connection", self._connection())

    def _ends_unchanged(self, connection: Connection) -> bool:
        return self._changes_at_begin is not None and self._changes_at_begin == _count_changes(connection)

    def commit(self, connection: Connection) -> None:
        """Commit through the driver, and then send the calls.

        SQLAlchemy has an event before a connection's commit, but none after it. If calls are waiting, this listener
        therefore commits by itself. SQLAlchemy's own commit follows, and has nothing left to do.
        """
        if self.sends or self.owner.sends:
            driver_error = connection.dialect.loaded_dbapi.Error
            try:
                self.owner.store()  # A session's other `before_commit` listeners may have enqueued jobs.
                if self.sends:
                    self.store()
                    connection.connection.commit()
            except BaseException as error:
                self.end(is_committed=False)
                connection.invalidate(error)  # SQLAlchemy assumes that a commit which raises has rolled back.
                if isinstance(error, driver_error):
                    raise DBAPIError.instance(None, None, error, driver_error, dialect=connection.dialect) from error
                raise
        self.end(is_committed=True)


class _OfSession(Tracked):
    """The outermost transaction of a session.

    Attributes:
        connections: The connections that the session uses in this transaction, each with its own transaction.
    """

    def __init__(self, root: SessionTransaction) -> None:
        super().__init__()
        self.connections: dict[Connection, _OfConnection | None] = {}
        self._root = root
        self._session = root.session
        self._commits_begun = 0  # Commits in progress, of savepoints or of the transaction itself.
        self._committed: SessionTransaction | None = None
        self._was_rolled_back = False

    @property
    def has_changes(self) -> bool:
        session = self._session
        return super().has_changes or bool(
            session.new or session.deleted or any(map(session.is_modified, session.dirty))
        )

    @property
    def is_reload(self) -> bool:
        return bool(self._session.info.get(_JUST_COMMITTED)) and not self.is_intended

    def binds(self) -> Sequence[Engine | Connection]:
        session, binds = self._session, list[Engine | Connection]()
        # Prefer the databases that the session has written to, or will write to at its next flush.
        binds += [connection for connection, own in self.connections.items() if own and own.has_written]
        with suppress(UnboundExecutionError):
            binds += map(session.get_bind, {type(each) for each in (*session.new, *session.deleted, *session.dirty)})
        return binds or _default_binds(session) or list(self.connections)

    def _is_explicit(self) -> bool:
        return self._root.origin is not SessionTransactionOrigin.AUTOBEGIN

    def _used_connections(self) -> Iterable[Connection]:
        return [connection for connection in self.connections if not connection.closed and not connection.invalidated]

    def _connect(self, binding: Binding) -> Connection:
        if connection := next(filter(binding.owns, self.connections), None):
            return connection
        binds = [*self.binds(), binding.engine]
        return self._session.connection(bind_arguments={"bind": next(filter(binding.owns, binds))})

    def _ends_unchanged(self, connection: Connection) -> bool:
        own = self.connections.get(connection)  # If the session is bound to it, its transaction may go on.
        return own is not None and self._session.bind is not connection and own._ends_unchanged(connection)  # noqa: SLF001

    def before_commit(self) -> None:
        self.record_use()
        self._commits_begun += 1
        self._store_if_committing()

    def _store_if_committing(self) -> None:
        if self._commits_begun and not self._session.in_nested_transaction():
            self._session.flush()  # Its listeners can enqueue jobs.
            self.store()

    def after_commit(self) -> None:
        self._commits_begun -= 1
        self._committed = self._session.get_nested_transaction() or self._root

    def after_rollback(self) -> None:
        self._commits_begun = 0
        self._was_rolled_back = not self._session.in_nested_transaction()

    def after_transaction_end(self, ended: SessionTransaction) -> None:
        """Send or drop the calls when the transaction ends, or update them when a savepoint ends.

        The calls are sent here and not in `after_commit`, so that a slow send does not hold a database connection.
        """
        is_committed = self._committed is ended
        if ended.nested:
            self.end_savepoint(is_released=is_committed)
            # A commit of the whole transaction first releases its open savepoints, so the rows may be due only now.
            self._store_if_committing()
        elif ended is self._root:
            self._session.info.update({_KEY: None, _JUST_COMMITTED: is_committed})
            if is_committed:
                self._hand_over()
            elif self.sends and not self._was_rolled_back and sys.exception() is None:
                _log.warning(
                    "A session was closed without a commit, so the jobs that waited for one were discarded."
                    " Commit it after enqueueing, or pass `on_commit=False`"
                )
            self.end(is_committed=is_committed)

    def _hand_over(self) -> None:
        """If the session is bound to a connection with an outer transaction, make the calls wait for the outer commit.

        The outbox rows of the calls are already inserted, so the outer transaction must not store them again. In tests,
        the calls are sent now instead, because a test's outer transaction never commits.
        """
        bind = self._session.bind
        outer = _by_connection.get(bind) if isinstance(bind, Connection) else None
        if outer is not None and self.sends and not state_of(self.sends[0].binding.app).backend.sessions.is_overridden:
            outer.sends += [send._replace(binding=send.binding._replace(has_outbox=False)) for send in self.sends]
            self.sends = []


# The references are weak, because they must not keep an abandoned session from returning its connection.
_used: Final = ContextVar[tuple[ref[Tracked], ...]]("echomq_transactions", default=())
_by_task: Final = WeakKeyDictionary[asyncio.Task[Any], tuple[ref[Tracked], ...]]()
_by_connection: Final = WeakKeyDictionary[Connection, _OfConnection]()


def used_transactions() -> list[Tracked]:
    """Return the open transactions that this thread or task has used."""
    task = _calling_task()
    return [*dict.fromkeys(_still_open(_used.get() + (_by_task.get(task, ()) if task else ())))]


def _still_open(references: Iterable[ref[Tracked]]) -> list[Tracked]:
    return [tracked for get in references if (tracked := get()) is not None and tracked.is_open]


def _calling_task() -> asyncio.Task[Any] | None:
    """Return the caller's asyncio task, or the one that is waiting for its AnyIO worker thread.

    FastAPI runs each sync dependency, view and background task of a request in its own copy of the context, so only
    that task connects them. AnyIO has no public way to find it, so it is read from the cancel scope of the thread.
    """
    if (task := running_task()) is not None:
        return task
    with suppress(KeyError, AttributeError):
        scope = sys.modules["anyio._core._eventloop"].threadlocals.current_cancel_scope
        # AnyIO waits for the thread in a shielded child scope. With several such scopes, the task is ambiguous.
        own, *others = [child for child in list(scope._child_scopes) if child.shield] or [scope]  # noqa: SLF001
        return None if others else own._host_task  # noqa: SLF001
    return None


def find_tracked(holder: Session | Connection) -> Tracked | None:
    """Return the open transaction of a session or a connection."""
    if isinstance(holder, Session):
        return holder.info.get(_KEY)
    return None if (own := _by_connection.get(holder)) is None else own.owner


def _default_binds(session: Session) -> list[Engine | Connection]:
    """Return the database that a session uses by default, or else all that it is bound to."""
    with suppress(UnboundExecutionError):
        return [session.get_bind()]
    return list(getattr(session, "binds", {}).values())


# `event.contains` cannot replace this set. It identifies a target by its address, which a new engine can take over
# while the dialect of a deleted engine still holds the listener for errors.
_followed: Final = WeakSet[type[Session] | Engine]()


def follow(engine: Engine) -> None:
    """Listen to all sessions, and to the connections of an engine. Idempotent."""
    for target, listeners in ((Session, _SESSION_LISTENERS), (engine, _CONNECTION_LISTENERS)):
        if target not in _followed:
            _followed.add(target)
            for name, listener in listeners.items():
                event.listen(target, name, listener)


@shielded
def _on_session_transaction(session: Session, created: SessionTransaction) -> None:
    if created.parent is None:
        session.info[_KEY] = _OfSession(created)
        if isinstance(session.bind, Connection):
            _on_session_connect(session, created, session.bind)
    if tracked := session.info.get(_KEY):
        tracked.record_use()
        if created.nested:
            tracked.begin_savepoint()


@shielded
def _on_session_connect(session: Session, _: SessionTransaction, connection: Connection) -> None:
    if tracked := session.info.get(_KEY):
        tracked.connections[connection] = own = _by_connection.get(connection)
        if own is not None:
            own.session = ref(tracked)


def _on_session_execute(state: ORMExecuteState) -> None:
    if not (state.is_select and (state.is_column_load or state.is_relationship_load)):
        state.session.info.pop(_JUST_COMMITTED, None)


@shielded
def _on_session_event(method: Callable[..., None], session: Session, *arguments: object) -> None:
    if tracked := session.info.get(_KEY):
        method(tracked, *arguments)


@shielded
def _on_begin(connection: Connection) -> None:
    _by_connection.pop(connection, None)
    # In autocommit mode, each statement commits by itself, so there is no commit to wait for.
    if not getattr(connection, "_is_autocommit_isolation", bool)():
        _by_connection[connection] = own = _OfConnection(connection)
        own.record_use()


def _on_execute(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
    if own := _by_connection.get(connection):
        own.has_begun = getattr(connection.connection.driver_connection, "in_transaction", True)
        owner = own.owner
        owner.record_use()
        if readers := [tracked for tracked in (own, owner) if not tracked.has_written]:
            writes = is_write(statement)
            locks = not writes and bool(_LOCK.search(statement))
            for tracked in readers:
                tracked.has_written = writes
                tracked.has_locked |= locks


@shielded
def _on_error(context: ExceptionContext) -> None:
    if (connection := context.connection) is None or context.is_disconnect or connection.invalidated:
        return
    # SQLite's driver only begins its transaction at the first write, so an earlier error has nothing to roll back.
    own = _by_connection.get(connection)
    if own and own.has_begun and has_rolled_back(connection.connection, context.original_exception):
        own.discard(connection)
        own.owner.discard(connection)


@shielded
def _on_savepoint_event(method: Callable[[Tracked], None], connection: Connection, *_: object) -> None:
    if own := _by_connection.get(connection):
        method(own)


@shielded
def _on_commit(connection: Connection) -> None:
    if own := _by_connection.pop(connection, None):
        own.commit(connection)


@shielded
def _on_rollback(connection: Connection) -> None:
    if own := _by_connection.pop(connection, None):
        own.end(is_committed=False)


_SESSION_LISTENERS: Final[dict[str, Callable[..., None]]] = {
    "after_transaction_create": _on_session_transaction,
    "after_begin": _on_session_connect,
    "after_attach": lambda session, _: _on_session_event(Tracked.record_use, session),
    "do_orm_execute": _on_session_execute,
    "before_commit": partial(_on_session_event, _OfSession.before_commit),
    "after_commit": partial(_on_session_event, _OfSession.after_commit),
    "after_rollback": partial(_on_session_event, _OfSession.after_rollback),
    "after_transaction_end": partial(_on_session_event, _OfSession.after_transaction_end),
}
_CONNECTION_LISTENERS: Final[dict[str, Callable[..., None]]] = {
    "begin": _on_begin,
    "before_cursor_execute": _on_execute,
    "handle_error": _on_error,
    "savepoint": partial(_on_savepoint_event, Tracked.begin_savepoint),
    "release_savepoint": partial(_on_savepoint_event, partial(Tracked.end_savepoint, is_released=True)),
    "rollback_savepoint": partial(_on_savepoint_event, partial(Tracked.end_savepoint, is_released=False)),
    "commit": _on_commit,
    "rollback": _on_rollback,
}
