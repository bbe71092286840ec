"""Enqueue jobs when the transaction commits, and manage database connections around jobs."""

import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet, ref

from asgiref.sync import AsyncToSync, ThreadSensitiveContext, sync_to_async
from django.db import Error, connections, reset_queries, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import EchoMQ
from echomq.contrib.django.isolation import is_under_test
from echomq.errors import PartialEnqueueError, QueueFullError
from echomq.tasks.context import Context
from echomq.tasks.middleware import EnqueueRequest, Middleware

if TYPE_CHECKING:
    from echomq.client.deferred import DeferredSend
    from echomq.client.outbox.table import Execute

__all__ = ["DatabaseMiddleware"]

T = TypeVar("T")

_log: Final = logging.getLogger("echomq.django")

# `django.db.connections` only shows the current thread's connections.
_BY_THREAD: Final[WeakKeyDictionary[threading.Thread, WeakSet[BaseDatabaseWrapper]]] = WeakKeyDictionary()

_POOL_CHECK_INTERVAL_S: Final = 1.0
_pool_checked_at: Final[dict[str, float]] = {}


class DatabaseMiddleware(Middleware):
    """Gives each job the connection handling that Django gives a request, and defers enqueues until commit.

    Args:
        app: The application.
        on_commit: Whether to defer jobs that do not set the `on_commit` option.
        outbox: The aliases of the databases that have an outbox table.
    """

    skips_schedules = True
    is_async_safe = True

    def __init__(self, app: EchoMQ, *, on_commit: bool, outbox: Sequence[str] = ()) -> None:
        self._on_commit = on_commit
        self._outbox = _Outbox(app, outbox)
        connection_created.connect(_record_connection)

    def _outbox_databases(self) -> Sequence[Callable[[], Any]]:
        return [partial(_RelayDatabase, alias) for alias in self._outbox.aliases]

    def on_enqueue(self, request: EnqueueRequest) -> None:
        """Defer the job if the caller is in a transaction."""
        should_wait = self._on_commit if request.on_commit is None else request.on_commit
        if not should_wait:
            return
        schedule = partial(_call_on_commit, self._outbox)
        if any(map(_will_commit, connections.all(initialized_only=True))):
            request.defer(schedule)
        elif any(map(_will_commit, _parent_connections())):
            # That thread also runs the ORM calls of concurrent coroutines, whose rollbacks must not discard this job.
            # Between those calls, only transactions that enclose the caller are open.
            request.defer(schedule, schedule_async=sync_to_async(schedule))

    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        """Discard broken and expired connections before and after a sync task."""
        with _manage_connections(keep_open=True):
            yield

    @asynccontextmanager
    async def around_async(self, ctx: Context) -> AsyncIterator[None]:
        """Give an async task its own thread for the ORM, which all jobs would otherwise share, as under ASGI."""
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
        if not is_under_test():
            for database in connections.settings.values():
                database["CONN_HEALTH_CHECKS"] = True

    def on_process_stop(self) -> None:
        """Close this thread's connections."""
        for connection in connections.all(initialized_only=True):
            if not connection.in_atomic_block:
                _release(connection, keep_open=False)


def _record_connection(connection: BaseDatabaseWrapper, **_: object) -> None:
    _BY_THREAD.setdefault(threading.current_thread(), WeakSet()).add(connection)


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
        return any(connection.savepoint_ids[depth - 1 :])  # The outermost block has no savepoint.
    return connection.in_atomic_block and connection.commit_on_exit


def _call_on_commit(outbox: "_Outbox", function: Callable[[], object]) -> None:
    """Call a function once all of the caller's transactions have committed, or now if there are none."""
    pending = list(filter(_will_commit, [*connections.all(initialized_only=True), *_parent_connections()]))
    if not pending:
        function()
    remaining = {connection.alias for connection in pending}
    for connection in pending:
        if _test_depth(connection) and _commit_in_test not in connection.execute_wrappers:
            connection.execute_wrappers.insert(0, _commit_in_test)  # `execute_wrapper` blocks pop the last item.
        outbox.watch(connection)
        connection.on_commit(_CommitCallback(connection.alias, remaining, function))
        if not isinstance(connection.run_on_commit, _Hooks):  # Rolling back to a savepoint replaces the list.
            connection.run_on_commit = _Hooks(connection.run_on_commit)
        for _, callback, *_ in reversed(connection.run_on_commit):
            if isinstance(callback, _CommitCallback):
                if callback.hooks() is connection.run_on_commit:
                    break
                callback.hooks = ref(connection.run_on_commit)


