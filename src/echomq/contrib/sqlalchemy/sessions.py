"""Report to an application which SQLAlchemy transactions a call may join."""

import inspect
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, object_session, scoped_session

from echomq.app import EchoMQ
from echomq.contrib.sqlalchemy.outbox import RelayDatabase
from echomq.contrib.sqlalchemy.transactions import (
    Binding,
    Tracked,
    default_binds,
    find_tracked,
    follow,
    is_unused,
    used_transactions,
)
from echomq.errors import InvalidOptionError
from echomq.tasks.middleware import Middleware
from echomq.tasks.transactions import Deferral, Transaction, TransactionSource, ambiguity_error

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


_MAX_CALLERS: Final = 5
_MAX_ATTRIBUTES: Final = 10
_OUTER_MODULES: Final = ("asyncio.events", "echomq.worker.", "echomq.client.waits")
"""The frames above those of these modules belong to another task, or are outside the caller's durable step."""


def install(app: EchoMQ, engine: "Engine | AsyncEngine", *, outbox: bool = False) -> None:
    """Make the enqueues, signals and cancellations in a transaction wait for its commit. Does not connect.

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
        engine: The engine that the sessions and connections use, sync or async.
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
    middleware.bindings[sync_engine] = Binding(app, sync_engine, outbox)
    app.middleware.find_outbox_databases()
    follow(sync_engine)


class _Transaction(NamedTuple):
    """Implements `Transaction` for one application."""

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
            raise ambiguity_error("a background task was started in a transaction that is still open")
        binds = [self.named] if isinstance(self.named, Connection) else self.tracked.binds()
        bindings = self.middleware.find_bindings(binds)
        if not bindings:
            raise _not_installed_error()
        # A session commits its databases one after the other, so a row can only be atomic with one of them.
        if len(bindings) > 1 and any(binding.has_outbox for binding in bindings):
            raise ambiguity_error("a session has several databases, to name one of its connections")
        return Deferral(partial(self.tracked.add, bindings[0]))


class _SessionMiddleware(Middleware, TransactionSource):
    def __init__(self) -> None:
        self.bindings: dict[Engine, Binding] = {}

    def find_bindings(self, binds: Sequence[Engine | Connection]) -> list[Binding]:
        return [binding for binding in self.bindings.values() if any(map(binding.owns, binds))]

    def outbox_databases(self) -> Sequence[Callable[[], Any]]:
        return [partial(RelayDatabase, engine) for engine, binding in self.bindings.items() if binding.has_outbox]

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
        if is_required and len(unintended) == 1:
            return unintended[0]
        if unintended:
            raise ambiguity_error("the open transaction has only read, and so may never be committed")
        if is_required:
            is_elsewhere = any(tracked.is_intended for tracked in used_transactions())
            raise _not_installed_error() if is_elsewhere else ambiguity_error("no transaction is open")
        if any(map(self._may_commit, _callers_values())):
            raise ambiguity_error("the caller has a session or connection that it has not used yet")
        return None

    def _may_commit(self, value: object) -> bool:
        """Return whether a value has a session or connection that is new, or in a transaction of another context."""
        holder = object_session(value) if "_sa_instance_state" in _attributes(value) else _unwrap(value)
        if holder is None or isinstance(getattr(holder, "bind", None), Connection):
            return False
        tracked = find_tracked(holder)
        is_undecided = is_unused(holder) if tracked is None else self._counts(tracked)
        return is_undecided and bool(
            self.find_bindings(default_binds(holder) if isinstance(holder, Session) else [holder])
        )

    def _counts(self, tracked: Tracked) -> bool:
        """Return whether the application would regard a transaction as open."""
        is_under_test = any(binding.app.backend.sessions.is_overridden for binding in self.bindings.values())
        return not (tracked.is_reload or (is_under_test and tracked.is_fixture))


def _not_installed_error() -> InvalidOptionError:
    hint = "The transaction is on another engine. Call `install(app, engine)` for that one too."
    return InvalidOptionError("on_commit", None, "a transaction that echomq follows", hint=hint)


def _unwrap(value: Any) -> Session | Connection | None:
    """Return the session or connection behind a scoped or async one. Importing the latter would need greenlet."""
    if issubclass(type(value), scoped_session) or type(value).__name__ == "async_scoped_session":
        with suppress(RuntimeError):  # Flask has no session outside an application context.
            value = value()
    if any(cls.__name__ in ("AsyncSession", "AsyncConnection") for cls in type(value).__mro__):
        value = getattr(value, "sync_session", None) or value.sync_connection
    return value if issubclass(type(value), Session | Connection) else None


def _callers_values() -> Iterator[object]:
    """Yield the variables and attributes that the nearest callers refer to.

    No event shows a session before its first use, or one that another thread has begun. What is found here only ever
    leads to an error, and never chooses a transaction.
    """
    stack = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    own = takewhile(lambda frame: not _module_of(frame).startswith(_OUTER_MODULES), stack)
    for frame in islice((frame for frame in own if not _module_of(frame).startswith("echomq.")), _MAX_CALLERS):
        names = frame.f_code.co_names
        for value in [*frame.f_locals.values(), *(frame.f_globals[name] for name in frame.f_globals.keys() & names)]:
            attributes = _attributes(value)
            yield value
            for attribute in [attributes[name] for name in attributes.keys() & names]:  # Such as a repository.
                yield from [attribute, *islice(dict(_attributes(attribute)).values(), _MAX_ATTRIBUTES)]


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _attributes(value: object) -> Mapping[str, Any]:
    """Return an object's own attributes, without evaluating a lazy proxy."""
    with suppress(Exception):
        return cast("Mapping[str, Any]", object.__getattribute__(value, "__dict__"))
    return {}
