"""Decide which database transaction a call waits for. The integrations only report what is open.

A job that is enqueued inside a transaction *joins* it: the job is only sent once that transaction commits. The Django
and SQLAlchemy integrations are middleware that implements `TransactionSource`. The call's `on_commit` option decides:

- False: send the job now.
- A session, a connection or a Django alias: join that transaction.
- None or True: join the only transaction that the calling thread or asyncio task has open, or send now if there is
  none. None ignores the integrations that do not join by default.

If several transactions are open, or it is unclear whether the open one will commit, the call raises instead of
guessing. An *outbox* is an optional table in the application's database that stores such jobs until they are sent.
"""

import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from echomq.engine.tasks.context import CURRENT_STEP
from echomq.engine.tasks.message import Message
from echomq.engine.tasks.middleware import Middleware, MiddlewareStack
from echomq.engine.tasks.options.on_commit import Deferral, OnCommit, missing_integration_error
from echomq.errors import InvalidOptionError

if TYPE_CHECKING:
    from echomq.features.transactions.database import Database

_log: Final = logging.getLogger("echomq.outbox")

_FIRST_WORD: Final = re.compile(r"(?:[\s(]|/\*.*?\*/|--.*?\n)*+(\w*)", re.DOTALL)
_READS: Final = frozenset(
    {"select", "with", "show", "set", "pragma", "explain", "begin", "savepoint", "release", "rollback"}
)
_CHANGE: Final = re.compile(r"\b(?:insert\s+into|delete\s+from|merge\s+into|(?<!for )update)\s", re.IGNORECASE)


class Transaction(Protocol):
    """An open transaction. Objects that stand for the same transaction are equal. Internal."""

    @property
    def has_changes(self) -> bool:
        """Whether a rollback would lose writes, or calls that wait for the commit."""
        ...

    @property
    def is_intended(self) -> bool:
        """Whether the application has begun it explicitly, or has changed or locked something in it.

        A transaction that a library has opened just for a read may never be committed, which would lose its jobs.
        """
        ...

    def join(self) -> Deferral:
        """Return how to wait for its commit, or raise `InvalidOptionError` if that is not possible."""
        ...


class TransactionSource(ABC):
    """The part of a database integration's middleware that follows transactions.

    Attributes:
        joins_by_default: Whether a call without `on_commit` joins this integration's transactions.
    """

    joins_by_default = True

    @abstractmethod
    def open_transactions(self) -> Sequence[Transaction]:
        """Return the open transactions of the calling thread or asyncio task."""

    @abstractmethod
    def accepts(self, name: object) -> bool:
        """Return whether an `on_commit` value is of a type that names its transactions."""

    @abstractmethod
    def find_named(self, name: Any) -> Transaction | None:
        """Return the transaction of an `on_commit` value, or None if its statements commit by themselves."""

    @abstractmethod
    def find_fallback(self, unintended: Sequence[Transaction], *, is_required: bool) -> Transaction | None:
        """Decide for a call when no open transaction `is_intended`.

        Return the transaction to join, return None to send now, or raise `ambiguity_error`.
        """

    @abstractmethod
    def outbox_databases(self) -> "Sequence[Database]":
        """Return the databases that have, or may have, an outbox table."""


class Transactions:
    """The transactions of all of an application's integrations. Internal."""

    def __init__(self, sources: Sequence[TransactionSource] = ()) -> None:
        self.sources = sources

    def list_open(self) -> list[Transaction]:
        """Return the open transactions of the calling thread or asyncio task."""
        return [transaction for source in self.sources for transaction in source.open_transactions()]

    def find(self, on_commit: OnCommit) -> Deferral | None:
        """Return how a call waits for its transaction, or None if it has none. Raises `InvalidOptionError`."""
        if on_commit is False:
            return None
        if on_commit is None or on_commit is True:
            found = self._find_open(is_required=bool(on_commit))
        elif source := next((each for each in self.sources if each.accepts(on_commit)), None):
            found = source.find_named(on_commit)
        else:
            raise missing_integration_error(on_commit)
        return None if found is None else found.join()

    def _find_open(self, *, is_required: bool) -> Transaction | None:
        # A durable step (`ctx.step`) is recorded as done even if a transaction around it rolls back, and does not run
        # again. Its calls would then be lost, so they ignore a transaction that was open before the step began, unless
        # that transaction has changes.
        step = CURRENT_STEP.get()
        outer = () if step is None else step.outer_transactions
        by_source = {
            source: [each for each in source.open_transactions() if each not in outer or each.has_changes]
            for source in self.sources
            if is_required or source.joins_by_default
        }
        found = [each for candidates in by_source.values() for each in candidates if each.is_intended] or [
            fallback
            for source, candidates in by_source.items()
            if (fallback := source.find_fallback(candidates, is_required=is_required and not outer))
        ]
        if len(found) > 1:
            raise ambiguity_error("several transactions are open")
        return found[0] if found else None


