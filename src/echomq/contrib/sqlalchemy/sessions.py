"""Follow the transactions of sessions, and send the jobs that were enqueued in one when it commits.

SQLAlchemy has no current session, so a context variable lists the transactions that this thread or task has used.
"""

import logging
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from weakref import ref

from sqlalchemy import Connection, Engine, TextClause, event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction, SessionTransactionOrigin
from sqlalchemy.util import await_only

from echomq._utils.aio import run_in_thread
from echomq.app import EchoMQ
from echomq.contrib.sqlalchemy.outbox import RelayDatabase, execute
from echomq.errors import InvalidOptionError
from echomq.tasks.middleware import EnqueueRequest, Middleware

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from echomq.client.deferred import DeferredSend

__all__ = ["install"]

# Keys in `Session.info`.
_TRANSACTION: Final = "echomq.transaction"
_WILL_WRITE: Final = "echomq.will_write"

_PLAIN_SELECT: Final = re.compile(r"\s*select\b", re.IGNORECASE)

_log: Final = logging.getLogger("echomq.sqlalchemy")


def install(app: EchoMQ, engine: "Engine | AsyncEngine", *, outbox: bool = False) -> None:
    """Make the jobs that are enqueued during a session's transaction wait for its commit. Does not connect.

    Call it at import time, in a module that workers import too. Call it once for each engine.

    Example:
        ```py
        install(app, engine, outbox=True)

        with Session(engine) as session, session.begin():
            session.add(Order(id=42))
            send_receipt.enqueue(42)
        ```

    Args:
        app: The application.
        engine: The engine that the sessions use, sync or async.
        outbox: Whether to store the jobs in the transaction, so that they survive a crash or an outage of the server.
            The database needs the table from `outbox_table`.

    Raises:
        InvalidOptionError: An argument has the wrong type.
    """
    sync_engine = getattr(engine, "sync_engine", engine)
    if not isinstance(app, EchoMQ):
        raise InvalidOptionError("app", app, "an EchoMQ instance")
    if not isinstance(sync_engine, Engine):
        raise InvalidOptionError("engine", engine, "the result of `create_engine` or `create_async_engine`")
    if not isinstance(outbox, bool):
        raise InvalidOptionError("outbox", outbox, "True or False")
    middleware = next((item for item in app.middleware if isinstance(item, _SessionMiddleware)), None)
    if middleware is None:
        app.add_middleware(middleware := _SessionMiddleware())
    middleware.bindings[sync_engine] = _Binding(app, sync_engine, outbox)
    app.middleware.find_outbox_databases()
    for name, listener in _LISTENERS.items():
        if not event.contains(Session, name, listener):
            event.listen(Session, name, listener)


class _Binding(NamedTuple):
    """The arguments of `install`."""

    app: EchoMQ
    engine: Engine
    has_outbox: bool

    def owns(self, bind: Engine | Connection) -> bool:
        return bind.engine.pool is self.engine.pool  # `execution_options` returns another engine with the same pool.


class _SessionMiddleware(Middleware):
    skips_schedules = True
    is_async_safe = True

    def __init__(self) -> None:
        self.bindings: dict[Engine, _Binding] = {}

    def _outbox_databases(self) -> Sequence[Callable[[], Any]]:
        return [partial(RelayDatabase, engine) for engine, binding in self.bindings.items() if binding.has_outbox]

    def on_enqueue(self, request: EnqueueRequest) -> None:
        if request.on_commit is False:
            return
        open_now = [
            (transaction, binding)
            for transaction in _open_transactions()
            for binding in self.bindings.values()
            if transaction.bind_for(binding) is not None
        ]
        chosen = next((pair for pair in open_now if pair[0].expects_commit()), None)
        if chosen is None and request.on_commit:
            if not open_now:
                hint = "Enqueue inside `with session.begin():`, or use `on_commit=False` to send the job now."
                if _open_transactions():
                    hint = "A session is open on another engine. Call `install(app, engine)` for that one too."
                raise InvalidOptionError("on_commit", True, "used in a session's transaction", hint=hint)  # noqa: FBT003
            chosen = open_now[0]
        if chosen is not None:
            request.defer(partial(chosen[0].add, chosen[1]))


