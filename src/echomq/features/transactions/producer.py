"""The application's side of the transactional outbox, which never waits long for the queue's server.

Just before a commit, the Django or SQLAlchemy integration calls `store`, which inserts the transaction's jobs as *rows*
of the outbox table. A row can also hold a *change*, such as a signal or a cancellation. After the commit, the producer
tries once to send the rows, for low latency. If that fails, the *relay* of a worker sends them.

The outbox must not fail a transaction. If one cannot store rows, its jobs *bypass* the table and are sent after the
commit.
"""

import math
import os
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final, cast

from msgspec import Struct
from msgspec.structs import astuple

from echomq._stopping.interrupts import limit_wait
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import EvictionPolicyError, NodeLeaseExpiredError, OutboxUnavailableError, ShardCountError
from echomq._utils.log_throttle import LogThrottle
from echomq.engine.session.retries import CapacityWait
from echomq.engine.session.retry_sync import check_server
from echomq.engine.session.session import Session, SessionManager
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.errors import DisconnectedError, EchoMQError, InvalidTaskError, OutcomeUnknownError
from echomq.features.sharding.directory_sync import SyncShardDirectory
from echomq.features.transactions.access import OutboxDatabase
from echomq.features.transactions.database import Database, Execute, Obstacle, describe_error, to_obstacle
from echomq.features.transactions.deferred import DeferredSend, OutboxEntry, RowOutcome
from echomq.features.transactions.rows import OutboxRow, RowData
from echomq.features.transactions.selection import TransactionalStack
from echomq.features.transactions.sender import LOG, RowSender
from echomq.features.transactions.servers import USE_MARKER, LookUp, ServerTags
from echomq.features.transactions.table import UNRELAYED_AFTER_MS, OutboxTable, assign_tags
from echomq.features.transactions.threads import RequestThread
from echomq.protocol import NewJob
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.outbox.records import Relayed
from echomq.protocol.sizes import split_batches

MAX_WAIT_S = 1.0
"""How long a caller waits for the server."""

PAUSE_S = 5.0
"""How long the server is left alone after a failure."""

CHECK_INTERVAL_S = 300.0
"""How often a producer checks that the table is being relayed, and repeats a warning."""

_BATCH_SIZE: Final = 250
_MAX_IDLE_S: Final = 0.1
_MAX_DIRECT_CHANGES: Final = 3
"""How many signals, cancellations and the like to send after a commit. They are slow, so relays send the rest."""


class _Batch(Struct, eq=False):
    """Committed rows to send, and a local time before they were inserted. The send fills `refused`."""

    entries: Sequence[OutboxEntry]
    read_at_ms: int
    refused: set[OutboxRow]


