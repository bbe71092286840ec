"""`install`, and the middleware that finds the SQLAlchemy transaction whose commit an enqueue should wait for.

A job that is enqueued in a transaction must not run before its data is committed, or at all after a rollback. To *join*
a transaction is to wait for its commit. A transaction is *unintended* if SQLAlchemy has begun it automatically for a
read, so that it may never be committed. Unless told to, an enqueue does not join such a transaction, but raises.

`transactions.py` keeps a `Tracked` object for each open transaction. The middleware here reports those that are on an
engine passed to `install` (a `Binding`), through the interfaces in `features/transactions/selection.py`.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session

from echomq._utils.validation import check_flag, check_type
from echomq.app import EchoMQ, state_of
from echomq.contrib.sqlalchemy.outbox import EngineDatabase
from echomq.contrib.sqlalchemy.transactions import (
    Binding,
    Tracked,
    find_tracked,
    follow,
    used_transactions,
)
from echomq.engine.tasks.middleware import Middleware
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.errors import InvalidOptionError
from echomq.features.transactions.selection import Transaction, TransactionSource, ambiguity_error

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


def install(app: EchoMQ, engine: "Engine | AsyncEngine", *, outbox: bool) -> None:
    """Make the enqueues, signals and cancellations in a transaction wait for its commit. Does not connect.

    Call it at import time, in a module that workers import too. Call it once for each engine.

    A session has no transaction until `begin()` or its first use, so a call before that is made at once. To make it
    wait, pass `on_commit=session`. To have it rejected, declare the task with `on_commit=True`.

    If you roll back `begin_nested()`, or close without a commit, the calls of that transaction are discarded. If a
    session is bound to a connection, its calls wait for that connection's commit, except under `echomq.testing`.

    Example:
        ```py
        install(app, engine, outbox=True)

        with Session(engine) as session, session.begin():
            session.add(Order(id=42))
            send_receipt.enqueue(42)
        ```

    Args:
        app: The application.
        engine: The engine that the sessions and connections use, sync or async.
        outbox: Whether to store the jobs in the transaction, so that they survive a crash of this process or an
            outage of the server. The database needs the table from `outbox_table`. With False, a crash or an outage
            just after the commit loses the jobs.

    Raises:
        InvalidOptionError: An argument has the wrong type.
    """
    sync_engine = getattr(engine, "sync_engine", engine)
    check_type("app", app, EchoMQ, "an EchoMQ instance")
    if not isinstance(sync_engine, Engine):
        raise InvalidOptionError("engine", engine, "the result of `create_engine` or `create_async_engine`")
    check_flag("outbox", outbox)
    middleware = next((item for item in state_of(app).middleware if isinstance(item, _SessionMiddleware)), None)
    if middleware is None:
        app.add_middleware(middleware := _SessionMiddleware())
    middleware.bindings[sync_engine] = Binding(app, sync_engine, outbox)
    state_of(app).middleware.find_outbox_databases()
    follow(sync_engine)


class _Transaction(NamedTuple):
    """Implements `Transaction` for one application. `named` is the session or connection in `on_commit`, if any."""

    tracked: Tracked
    middleware: "_SessionMiddleware"
    named: Session | Connection | None = None

    @property
    def has_changes(self) -> bool:
        return self.tracked.has_changes

    @property
    def is_intended(self) -> bool:
        return self.tracked.is_intended

    def join(self) -> Deferral:
        if self.named is None and self.tracked.is_of_other_task:
            raise ambiguity_error("the open transaction belongs to another asyncio task")
        binds = [self.named] if isinstance(self.named, Connection) else self.tracked.binds()
        bindings = self.middleware.find_bindings(binds)
        if not bindings:
            raise _not_installed_error()
        # A session commits its databases one after the other, so an outbox row is atomic with only one of them.
        if len(bindings) > 1 and any(binding.has_outbox for binding in bindings):
            raise ambiguity_error("a session has several databases, to name one of its connections")
        return Deferral(partial(self.tracked.add, bindings[0]))


class _SessionMiddleware(Middleware, TransactionSource):
    def __init__(self) -> None:
        self.bindings: dict[Engine, Binding] = {}

    def find_bindings(self, binds: Sequence[Engine | Connection]) -> list[Binding]:
        return [binding for binding in self.bindings.values() if any(map(binding.owns, binds))]

    def outbox_databases(self) -> Sequence[EngineDatabase]:
        return [EngineDatabase(engine) for engine, binding in self.bindings.items() if binding.has_outbox]

    def open_transactions(self) -> Sequence[Transaction]:
        used = filter(self._counts, used_transactions())
        return [_Transaction(tracked, self) for tracked in used if self.find_bindings(tracked.binds())]

    def accepts(self, name: object) -> bool:
        return _unwrap(name) is not None

    def find_named(self, name: object) -> Transaction | None:
        holder = _unwrap(name)
        assert holder is not None
        if isinstance(holder, Connection) and not self.find_bindings([holder]):
            raise _not_installed_error()
        if not holder.in_transaction():
            holder.begin()  # As its first statement would.
        if (tracked := find_tracked(holder)) is None:
            return None
        return _Transaction(tracked, self, holder)

    def find_fallback(self, unintended: Sequence[Transaction], *, is_required: bool) -> Transaction | None:
        """Choose a transaction when all open ones are unintended, or none is open. None means to send at once.

        `is_required` is set for `on_commit=True`.
        """
        if is_required and len(unintended) == 1:
            return unintended[0]
        if unintended:
            raise ambiguity_error("the open transaction has only read, and so may never be committed")
        if is_required:
            is_elsewhere = any(tracked.is_intended for tracked in used_transactions())
            raise _not_installed_error() if is_elsewhere else ambiguity_error("no transaction is open")
        return None

    def _counts(self, tracked: Tracked) -> bool:
        """Return whether the application would regard a transaction as open.

        That excludes a transaction that only reloads expired attributes, and one that a test fixture will roll back.
        """
        is_under_test = any(state_of(binding.app).backend.sessions.is_overridden for binding in self.bindings.values())
        return not (tracked.is_reload or (is_under_test and tracked.is_fixture))


def _not_installed_error() -> InvalidOptionError:
    hint = "The transaction is on another engine. Call `install` for that one too."
    return InvalidOptionError("on_commit", None, "a transaction that echomq follows", hint=hint)


def _unwrap(value: Any) -> Session | Connection | None:
    """Return the sync `Session` or `Connection` behind a value, which may be scoped or async, or else None.

    The async classes are recognized by name, because importing them would need greenlet.
    """
    if issubclass(type(value), scoped_session) or type(value).__name__ == "async_scoped_session":
        with suppress(RuntimeError):  # Flask has no session outside an application context.
            value = value()
    if any(cls.__name__ in ("AsyncSession", "AsyncConnection") for cls in type(value).__mro__):
        value = getattr(value, "sync_session", None) or value.sync_connection
    return value if issubclass(type(value), Session | Connection) else None