class _Hooks(list[Any]):
    """A list that supports weak references. A rollback must free its callbacks, which is how handles notice it."""


class _CommitCallback:
    """Records one database's commit. Idempotent, because `captureOnCommitCallbacks` can call it again.

    Attributes:
        hooks: Returns the connection's list of callbacks, which Django detaches and consumes at the commit.
        function: Sends the jobs.
    """

    def __init__(self, alias: str, remaining: set[str], function: Callable[[], object]) -> None:
        self.hooks: Callable[[], list[Any] | None] = lambda: None
        self._alias = alias
        self._remaining = remaining
        self.function = function

    def __call__(self) -> None:
        if self._alias in self._remaining:
            self._remaining.remove(self._alias)
            if not self._remaining:
                self._run()

    @property
    def is_last(self) -> bool:
        """Whether the other databases have committed."""
        return self._remaining == {self._alias}

    def _run(self) -> None:
        try:
            self.function()
        except (QueueFullError, PartialEnqueueError) as error:
            is_full = isinstance(error.cause if isinstance(error, PartialEnqueueError) else error, QueueFullError)
            hooks = self.hooks()
            if not is_full or hooks is None or any(hook[1] is self for hook in hooks):  # Django is not consuming it.
                raise
            # Django drops the callbacks after one that raises, so a full lane would cost other lanes their jobs.
            _log.error("Failed to enqueue after the commit: %s", error)
            hooks.append((set(), partial(_raise, error), False))


def _raise(error: Exception) -> NoReturn:
    raise error


def _commit_in_test(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:  # noqa: FBT001
    """Treat the release of the outermost savepoint inside a `TestCase` as a commit, which never happens there.

    After a rollback, Django has already dropped the block's callbacks.
    """
    result = execute(sql, params, many, context)
    connection = context["connection"]
    is_release = isinstance(sql, str) and sql.startswith("RELEASE SAVEPOINT")
    if is_release and _test_depth(connection) and not _will_commit(connection):
        for _, callback, _ in list(connection.run_on_commit):
            if isinstance(callback, _CommitCallback):
                callback()
    return result


# The transactional outbox


class _Outbox:
    """Stores the jobs that wait for a commit, as part of that commit."""

    def __init__(self, app: EchoMQ, aliases: Sequence[str]) -> None:
        self.aliases = aliases
        self._app = app

    def watch(self, connection: BaseDatabaseWrapper) -> None:
        """Wrap the connection's `commit`, because Django has no hook that runs before it."""
        if self.aliases and "commit" not in vars(connection):
            vars(connection)["commit"] = partial(self._commit, ref(connection))

    def _commit(self, get_connection: Callable[[], Any]) -> None:
        connection = get_connection()
        commit = partial(type(connection).commit, connection)
        if connection.in_atomic_block:  # Django rejects this call.
            commit()
        hooks = [hook for _, hook, *_ in connection.run_on_commit if isinstance(hook, _CommitCallback)]
        sends = [cast("DeferredSend", hook.function) for hook in hooks if hook.is_last]
        if not sends or (producer := self._app.outbox_producer) is None:
            commit()
        elif connection.alias in self.aliases:
            try:
                producer.store(sends, partial(_execute, connection))
            except BaseException:
                with suppress(Error):
                    connection.rollback()  # `atomic` only does this after a `DatabaseError`.
                raise
            commit()
        else:  # Not atomic, but the jobs still survive an outage of the server.
            commit()
            with transaction.atomic(self.aliases[0]):
                producer.store(sends, partial(_execute, connections[self.aliases[0]]))


class _RelayDatabase:
    """Implements `Database` with the calling thread's connection."""

    def __init__(self, alias: str) -> None:
        self._alias = alias

    def run(self, work: "Callable[[Execute, str], T]") -> T:
        connection = connections[self._alias]
        reset_queries()  # With DEBUG, Django records every query.
        if not connection.features.has_select_for_update_skip_locked:
            return work(partial(_execute, connection), "")  # On SQLite, a transaction that has read may fail to write.
        with transaction.atomic(self._alias):
            return work(partial(_execute, connection), "FOR UPDATE SKIP LOCKED")

    def close(self) -> None:
        _release(connections[self._alias], keep_open=False)


def _execute(connection: BaseDatabaseWrapper, statement: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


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
        yield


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
    if connection.in_atomic_block:  # The task left it open. Django would refuse to reconnect this object.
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
