"""Enqueue jobs when the transaction commits, and manage database connections around jobs.

A job that is enqueued inside `atomic()` must not run before its data is committed, or at all after a rollback. The
enqueue therefore *joins* the transaction: it becomes an `on_commit` callback. This module only reports the open
transactions. `features/transactions/selection.py` chooses among them, and defines the `Transaction` and
`TransactionSource` interfaces.

The *outbox* is a table into which the job is also inserted, just before the commit. If this process dies
before it has sent the job, the *relay* in a worker finds the row and sends the job.

A worker has no requests, so Django does not recycle its connections. `DatabaseMiddleware` does that around each job.

Django's `TestCase` wraps each test in atomic blocks that never commit. Those blocks are ignored here, and the end of
the application's outermost `atomic()` inside them counts as a commit.
"""

import operator
import re
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from weakref import WeakKeyDictionary, WeakSet, ref

from asgiref.sync import AsyncToSync, ThreadSensitiveContext, sync_to_async
from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, DatabaseError, Error, connections, reset_queries, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from echomq._stopping.interrupts import block_if_exiting, protect_commits, shielded
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import EchoMQ, state_of
from echomq.contrib.django import sqlite
from echomq.contrib.django.isolation import is_under_test
from echomq.contrib.django.outbox_database import VENDORS, AliasDatabase, execute_on
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.middleware import Middleware
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.errors import InvalidOptionError
from echomq.features.transactions.selection import (
    CommittedCalls,
    Transaction,
    TransactionSource,
    ambiguity_error,
    is_write,
    report_rollback,
)

if TYPE_CHECKING:
    from echomq.features.transactions.deferred import DeferredSend


# The connections of every thread. `django.db.connections` only shows those of the current thread.
_BY_THREAD: Final[WeakKeyDictionary[threading.Thread, WeakSet[BaseDatabaseWrapper]]] = WeakKeyDictionary()

_IS_IN_JOB: Final = ContextVar("echomq_is_in_job", default=False)

_SAVEPOINT: Final = re.compile(r"\s*(?:SAVEPOINT|(ROLLBACK\s+TO(?:\s+SAVEPOINT)?))\s+[\"`]?(\w+)", re.IGNORECASE)

# Its `connection` is set while this thread stores jobs in the outbox.
_storing: Final = threading.local()

_PSYCOPG_MIN_SIZE: Final = 4
_POOL_CHECK_INTERVAL_S: Final = 1.0
_pool_checked_at: Final[dict[str, float]] = {}

# A job that is being stopped must not be interrupted between its commit and the sending of its jobs.
protect_commits(transaction.Atomic.__exit__)


class DatabaseMiddleware(Middleware, TransactionSource):
    """Gives each job the connection handling that Django gives a request, and defers enqueues until commit.

    Args:
        app: The application.
        on_commit: Whether to defer jobs that do not set the `on_commit` option.
        outbox: The aliases of the databases that have an outbox table. None means `default`, and any other in which
            a transaction can store rows.
    """

    def __init__(self, app: EchoMQ, *, on_commit: bool, outbox: Sequence[str] | None = ()) -> None:
        self.joins_by_default = on_commit
        self._outbox = _Outbox(app, outbox)
        for receiver in (_record_connection, self._outbox.on_connect):
            connection_created.connect(receiver)
            for connection in connections.all(initialized_only=True):
                receiver(connection)

    def outbox_databases(self) -> Sequence[AliasDatabase]:
        """Return the databases from whose outbox tables workers send jobs."""
        return self._outbox.list_databases()

    def open_transactions(self) -> Sequence[Transaction]:
        """Return the transactions that enclose the caller."""
        return _open_transactions(self._outbox)

    def accepts(self, name: object) -> bool:
        """Return whether an `on_commit` value could be a database alias."""
        return isinstance(name, str)

    def find_named(self, name: str) -> Transaction | None:
        """Return the open transaction of the database with this alias, if any."""
        if name not in connections:
            raise InvalidOptionError("on_commit", name, f"one of the aliases in DATABASES: {', '.join(connections)}")
        return next((each for each in _open_transactions(self._outbox) if each.connection.alias == name), None)

    def find_fallback(self, unintended: Sequence[Transaction], *, is_required: bool) -> Transaction | None:
        """Choose the transaction to join if the only open ones are from `ATOMIC_REQUESTS`, and have only read.

        Joining such a transaction is safe, because Django commits it even if it has not written.
        """
        if len(unintended) > 1:
            raise ambiguity_error("several transactions are open")
        return unintended[0] if unintended else None

    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        """Discard broken and expired connections before and after a sync task."""
        _IS_IN_JOB.set(True)
        with _manage_connections(keep_open=True):
            yield

    @asynccontextmanager
    async def around_async(self, ctx: Context) -> AsyncIterator[None]:
        """Give an async task its own thread for the ORM, which all jobs would otherwise share, as under ASGI."""
        _IS_IN_JOB.set(True)
        async with ThreadSensitiveContext():
            stack = ExitStack()
            try:
                await sync_to_async(stack.enter_context)(_manage_connections(keep_open=False))
                yield
            finally:
                await sync_to_async(stack.close)()

    def after_hooks(self) -> None:
        """Close the connections that other hooks have opened."""
        self.on_process_stop()

    def on_process_start(self) -> None:
        """Check persistent and pooled connections before they are used, so that a dead one costs no attempt."""
        from echomq.features.task_processes.ipc import IS_TASK_PROCESS  # noqa: PLC0415 - only workers need it

        if not is_under_test():
            for alias, database in connections.settings.items():
                database["CONN_HEALTH_CHECKS"] = True
                has_pool = database["OPTIONS"].get("pool")
                if has_pool and IS_TASK_PROCESS.is_set() and connections[alias].vendor == "postgresql":
                    _shrink_pool(database["OPTIONS"])

    def on_process_stop(self) -> None:
        """Close this thread's connections."""
        for connection in connections.all(initialized_only=True):
            if not connection.in_atomic_block:
                _release(connection, keep_open=False)