class TransactionalStack(MiddlewareStack):
    """An application's middleware, including the database integrations that defer jobs to a commit. Internal."""

    __slots__ = ("outbox_databases", "transactions")

    def __init__(self) -> None:
        super().__init__()
        self.outbox_databases: list[Database] = []
        self.transactions = Transactions()

    def add(self, middleware: Middleware) -> None:
        """Add middleware, or raise `InvalidOptionError` if one of its hooks is invalid."""
        super().add(middleware)
        self.transactions = Transactions([item for item in self if isinstance(item, TransactionSource)])
        self.find_outbox_databases()

    def find_outbox_databases(self) -> None:
        """Update `outbox_databases`, the databases in which the middleware stores jobs."""
        self.outbox_databases = [each for source in self.transactions.sources for each in source.outbox_databases()]

    def _is_integration(self, middleware: Middleware) -> bool:
        return isinstance(middleware, TransactionSource)

    def _find_deferral(self, messages: Sequence[Message[Any]]) -> Deferral | None:
        """Find the one transaction for all jobs of a call.

        If the jobs differ in `on_commit`, a named transaction takes precedence, then True, then None, then False.
        """
        values = {message.options.on_commit for message in messages}
        if len(named := values - {True, None, False}) > 1:
            raise InvalidOptionError("on_commit", named, "the same transaction for all jobs of a call")
        return self.transactions.find(next((each for each in (*named, True, None) if each in values), False))


class CommittedCalls:
    """Makes the calls that have waited for one commit, so that one full queue does not lose the other jobs.

    The `with` block raises the first error at its end.
    """

    def __init__(self) -> None:
        self._errors: list[Exception] = []

    def call(self, send: Callable[[], object]) -> None:
        """Make a call, unless the last error was transient. Each further call would wait for the server again."""
        if self._errors and getattr(self._errors[-1], "is_transient", False):
            return
        try:
            send()
        except Exception as error:
            _log.error("Failed to enqueue after the commit: %s", error)
            self._errors.append(error)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        try:
            if self._errors and error_type is None:
                raise self._errors[0]
        finally:
            self._errors.clear()  # Their tracebacks would keep the calls alive, whose jobs would seem to be pending.


def report_rollback() -> None:
    """Log that jobs are discarded, because the application's commit may still seem to succeed."""
    _log.warning(
        "The database has rolled back a transaction after an error, so its jobs were discarded too."
        " To continue after an error, put a savepoint around the statement that may fail."
    )


def ambiguity_error(situation: str) -> InvalidOptionError:
    """Return the error for a call whose transaction would have to be guessed."""
    hint = (
        "If no commit follows this call, act now: `task.options(on_commit=False).enqueue(...)`."
        " Otherwise name the session, connection or Django alias that you will commit: `on_commit=session`."
    )
    return InvalidOptionError("on_commit", None, f"given when {situation}", hint=hint)


def is_write(statement: str) -> bool:
    """Return whether an SQL statement may change data."""
    word = match[1].lower() if (match := _FIRST_WORD.match(statement)) else ""
    if word not in _READS:
        return True
    # A statement that starts like a read can still write, in a `WITH` clause or after a semicolon.
    return (word == "with" or ";" in statement) and bool(_CHANGE.search(statement))