class _Phase(Enum):
    READING = auto()
    """SQLAlchemy began it implicitly, and nothing has been written. Such a transaction is often never committed."""
    WRITING = auto()
    """It was begun explicitly, or has written something."""
    ENDED = auto()


class _Send(NamedTuple):
    """The jobs of one enqueue call, and the innermost savepoint at that time."""

    function: "DeferredSend"
    binding: _Binding
    savepoint: SessionTransaction | None


class _Transaction:
    """The jobs that wait for the outermost transaction of a session.

    Attributes:
        connections: The connections that it has begun.
        commits_begun: How many commits, of savepoints or of the transaction, have begun but not finished.
    """

    def __init__(self, root: SessionTransaction) -> None:
        self.connections: list[Connection] = []
        self.commits_begun = 0
        self._root = root
        self._session = root.session
        self._phase = _Phase.READING if root.origin is SessionTransactionOrigin.AUTOBEGIN else _Phase.WRITING
        self._sends: list[_Send] = []
        self._stored = 0
        self._committed: SessionTransaction | None = None
        self._was_rolled_back = False

    @property
    def is_open(self) -> bool:
        return self._phase is not _Phase.ENDED

    def make_current(self, *, is_write: bool = False) -> None:
        if is_write and self._phase is _Phase.READING:
            self._phase = _Phase.WRITING
        if _used.get()[:1] != (ref(self),):
            _used.set((ref(self), *(ref(other) for other in _open_transactions() if other is not self)))

    def expects_commit(self) -> bool:
        session = self._session
        return self._phase is _Phase.WRITING or bool(self._sends or session.new or session.deleted or session.dirty)

    def bind_for(self, binding: _Binding) -> Engine | Connection | None:
        """Return how the session reaches an engine, if it has used that or does so by default."""
        if connection := next(filter(binding.owns, self.connections), None):
            return connection
        with suppress(UnboundExecutionError):
            return bind if binding.owns(bind := self._session.get_bind()) else None
        binds = getattr(self._session, "binds", {}).values()
        return next(filter(binding.owns, binds), None)

    def add(self, binding: _Binding, send: Callable[[], None]) -> None:
        self._sends.append(_Send(cast("DeferredSend", send), binding, self._session.get_nested_transaction()))

    def store(self) -> None:
        """Insert the rows of the outbox. The outermost transaction is about to commit."""
        session = self._session
        session.flush()  # Its listeners can enqueue jobs.
        sends, self._stored = self._sends[self._stored :], len(self._sends)
        for binding in dict.fromkeys(send.binding for send in sends):
            if binding.has_outbox and (producer := binding.app.outbox_producer) is not None:
                connection = session.connection(bind_arguments={"bind": self.bind_for(binding)})
                functions = [send.function for send in sends if send.binding == binding]
                producer.store(functions, partial(execute, connection))

    def record_commit(self) -> None:
        self.commits_begun -= 1
        self._committed = self._session.get_nested_transaction() or self._root

    def record_rollback(self) -> None:
        self.commits_begun = 0
        self._was_rolled_back = not self._session.in_nested_transaction()

    def end_savepoint(self, savepoint: SessionTransaction) -> None:
        """Hand the jobs of a savepoint to the enclosing one, or drop them."""
        outer, start = self._session.get_nested_transaction(), len(self._sends)
        while start and self._sends[start - 1].savepoint is savepoint:
            start -= 1
        kept = self._sends[start:] if self._committed is savepoint else []
        self._sends[start:] = [send._replace(savepoint=outer) for send in kept]
        if self.commits_begun and outer is None:  # The commit of the transaction itself has released the savepoint.
            self.store()

    def end(self) -> None:
        """Send the jobs, or drop them. The connection has been released, so a slow send does not hold it."""
        sends, is_committed = self._sends, self._committed is self._root
        self._phase, self._sends, self._committed, self.connections = _Phase.ENDED, [], None, []
        if sends and is_committed:
            send_all = partial(_send_all, [send.function for send in sends])
            if sends[0].binding.engine.dialect.is_async:
                await_only(run_in_thread(send_all, defer_cancel=True))
            else:
                send_all()
        elif sends and not self._was_rolled_back and sys.exception() is None:
            _log.warning("A session was closed without a commit, so the jobs that waited for one were discarded")