class OutboxProducer:
    """Stores the jobs of transactions, and tries to send them after the commit. Thread-safe.

    It is a circuit breaker: after the server has failed or been slow, it is left alone for a few seconds.
    """

    def __init__(
        self,
        sender: RowSender,
        tags: ServerTags,
        sessions: SessionManager,
        directory: SyncShardDirectory,
        middleware: TransactionalStack,
        *,
        mint_many: Callable[[int], list[JobId]],
        check_references: Callable[[Sequence[TaskDefinition]], None],
    ) -> None:
        self._sender = sender
        self._sessions = sessions
        self._middleware = middleware
        self._tags = tags
        self._databases: dict[Database, OutboxDatabase] = {}
        self._thread = RequestThread("echomq-outbox", _MAX_IDLE_S)
        self._batches = deque[_Batch]()
        self._directory = directory
        self._mint_many = mint_many
        # The process id, the session and the end of the pause. A forked child or a new session is not paused.
        self._paused: tuple[int, Session, float] | None = None
        self._checked_at = SYSTEM_CLOCK.monotonic()
        self._responded_at = -math.inf
        self._log_throttle = LogThrottle()
        self._check_references = check_references
        self._reported_at: dict[str, float] = {}

    def mint_many(self, count: int) -> list[JobId]:
        """Return new job ids, even if the server is unavailable.

        Ids contain a node id, which is leased from the server to keep them unique. If the lease has expired and cannot
        be renewed in time, the ids are created without a lease.
        """
        self._sessions.current.address.check_fallback()  # A missing URL is not an outage.
        if (ids := self._try(partial(self._mint_many, count))) is not None:
            return ids
        lease = self._sessions.node_id_lease()
        try:
            return lease.mint_many(count)
        except NodeLeaseExpiredError:
            lease.proceed_unleased()
            return lease.mint_many(count)

    def server_time_ms(self) -> int:
        """Return the server's time, or the local time if it cannot be read."""
        clock = self._sessions.current.server_clock
        return clock.cached_ms() or self._try(clock.now_ms) or SYSTEM_CLOCK.unix_ms()

    def unchecked_queues(self, queues: Iterable[str]) -> list[str]:
        """Return the queues whose shard count has yet to be compared with the server's, or none during an outage."""
        return [] if self._is_paused() else [queue for queue in queues if queue not in self._directory.checked()]

    def check_routes(self, queue: str) -> None:
        """Raise `ShardCountError` if the server responds in time and has another shard count."""
        self._try(partial(self._directory.load, queue))

    def check_server(self, key: bytes) -> None:
        """Raise `EvictionPolicyError` if the server of a key responds in time, and can evict jobs."""
        self._try(partial(check_server, self._sessions.current, key))

    def check_references(self, definitions: Sequence[TaskDefinition]) -> None:
        """Raise `InvalidTaskError` if the server responds in time, and a task cannot be enqueued by name."""
        self._try(partial(self._check_references, definitions))

    def route(self, queue: str, job: NewJob) -> QueueKeys:
        """Return the keys of the shard for a job's row. The shard's existence is checked when the row is sent."""
        return self._directory.route_unchecked(queue, job)

    def store(self, sends: Sequence[DeferredSend], execute: Execute, database: Database) -> None:
        """Insert the rows of deferred jobs if that is possible. After the commit, call each of `sends`."""
        outbox = self._open(database)
        # Ask first, because building the rows runs the `around_send` hooks, which a send would run again.
        if isinstance(table := outbox.open_for_insert(execute), Obstacle):
            self.bypass(sends, None if table is Obstacle.READ_ONLY else table.value)
            return
        if outbox.is_optional and outbox.tag not in self._tags.databases:
            self._tags.add_databases([outbox.tag])
            self._try(self._tags.record)  # Before the commit, after which this process could die.
        if (error := self._insert(sends, outbox, table.try_insert)) is not None:
            self.bypass(sends, None if to_obstacle(error) is Obstacle.READ_ONLY else describe_error(error))

    def bypass(self, sends: Sequence[DeferredSend], problem: str | None) -> None:
        """Have jobs sent after the commit of a transaction that cannot store them, and report any problem."""
        for send in sends:
            send.bypass(self)
        if problem is not None:
            self._report(problem)

    def _report(self, problem: str) -> None:
        now = SYSTEM_CLOCK.monotonic()
        if now - self._reported_at.get(problem, -math.inf) >= CHECK_INTERVAL_S:
            self._reported_at[problem] = now
            LOG.warning("Jobs bypass the outbox, so a crash or an outage can lose them. %s.", problem)

    def _insert(
        self,
        sends: Sequence[DeferredSend],
        database: OutboxDatabase,
        insert: Callable[[Sequence[OutboxRow]], Exception | None],
    ) -> Exception | None:
        """Build and insert rows, and make `sends` send those. Return the error that `insert` returns, if any."""
        read_at_ms = SYSTEM_CLOCK.unix_ms()
        by_send = {send: send.to_outbox() for send in sends}
        unsent = [entry for entries in by_send.values() for entry in entries]
        assign_tags(rows := [entry.row for entry in unsent], self._tags.own + database.tag)
        if rows and (error := insert(rows)) is not None:
            return error
        refused: set[OutboxRow] = set()

        def send_and_wait(entries: Sequence[OutboxEntry]) -> None:
            nonlocal unsent
            # The first deferred call of the transaction sends the rows of all.
            if unsent:
                committed, unsent = unsent, []
                self._send(database, _Batch(committed, read_at_ms, refused))
            self._wait_for_capacity([each for each in entries if each.wait_for_capacity_ms and each.row in refused])

        for send, entries in by_send.items():
            send.replace(partial(send_and_wait, entries))
        return None

    def _wait_for_capacity(self, entries: Sequence[OutboxEntry]) -> None:
        """Resend the refused rows of one call until its time is up. Relays send the rest, so this raises no error."""
        if not entries:
            return
        wait = CapacityWait(max(entry.wait_for_capacity_ms for entry in entries))
        try:
            for row, on_duplicate, _ in entries:
                while isinstance(job_id := self.send_stored(row.job_id), RowOutcome):
                    if (delay_s := wait.next_delay_s()) is None:
                        return
                    SYSTEM_CLOCK.sleep(limit_wait(delay_s))
                wait.backoff.reset()
                if job_id != row.job_id and on_duplicate is not None:
                    on_duplicate(job_id)
        except EchoMQError as error:
            LOG.debug("Stopped waiting for capacity: %s", error)

    def divert(self, order_keys: Collection[str], *, in_outage: bool = True, is_strict: bool = True) -> Deferral | None:
        """Return a deferral that stores rows in a transaction of their own, or None if they can be sent directly.

        Call this before an enqueue outside a transaction. Jobs are diverted if they would overtake pending rows, or if
        the server is down. Diverting after a failed send would be too late, because the job may have arrived.

        Args:
            order_keys: The order keys of the new rows. If a table has pending rows with one of them, it gets the rows.
            in_outage: Whether to also store the rows if the server does not respond.
            is_strict: Whether to raise if the database is down, instead of possibly overtaking rows.

        Raises:
            OutboxUnavailableError: The order of the rows cannot be ensured.
        """
        try:
            for database in self._in_use(self._look_up_tags) if order_keys else ():
                if self._has_pending(database, order_keys, is_strict=is_strict):
                    return self._follow_pending(database, order_keys, is_strict=is_strict)
        except OutboxUnavailableError:
            if is_strict:
                raise
        if in_outage and not self._responds():
            for database in self._in_use(self._look_up_tags):
                with suppress(OutboxUnavailableError):  # The server may be back by now, and a direct send is retried.
                    if (deferral := self._defer_to(database)) is not None:
                        return deferral
        return None

    def _has_pending(self, database: OutboxDatabase, order_keys: Collection[str], *, is_strict: bool) -> bool:
        has_pending = partial(OutboxTable.has_pending, order_keys=order_keys)
        read = partial(database.read, has_pending, timeout_s=None if is_strict else MAX_WAIT_S, borrows=is_strict)
        try:
            return bool(self._tags.read_own(read, look_up=self._look_up_tags))
        except DisconnectedError:  # There is a row, which may be this server's.
            return True

    def _follow_pending(
        self, database: OutboxDatabase, order_keys: Collection[str], *, is_strict: bool
    ) -> Deferral | None:
        """Return a deferral that stores rows behind the pending rows. If that is impossible, send the pending rows."""
        try:
            if (deferral := self._defer_to(database)) is not None:
                return deferral
        except OutboxUnavailableError:
            if is_strict:
                raise
        read_at_ms, find = SYSTEM_CLOCK.unix_ms(), partial(OutboxTable.find_ordered, order_keys=order_keys)
        with suppress(DisconnectedError):  # The caller's own send reports the outage.
            rows = self._tags.read_own(partial(database.read, find, timeout_s=MAX_WAIT_S), look_up=self._look_up_tags)
            self._try(partial(self._sender.send, rows or (), read_at_ms, is_durable=False))
        return None

    def _look_up_tags(self, tags: Collection[str]) -> Collection[str]:
        if (recorded := self._try(partial(self._tags.look_up, tags))) is None:
            raise DisconnectedError("The server is unavailable")
        return recorded

    def _responds(self) -> bool:
        asked_at = SYSTEM_CLOCK.monotonic()

        def ask() -> bool:
            # Concurrent callers share a reply. One request after another could take longer than `MAX_WAIT_S`.
            if self._responded_at <= asked_at:
                self._sessions.current.breaker.check()  # A server that accepts no writes may still tell the time.
                self._sessions.current.sync.command("TIME")
                self._responded_at = SYSTEM_CLOCK.monotonic()
            return True

        return self._try(ask) is not None

    def _defer_to(self, database: OutboxDatabase) -> Deferral | None:
        """Return a deferral that stores rows in a database, unless that has no table to write to."""
        [obstacle] = database.read(lambda table: [table.find_obstacle()], borrows=False) or [Obstacle.MISSING]
        if obstacle in (None, Obstacle.AMBIGUOUS):
            return Deferral(partial(self._store_alone, database), partial(self._astore_alone, database))
        if obstacle is Obstacle.LOCKED:
            raise OutboxUnavailableError(database.name, obstacle.value)
        if obstacle is not Obstacle.READ_ONLY:
            self._report(obstacle.value)
        return None

    def _store_alone(self, database: OutboxDatabase, send: Callable[[], None]) -> None:
        self._insert([cast("DeferredSend", send)], database, partial(_insert_alone, database))
        send()

    async def _astore_alone(self, database: OutboxDatabase, send: Callable[[], None]) -> None:
        insert = partial(self._insert, [cast("DeferredSend", send)], database, partial(_insert_alone, database))
        await AsyncWaits.for_database(insert)
        await AsyncWaits.for_call(send)  # This may wait for capacity, which must not hold up other callers.

    def _open(self, database: Database) -> OutboxDatabase:
        """Return the object through which all threads use a database. Closing the application disconnects it."""
        if (opened := self._databases.get(database)) is None:
            opened = self._databases.setdefault(database, OutboxDatabase(database, self._sessions.namespace))
        self._sessions.current.on_disconnect.add(opened.close)
        return opened

    def _in_use(self, look_up: LookUp) -> list[OutboxDatabase]:
        """Return the databases that can have rows."""
        databases, tags = [*map(self._open, self._middleware.outbox_databases)], self._tags
        tags.look_up_databases([each.tag for each in databases if each.is_optional], look_up)
        return [each for each in databases if not each.is_optional or each.tag in tags.databases]

    def _find_rows(self, job_id: JobId) -> list[OutboxRow]:
        return [
            row
            for database in self._in_use(self._tags.look_up)
            for row in self._tags.read_own(partial(database.read, lambda table: table.find(job_id))) or ()
        ]

    def find_stored(self, job_id: JobId) -> tuple[OutboxRow, RowData] | None:
        """Return the committed row of a job or workflow that has yet to be sent, and the row's data."""
        rows = self._find_rows(job_id)
        return (rows[0], self._sender.decode(rows[0])[1]) if rows else None

    def send_stored(self, job_id: JobId, *, cancel: Collection[str] = ()) -> JobId | RowOutcome:
        """Send the committed row of a job or workflow that the server does not know, if it has one.

        A handle calls this when its job is missing. It only reads the table, because the caller's own transaction may
        have locked it. A relay deletes the row later.

        Args:
            job_id: The job or workflow.
            cancel: Cancel the row instead if its task has one of these names.

        Returns:
            The id to look up on the server again, or a `RowOutcome` if the server does not have the job. For a
            duplicate, the id is that of the existing job. If there is no row, `job_id` is returned, because
            a relay may just have sent and deleted the row.
        """
        read_at_ms = SYSTEM_CLOCK.unix_ms()
        rows = self._find_rows(job_id)
        cancels = all(row.name in cancel for row in rows)
        outcomes = self._sender.send(rows, read_at_ms, is_durable=cancels, cancels=cancels) if rows else []
        sent = [outcome for outcome in outcomes if isinstance(outcome, Relayed)]
        if any(outcome.is_first for outcome in sent):  # A failover that has lost the job may have lost the tag too.
            self._tags.record_soon()
            self._tags.record()
        if len(sent) < len(outcomes):
            return RowOutcome.WAITING
        if cancels and sent and all(outcome.is_first for outcome in sent):
            return RowOutcome.CANCELLED
        return (sent and sent[0].duplicate_of) or job_id

    def _send(self, database: OutboxDatabase, commit: _Batch) -> None:
        """Send the rows of a transaction after its commit, as far as that is possible without an error."""
        if self._is_paused():
            return
        left = {*[entry.row for entry in commit.entries if entry.row.is_change][_MAX_DIRECT_CHANGES:]}
        # In small batches, because the time limit is meant for a round trip, and not for our own work.
        chunks = batched((each for each in commit.entries if each.row not in left), _BATCH_SIZE, strict=False)
        for entries in (entries for chunk in chunks for entries in split_batches(chunk, _size_of)):
            self._link(database, [entry.row for entry in entries if entry.row.order_key])
            self._batches.append(batch := _Batch(entries, commit.read_at_ms, commit.refused))
            if self._try(partial(self._send_batches, batch)) is None:
                return
        self._check_relays(database)

    def _link(self, database: OutboxDatabase, rows: Sequence[OutboxRow]) -> None:
        """Find the rows that these must not overtake. If that fails, the server holds them back for the relays."""

        def link(table: OutboxTable) -> list[str | None]:
            table.link(copies := [OutboxRow(*astuple(row)) for row in rows])  # This may outlast the wait for it.
            return [copy.previous for copy in copies]

        if not rows:
            return
        with suppress(OutboxUnavailableError, DisconnectedError):
            found = self._tags.read_own(partial(database.read, link, timeout_s=MAX_WAIT_S), look_up=self._look_up_tags)
            # If only the transaction could reach the table, no relay will send the rows either.
            for row, previous in zip(rows, found or [None] * len(rows), strict=True):
                row.previous = previous

    def _send_batches(self, last: _Batch) -> bool:
        """Send the waiting batches up to this one, several in a pipeline. An earlier call may have sent them."""
        while last in self._batches:
            batches = [self._batches.popleft()]
            while self._batches and sum(len(each.entries) for each in (*batches, self._batches[0])) <= _BATCH_SIZE:
                batches.append(self._batches.popleft())
            pairs = [(batch, entry) for batch in batches for entry in batch.entries]
            read_at_ms = min(batch.read_at_ms for batch in batches)
            outcomes = self._sender.send([entry.row for _, entry in pairs], read_at_ms, is_durable=False)
            for (batch, entry), outcome in zip(pairs, outcomes, strict=True):
                if isinstance(outcome, Relayed):
                    if outcome.duplicate_of is not None and entry.on_duplicate is not None:
                        entry.on_duplicate(outcome.duplicate_of)
                elif not (isinstance(outcome, EchoMQError) and outcome.is_transient):
                    batch.refused.add(entry.row)
            if errors := [error for error in outcomes if isinstance(error, EchoMQError) and error.is_transient]:
                raise errors[0]
        self._tags.record(USE_MARKER)
        return True

    def _check_relays(self, database: OutboxDatabase) -> None:
        """Warn if no worker reads the table.

        Jobs are also sent directly after the commit, so nobody would otherwise notice until the server has an outage.
        """
        if SYSTEM_CLOCK.monotonic() - self._checked_at < CHECK_INTERVAL_S:
            return
        self._checked_at = SYSTEM_CLOCK.monotonic()
        with suppress(OutboxUnavailableError):
            age_ms = database.read(lambda table: table.unclaimed_for_ms(self._tags.own), timeout_s=MAX_WAIT_S) or 0
            if age_ms > UNRELAYED_AFTER_MS:
                LOG.warning(
                    "No worker has relayed the outbox for %d minutes. Its table keeps growing, and jobs that could not"
                    " be sent stay there. Check that workers are running, and that they enable the outbox too.",
                    age_ms // 60_000,
                )

    def _try[T](self, operation: Callable[[], T]) -> T | None:
        """Return the result of an operation, or None if the server is unavailable.

        The operation runs in another thread, so that the caller can give up after `MAX_WAIT_S`. The timeouts for
        resolving, connecting and each request add up to much more than that.
        """

        def run() -> T:
            result = operation()
            self._tags.record()  # At the first contact, so that workers know the tag before any outage.
            return result

        if self._is_paused():
            return None
        try:
            return self._thread.call(run, MAX_WAIT_S)
        except ShardCountError, InvalidTaskError, EvictionPolicyError:
            raise
        except OutboxUnavailableError:  # A change has had to look for the row of its job.
            pass
        except (EchoMQError, RuntimeError) as error:  # `RuntimeError` means that no thread can be started.
            self._pause(error)
        except TimeoutError as error:
            if self._thread.is_stuck(MAX_WAIT_S):
                self._pause(error)
        return None

    def _is_paused(self) -> bool:
        paused = self._paused
        return (
            paused is not None
            and paused[:2] == (os.getpid(), self._sessions.current)
            and SYSTEM_CLOCK.monotonic() < paused[2]
        )

    def _pause(self, reason: object) -> None:
        self._paused = os.getpid(), self._sessions.current, SYSTEM_CLOCK.monotonic() + PAUSE_S
        self._tags.record_soon()  # The server may come back empty.
        level = self._log_throttle.level("unavailable")
        LOG.log(level, "The server is unavailable, so jobs wait in the outbox until a worker sends them: %s", reason)


def _size_of(entry: OutboxEntry) -> int:
    return len(entry.row.data)


def _insert_alone(database: OutboxDatabase, rows: Sequence[OutboxRow]) -> Exception | None:
    """Store rows in a transaction of their own. If the table forbids that, return the error, so that they are sent."""
    try:
        database.run(lambda table: table.insert(rows))
    except Exception as error:  # Each driver has its own exceptions.
        if to_obstacle(error) is Obstacle.DENIED:
            return error
        raise OutcomeUnknownError("A row of the outbox", idempotent=False, reason=describe_error(error)) from error
    return None