def _record_connection(connection: BaseDatabaseWrapper, **_: object) -> None:
    _BY_THREAD.setdefault(threading.current_thread(), WeakSet()).add(connection)
    _add_wrapper(connection, _record_write)


def _add_wrapper(connection: BaseDatabaseWrapper, wrapper: Callable[..., Any]) -> None:
    if wrapper not in connection.execute_wrappers:
        # Insert at the front, because an open `execute_wrapper` block removes the last item when it ends.
        connection.execute_wrappers.insert(0, wrapper)


# Enqueue on commit


def _parent_connections() -> list[BaseDatabaseWrapper]:
    """Return the connections of the thread that is waiting for the caller, if there is one.

    Async code cannot open a transaction, but it can run inside one through `async_to_sync`.
    """
    executor = getattr(AsyncToSync.executors, "current", None)
    parent = getattr(executor, "_work_thread", None)
    has_returned = getattr(executor, "_broken", False)  # The caller is a background task that outlived the call.
    if parent is None or parent is threading.current_thread() or has_returned:
        return []
    return list(_BY_THREAD.get(parent, ()))


def _test_depth(connection: BaseDatabaseWrapper) -> int:
    """Return how many of the open atomic blocks belong to a `TestCase`."""
    return sum(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def _will_commit(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection is in a transaction whose commit can be observed."""
    if depth := _test_depth(connection):
        # In a test, look for a savepoint of the application. The outermost block has no entry in `savepoint_ids`, so
        # the test's own blocks have `depth - 1` entries.
        return any(connection.savepoint_ids[depth - 1 :])
    return connection.in_atomic_block and connection.commit_on_exit


def _is_manual(connection: BaseDatabaseWrapper) -> bool:
    """Return whether autocommit has been turned off outside an atomic block. Django then reports no commits."""
    if connection.in_atomic_block:
        return not connection.commit_on_exit
    return connection.connection is not None and not connection.autocommit


def _is_secondary_request(connection: BaseDatabaseWrapper) -> bool:
    """Return whether every request opens a transaction on a database other than the default, such as a replica."""
    return connection.alias != DEFAULT_DB_ALIAS and bool(connection.settings_dict["ATOMIC_REQUESTS"])


def _has_changes(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the transaction has a recorded write, or jobs that wait for its commit."""
    return any(isinstance(hook, _CommitCallback) and hook.is_due for _, hook, *_ in connection.run_on_commit)


def _record_write(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:  # noqa: FBT001
    """Wrap each query, to notice the rollbacks that Django ignores, and to record the first write for `_has_changes`.

    The record is an `on_commit` callback that does nothing. If the write is rolled back, Django drops the callback too.
    """
    block_if_exiting()  # Start no more queries if the worker is about to end this process by force.
    connection = context["connection"]
    is_relevant = (_IS_IN_JOB.get() or _is_secondary_request(connection)) and _will_commit(connection)
    if is_relevant and not _has_changes(connection) and is_write(str(sql)):
        _add_callback(connection, None)
    try:
        result = execute(sql, params, many, context)
    except DatabaseError as error:
        if _waiting_callbacks(connection):
            from echomq.features.transactions.database import has_rolled_back  # noqa: PLC0415 - `django.setup` must stay fast

            if has_rolled_back(connection.connection, error):
                _discard_jobs(connection)
        raise
    if connection.run_on_commit and isinstance(sql, str) and (match := _SAVEPOINT.match(sql)):
        _follow_savepoint(connection, match[2].lower(), is_rollback=bool(match[1]))
    return result


def _follow_savepoint(connection: BaseDatabaseWrapper, name: str, *, is_rollback: bool) -> None:
    """Drop the callbacks since a savepoint when that is rolled back. Django only does so for an `atomic` block.

    A new savepoint is noted in the last callback before it. If no callback has the name, all came after the savepoint.
    """
    for _, hook, *_ in reversed(connection.run_on_commit):
        if isinstance(hook, _CommitCallback):
            if not is_rollback:
                hook.savepoints.add(name)
            if name in hook.savepoints:
                return
            hook.function, hook.is_due = None, False


def _waiting_callbacks(connection: BaseDatabaseWrapper) -> list["_CommitCallback"]:
    """Return the callbacks that will send something at the commit."""
    hooks = [hook for _, hook, *_ in connection.run_on_commit if isinstance(hook, _CommitCallback)]
    return [hook for hook in hooks if hook.is_due and hook.function is not None]


def _discard_jobs(connection: BaseDatabaseWrapper) -> None:
    """Drop the jobs of a transaction that the database has rolled back, without Django's knowledge."""
    report_rollback()
    for callback in _waiting_callbacks(connection):
        callback.function = None


class _Transaction(NamedTuple):
    """Implements `Transaction`. `depth` counts its atomic blocks."""

    connection: BaseDatabaseWrapper
    depth: int
    outbox: "_Outbox"

    @property
    def has_changes(self) -> bool:
        return _has_changes(self.connection)

    @property
    def is_intended(self) -> bool:
        # The only transaction that the application has not asked for is one that `ATOMIC_REQUESTS` has opened on a
        # secondary database, and that is still unused: no inner `atomic()`, no write and no waiting job.
        return self.depth != 1 or not _is_secondary_request(self.connection) or self.has_changes

    def join(self) -> Deferral:
        connection = self.connection
        if _is_manual(connection):
            hint = "Use `transaction.atomic()` instead, or pass `on_commit=False` after you have committed."
            raise InvalidOptionError("on_commit", None, "False while autocommit is off", hint=hint)
        self.outbox.watch(connection)
        if connection in connections.all(initialized_only=True):
            return Deferral(self._call_on_commit)
        # The connection belongs to the thread that called `async_to_sync`. That thread also runs the ORM calls of
        # other coroutines. If the callback were added during such a call, a rollback there would discard this job.
        # `sync_to_async` adds the callback between those calls, when only the caller's own transactions are open.
        return Deferral(self._call_on_commit, sync_to_async(self._call_on_commit))

    def _call_on_commit(self, function: Callable[[], object]) -> None:
        if _will_commit(self.connection):
            _add_callback(self.connection, function)
        else:
            function()


def _open_transactions(outbox: "_Outbox") -> list[_Transaction]:
    return [
        _Transaction(connection, len(connection.atomic_blocks) - _test_depth(connection), outbox)
        for connection in dict.fromkeys([*connections.all(initialized_only=True), *_parent_connections()])
        if _will_commit(connection) or _is_manual(connection)
    ]


def _add_callback(connection: BaseDatabaseWrapper, function: Callable[[], object] | None) -> None:
    if _test_depth(connection):
        _add_wrapper(connection, _commit_in_test)
    connection.on_commit(_CommitCallback(function))
    # Override Django's method on this connection object with `_run_commit_hooks`.
    vars(connection).setdefault("run_and_clear_commit_hooks", partial(_run_commit_hooks, ref(connection)))


def _run_commit_hooks(get_connection: Callable[[], Any]) -> None:
    """Run the callbacks of a commit, and send its jobs even if another callback raises.

    Django drops the callbacks after one that raises, although their data has been committed.
    """
    connection = get_connection()
    callbacks = [hook for _, hook, *_ in connection.run_on_commit if isinstance(hook, _CommitCallback)]
    with CommittedCalls() as calls:
        for callback in callbacks:
            callback.call = calls.call
        try:
            type(connection).run_and_clear_commit_hooks(connection)
        finally:
            for callback in callbacks:
                callback()


class _CommitCallback:
    """Runs at the commit. Idempotent, because `captureOnCommitCallbacks` can call it again.

    Attributes:
        call: Calls `function`. A real commit replaces it, to hold back errors until the commit's end.
        function: Sends the jobs. None only marks a write.
        is_due: Whether it has yet to run.
        savepoints: The savepoints that were created between this callback and the next.
    """

    def __init__(self, function: Callable[[], object] | None) -> None:
        self.call: Callable[[Callable[[], object]], object] = operator.call
        self.function = function
        self.is_due = True
        self.savepoints: set[str] = set()

    @shielded
    def __call__(self) -> None:
        function, self.function, self.is_due = self.function, None, False
        if function is not None:
            self.call(function)


def _commit_in_test(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:  # noqa: FBT001
    """Treat the release of the outermost savepoint inside a `TestCase` as a commit, which never happens there.

    After a rollback, Django has already dropped the block's callbacks.
    """
    result = execute(sql, params, many, context)
    connection = context["connection"]
    is_release = isinstance(sql, str) and sql.startswith("RELEASE SAVEPOINT")
    if is_release and _test_depth(connection) and not _will_commit(connection):
        try:
            for _, callback, _ in list(connection.run_on_commit):
                if isinstance(callback, _CommitCallback):
                    callback()
        except DatabaseError:
            # The error is from a job that the callback has run. Django mistakes it for a failed release, and rolls
            # back to the savepoint. Create the released savepoint again, so that this rollback works.
            with suppress(Error):
                execute(sql.removeprefix("RELEASE "), params, many, context)
            raise
    return result


# The transactional outbox


class _Outbox:
    """Stores the jobs that wait for a commit, as part of that commit."""

    def __init__(self, app: EchoMQ, aliases: Sequence[str] | None) -> None:
        self._app = app
        listed = [DEFAULT_DB_ALIAS] if aliases is None else aliases
        # Without an engine, Django uses a backend that rejects everything.
        others = [alias for alias, each in settings.DATABASES.items() if each.get("ENGINE")] if aliases is None else []
        self._databases = {alias: AliasDatabase(alias, is_optional=alias not in listed) for alias in (*listed, *others)}

    def list_databases(self) -> list[AliasDatabase]:
        """Return the databases that may support the outbox. Their backends cannot be loaded before the applications."""
        if not apps.apps_ready or not apps.is_installed("echomq.contrib.django"):
            return []
        # The backend of an unlisted database is not loaded here, because this process may lack its driver.
        return [each for each in self._databases.values() if each.is_optional or each.vendor in VENDORS]

    def on_connect(self, connection: BaseDatabaseWrapper, **_: object) -> None:
        """Protect the connection's transactions from the relay's locks."""
        if connection.alias in self._databases:
            sqlite.watch(connection)

    def watch(self, connection: BaseDatabaseWrapper) -> None:
        """Wrap the connection's `commit`, because Django has no hook that runs before it.

        If each enqueue inserted its row at once instead, the rows would not be in the order of their commits.
        """
        if "commit" not in vars(connection):
            vars(connection)["commit"] = partial(self._commit, ref(connection))

    def _commit(self, get_connection: Callable[[], Any]) -> None:
        connection = get_connection()
        # Inside an atomic block, Django forbids a commit, so let it raise its own error.
        if not connection.in_atomic_block and _waiting_callbacks(connection):
            try:
                self._prepare(connection)
            except BaseException:
                with suppress(Error):
                    connection.rollback()  # `atomic` only does this after a `DatabaseError`.
                raise
        type(connection).commit(connection)

    def _prepare(self, connection: BaseDatabaseWrapper) -> None:
        """Store the waiting jobs, or discard them if the commit will be a rollback."""
        from echomq.features.transactions.database import is_aborted  # noqa: PLC0415 - `django.setup` must stay fast

        execute = partial(execute_on, connection)
        if connection.vendor == "postgresql" and is_aborted(connection.connection, execute):
            _discard_jobs(connection)
        elif (producer := state_of(self._app).backend.get_outbox()) is not None:
            count = 0
            with _reopened(connection):
                # Storing runs the `around_send` hooks, which may enqueue more jobs.
                while callbacks := _waiting_callbacks(connection)[count:]:
                    sends, count = [cast("DeferredSend", each.function) for each in callbacks], count + len(callbacks)
                    if connection.vendor not in VENDORS:
                        producer.bypass(sends, None)
                    elif connection.alias not in self._databases:
                        producer.bypass(
                            sends, f'Add {connection.alias!r} to ECHOMQ["OUTBOX_DATABASES"], and migrate it'
                        )
                    elif sqlite.is_deferred(connection) and sqlite.is_wal(connection):
                        producer.bypass(sends, sqlite.WAL_ADVICE)
                    elif sqlite.lock_for_rows(connection):
                        producer.store(sends, execute, self._databases[connection.alias])
                    else:
                        producer.bypass(sends, None)


@contextmanager
def _reopened(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Count as inside the atomic block that Django has just left. Hooks would otherwise see a manual transaction."""
    connection.in_atomic_block, _storing.connection = True, connection
    try:
        yield
    finally:
        connection.in_atomic_block, _storing.connection = False, None


def call_when_sent(function: Callable[[], object]) -> None:
    """Call a function from an `around_send` hook: now, or after the commit if the jobs are being stored."""
    if (connection := getattr(_storing, "connection", None)) is None:
        function()
    else:
        connection.on_commit(function)


# Connection handling


@contextmanager
def _manage_connections(*, keep_open: bool) -> Iterator[None]:
    """Recycle this thread's connections around a job. With `keep_open`, `CONN_MAX_AGE` applies."""
    with ExitStack() as stack:
        if is_under_test():
            _borrow_test_connections(stack)
            keep_open = False  # Checking a connection counts as database access, which the test may not be allowed.
        else:
            reset_queries()  # With DEBUG, Django records every query.
            _check_pools()
        # A transaction that is already open belongs to a test that is running the job.
        foreign = [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]

        def release_all() -> None:
            for connection in connections.all(initialized_only=True):
                if connection not in foreign:
                    _release(connection, keep_open=keep_open)

        release_all()
        stack.callback(release_all)
        for connection in foreign:
            if not connection.needs_rollback:
                vars(connection)["rollback_exc"] = None  # Django may still hold the error of an earlier test.
                stack.callback(_explain_broken_test, connection)
        yield


def _explain_broken_test(connection: BaseDatabaseWrapper) -> None:
    """Add advice to the error of a job's query, which Django shows as the cause when the test's next query fails.

    A savepoint around the job would keep the transaction usable, but undo earlier writes that a worker would keep.
    """
    if connection.needs_rollback:
        error = getattr(connection, "rollback_exc", None) or Error("A query failed.")
        error.add_note(
            "echomq: This query of a job broke the test's transaction, which jobs share. Wrap the query in"
            " `transaction.atomic()`, or use `TransactionTestCase` or `django_db(transaction=True)`."
        )
        vars(connection)["rollback_exc"] = error


def _shrink_pool(options: dict[str, Any]) -> None:
    """Have psycopg's pool open no connection in advance, because each task process has a pool and runs one job.

    With a `min_size` of 1, the pool opens a second connection if the first job asks before the first one is ready.
    """
    pool = {} if options["pool"] is True else options["pool"]
    min_size = pool.get("min_size", _PSYCOPG_MIN_SIZE)
    options["pool"] = {**pool, "min_size": 0, "max_size": pool.get("max_size") or min_size}


def _check_pools() -> None:
    """Replace all dead connections in psycopg's pools at once.

    On its own, a pool backs off after each dead connection that it finds, and times out after the fifth.
    """
    now = SYSTEM_CLOCK.monotonic()
    for alias, database in connections.settings.items():
        if database["OPTIONS"].get("pool") and now - _pool_checked_at.get(alias, 0) >= _POOL_CHECK_INTERVAL_S:
            _pool_checked_at[alias] = now
            pool = getattr(connections[alias], "pool", None)
            if pool is not None and hasattr(pool, "check") and not pool.closed:
                pool.check()


def _release(connection: BaseDatabaseWrapper, *, keep_open: bool) -> None:
    # The task has left an atomic block open. Django would refuse to reconnect this object, so have it replaced.
    if connection.in_atomic_block:
        del connections[connection.alias]
        keep_open = False
    with suppress(Error):  # A connection that fails to close must not fail a finished job.
        if keep_open:
            connection.close_if_unusable_or_obsolete()
        else:
            connection.close()


def _borrow_test_connections(stack: ExitStack) -> None:
    """Use the connections of a `TestCase` in another thread, so that the job sees the test's uncommitted rows."""
    for thread, opened in list(_BY_THREAD.items()):
        for connection in list(opened):
            if thread is not threading.current_thread() and _test_depth(connection):
                stack.callback(connections.__setitem__, connection.alias, connections[connection.alias])
                connections[connection.alias] = connection
                connection.inc_thread_sharing()
                stack.callback(connection.dec_thread_sharing)