def _send_all(sends: Sequence[Callable[[], None]]) -> None:
    """Raise the first error at the end, so that one full queue does not cost the others their jobs."""
    errors: list[Exception] = []
    for send in sends:
        try:
            send()
        except Exception as error:
            if getattr(error, "is_transient", False):  # Each send would wait for the server again.
                raise
            errors.append(error)
    if errors:
        raise errors[0]


# The references are weak, because a context must not keep an abandoned session from returning its connection.
_used: Final = ContextVar[tuple[ref[_Transaction], ...]]("echomq_transactions", default=())


def _open_transactions() -> list[_Transaction]:
    """Return those that this thread or task has used, the most recent first."""
    return [transaction for get in _used.get() if (transaction := get()) is not None and transaction.is_open]


def _find(session: Session) -> _Transaction | None:
    return session.info.get(_TRANSACTION)


def _on_use(session: Session, *_: object, is_write: bool = False) -> None:
    if transaction := _find(session):
        transaction.make_current(is_write=is_write)


class _Watched:
    """A collection of a session that reports additions.

    No session event fires when a loaded object is changed or deleted. That may be all that a thread does before it
    enqueues, as in a FastAPI endpoint that gets its objects from a dependency.
    """

    session: "ref[Session]"

    def report(self) -> None:
        if (session := self.session()) is not None:
            _on_use(session)


class _ModifiedObjects(_Watched, set[Any]):
    def add(self, state: Any) -> None:
        super().add(state)
        self.report()


class _DeletedObjects(_Watched, dict[Any, Any]):
    def __setitem__(self, state: Any, instance: Any) -> None:
        super().__setitem__(state, instance)
        self.report()


def _watch_changes(session: Session) -> None:
    for owner, name, kind in (
        (session.identity_map, "_modified", _ModifiedObjects),
        (session, "_deleted", _DeletedObjects),
    ):
        if type(items := getattr(owner, name, ())) in (set, dict):
            watched = kind(items)
            watched.session = ref(session)
            setattr(owner, name, watched)


def _on_create(session: Session, created: SessionTransaction) -> None:
    if created.parent is None:
        session.info[_TRANSACTION] = _Transaction(created)
        _watch_changes(session)
    # One that has a parent is a flush or a savepoint.
    _on_use(session, is_write=session.info.pop(_WILL_WRITE, False) or created.parent is not None)


def _on_execute(state: ORMExecuteState) -> None:
    statement = state.statement
    is_write = not (state.is_select or (isinstance(statement, TextClause) and _PLAIN_SELECT.match(statement.text)))
    if is_write and not state.session.in_transaction():  # The statement is about to begin one.
        state.session.info[_WILL_WRITE] = True
    _on_use(state.session, is_write=is_write)


def _on_begin(session: Session, _: SessionTransaction, connection: Connection) -> None:
    if (transaction := _find(session)) and connection not in transaction.connections:
        transaction.connections.append(connection)


def _before_commit(session: Session) -> None:
    if transaction := _find(session):
        transaction.make_current(is_write=True)
        transaction.commits_begun += 1
        if not session.in_nested_transaction():
            transaction.store()


def _after_commit(session: Session) -> None:
    if transaction := _find(session):
        transaction.record_commit()


def _after_rollback(session: Session) -> None:
    if transaction := _find(session):
        transaction.record_rollback()


def _on_end(session: Session, ended: SessionTransaction) -> None:
    if ended.parent is None and (transaction := session.info.pop(_TRANSACTION, None)):
        transaction.end()
    elif ended.nested and (transaction := _find(session)):
        transaction.end_savepoint(ended)


_LISTENERS: Final[dict[str, Callable[..., None]]] = {
    "after_transaction_create": _on_create,
    "after_begin": _on_begin,
    "after_attach": _on_use,
    "do_orm_execute": _on_execute,
    "before_commit": _before_commit,
    "after_commit": _after_commit,
    "after_rollback": _after_rollback,
    "after_transaction_end": _on_end,
}
