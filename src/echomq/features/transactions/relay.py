"""Send and delete the rows of an outbox table. Any number of relays can work on one table, and any of them can die.

Each worker runs a *relay*, which calls `step` in a loop. The `echomq outbox` commands use a relay too. A relay leaves
the rows of other servers alone (see `servers.py`), and takes each of its own through these steps:

1. Claim the row, which hides it from other relays for a few seconds.
2. Send it. This sets the row's *marker*, a key on the server that makes further sends do nothing.
3. Once the server's replicas have the marker, record the row as *done*, so that it is never sent again.
4. Give the marker an expiry, and delete the row.

In that order, a crash at any point neither repeats a job nor leaves a marker behind forever.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq._redaction import redact
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import ShardCountError
from echomq.engine.session.session import SessionManager
from echomq.engine.tasks.middleware import DiscardedJob, MiddlewareStack
from echomq.errors import DecodeError, EchoMQError, ServerError
from echomq.features.transactions.access import OutboxDatabase
from echomq.features.transactions.database import Database
from echomq.features.transactions.replication import Check, ReplicaCheck
from echomq.features.transactions.rows import OutboxRow
from echomq.features.transactions.sender import LOG, Outcome, RowSender
from echomq.features.transactions.servers import ServerTags
from echomq.features.transactions.table import ClaimedRow, ListedRow, OutboxStatus, OutboxTable, RowState, Selection
from echomq.protocol.notices.records import DiscardReason
from echomq.protocol.outbox.calls import read_marker
from echomq.protocol.outbox.records import NotRelayed, Relayed

LEASE_MS = 5_000
"""How long other relays leave claimed rows alone. It only saves work: enqueueing a row twice is harmless."""

_BATCH_SIZE: Final = 200
_MIN_RETRY_DELAY_MS: Final = 1_000
_MAX_RETRY_DELAY_MS: Final = 60_000
_MAX_ERROR_LENGTH: Final = 1_000
_MAX_WAITING_AGE_MS: Final = 3_600_000
"""Older rows do not wait for a replica.

The usual limit, `MAX_REPLICA_WAIT_S`, is counted in memory, so a relay that keeps being restarted would never reach it.
"""


class Relay:
    """Works on one database, from one thread. Its methods raise the errors of the database driver and of the server.

    Attributes:
        tags: The tags of the application's server, which all its relays share.
        database_tag: The tag of the relay's database.
    """

    def __init__(
        self,
        database: Database,
        sender: RowSender,
        tags: ServerTags,
        middleware: MiddlewareStack,
        sessions: SessionManager,
    ) -> None:
        self._database = OutboxDatabase(database, sessions.namespace)
        self._sender = sender
        self.tags = tags
        self.database_tag = self._database.tag
        self._foreign_tags: set[str] = set()
        self._middleware = middleware
        self._replicas = ReplicaCheck(sessions)

    @property
    def is_in_use(self) -> bool:
        """Whether the database is known to use the outbox. `step` and the operators' methods assume so."""
        return not self._database.is_optional or self.database_tag in self.tags.databases

    def probe_use(self) -> bool:
        """Return whether the database is in use. Unless that is known, look for rows that were stored in it."""
        tag = self.database_tag
        with suppress(Exception):  # The database may be unreachable from here, or of a kind that has no outbox.
            if not self.is_in_use and self._database.run(lambda table: table.has_rows_of(tag)):
                self.tags.add_databases([tag])
        return self.is_in_use

    def is_own(self, tag: str) -> bool:
        """Return whether workers take the rows that have a server's tag."""
        return tag == self.tags.own or bool(self.tags.look_up([tag]))

    def step(self) -> bool:
        """Relay one batch of the rows that are due, and return whether there may be more."""
        read_at_ms = SYSTEM_CLOCK.unix_ms()
        rows = self._read_own(lambda table: table.claim(_BATCH_SIZE, LEASE_MS))
        self.tags.record()  # Workers with the next URL of this server then take the rows of this one.
        self._relay(rows, read_at_ms)
        return len(rows) == _BATCH_SIZE

    def status(self) -> OutboxStatus:
        """Summarize the table."""
        return self._read_own(OutboxTable.status)

    def pending(self, limit: int, *, failed_only: bool = False) -> list[ListedRow]:
        """Return the oldest rows that no relay has finished with, of any server."""
        return self._database.run(lambda table: table.pending(limit, failed_only=failed_only))

    def select(self, selection: Selection) -> set[int]:
        """Return the ids of the selected rows that are pending."""
        pages = self._pages(selection)
        return {claimed.id for rows, _ in pages for claimed in rows if claimed.state is RowState.PENDING}

    def send(self, selection: Selection, row_ids: Collection[int]) -> int:
        """Send the rows that `select` has returned, and return how many have been sent."""
        return sum(
            self._relay([claimed for claimed in page if claimed.id in row_ids], read_at_ms)
            for page, read_at_ms in self._pages(selection)
        )

    def drop(self, selection: Selection, row_ids: Collection[int]) -> int:
        """Delete the rows that `select` has returned, unless they have been sent since. Return their number."""
        count = 0
        for page, _ in self._pages(selection):
            self._delete([claimed for claimed in page if claimed.state is RowState.DONE])
            if not (
                rows := [claimed for claimed in page if claimed.id in row_ids and claimed.state is RowState.PENDING]
            ):
                continue
            self._mark_done(rows)
            # The jobs of another server are not this deployment's, and most of them have run.
            for claimed in (each for each in rows if not each.row.is_change and selection.server is None):
                discarded = DiscardedJob(claimed.row.job_id, DiscardReason.NOT_SENT, "dropped from the outbox")
                self._middleware.run_discard_hooks(discarded)
            self._delete(rows)
            count += len(rows)
        return count

    def close(self) -> None:
        """Close the relay's own connections. Another call opens new ones."""
        self._replicas.close()
        self._database.close()

    def _pages(self, selection: Selection) -> Iterator[tuple[list[ClaimedRow], int]]:
        """Yield pages of rows, with the time at which each was read."""
        after, read_at_ms, adopted = 0, SYSTEM_CLOCK.unix_ms(), [selection.server] if selection.server else []
        select = partial(OutboxTable.select, selection=selection, limit=_BATCH_SIZE)
        while rows := self._read_own(partial(select, after=after), adopted):
            yield rows, read_at_ms
            after, read_at_ms = rows[-1].id, SYSTEM_CLOCK.unix_ms()

    def _relay(self, rows: Sequence[ClaimedRow], read_at_ms: int) -> int:
        """Take rows through the remaining steps, and return how many have been sent."""
        sent = self._send([claimed for claimed in rows if claimed.state is RowState.PENDING], read_at_ms)
        # A row is already done if an earlier step could not delete it yet.
        self._delete([*self._confirm(sent), *(claimed for claimed in rows if claimed.state is RowState.DONE)])
        return len(sent)

    def _send(self, rows: Sequence[ClaimedRow], read_at_ms: int) -> dict[ClaimedRow, Relayed]:
        """Send rows, and return the rows that have reached the primary.

        A row that the server rejects is retried with backoff. A row that fails because of an outage is left as it is,
        and becomes due again when its claim expires.
        """
        outcomes = self._sender.send([claimed.row for claimed in rows], read_at_ms, is_durable=True) if rows else []
        sent: dict[ClaimedRow, Relayed] = {}
        blocked: list[ClaimedRow] = []
        rejected: defaultdict[tuple[str, int], list[ClaimedRow]] = defaultdict(list)
        for claimed, outcome in zip(rows, outcomes, strict=True):
            if isinstance(outcome, Relayed):
                sent[claimed] = outcome
            # `BLOCKED` means that an earlier row, which this row must not overtake, has not been sent yet.
            elif outcome is NotRelayed.BLOCKED:
                blocked.append(claimed)
            elif (reason := _describe_rejection(outcome, claimed.row)) is not None:
                delay_ms = min(_MIN_RETRY_DELAY_MS << min(claimed.failures, 16), _MAX_RETRY_DELAY_MS)
                rejected[reason, delay_ms].append(claimed)
        if blocked:
            self._database.run(lambda table: table.postpone(blocked, LEASE_MS))
        for (reason, delay_ms), group in rejected.items():
            self._mark_failed(group, reason, delay_ms)
        if not sent and not rejected and (errors := [error for error in outcomes if isinstance(error, Exception)]):
            raise errors[0]
        return sent

    def _confirm(self, sent: dict[ClaimedRow, Relayed]) -> list[ClaimedRow]:
        """Mark the sent rows that the replicas have too as done, and return them.

        The other rows stay pending and are sent again later, which restores any job that a failover has lost.
        """
        # A cancelled row does not wait for the replicas. It has no job to lose, and any row that has to follow it is
        # held back until it is done.
        rows = [claimed.row for claimed, outcome in sent.items() if not outcome.is_cancelled]
        checks = [(read_marker(self._sender.keys_of(row), row.job_id, row.marker_id), [row]) for row in rows]
        waiting = self._find_waiting(sent, checks)
        # These rows failed earlier but have now been sent, so operators should no longer see them as failed.
        if recovered := [claimed for claimed in waiting if claimed.failures]:
            self._database.run(lambda table: table.clear_failures(recovered))
        done = [claimed for claimed in sent if claimed not in waiting]
        for claimed in done:
            if (other := sent[claimed].duplicate_of) not in (None, claimed.row.job_id):
                self._middleware.run_discard_hooks(
                    DiscardedJob(claimed.row.job_id, DiscardReason.DUPLICATE, str(other)), catch=BaseException
                )
        self._mark_done(done)
        return done

    def _mark_done(self, rows: Sequence[ClaimedRow]) -> None:
        if rows:
            self._database.run(lambda table: table.mark_done(rows))

    def _mark_failed(self, rows: Sequence[ClaimedRow], reason: str, delay_ms: int) -> None:
        self._database.run(lambda table: table.mark_failed(rows, reason, delay_ms))
        if new := [claimed.row for claimed in rows if not claimed.failures]:
            others = f" and {len(new) - 1} more" if len(new) > 1 else ""
            LOG.warning("Job %s (%s)%s cannot leave the outbox yet: %s", new[0].job_id, new[0].name, others, reason)

    def _delete(self, rows: Sequence[ClaimedRow]) -> None:
        """Give the markers of done rows an expiry, and delete the rows unless a failover could still undo that."""
        finished = self._sender.finish([claimed.row for claimed in rows])
        rows = [claimed for claimed in rows if claimed.row in finished]
        waiting = self._find_waiting(rows, self._sender.finish_calls([claimed.row for claimed in rows]))
        if deletable := [claimed for claimed in rows if claimed not in waiting]:
            self._database.run(lambda table: table.delete(deletable))

    def _find_waiting(self, rows: Iterable[ClaimedRow], checks: Sequence[Check]) -> set[ClaimedRow]:
        unreplicated = self._replicas.find_waiting(checks)
        oldest_ms = SYSTEM_CLOCK.unix_ms() - _MAX_WAITING_AGE_MS
        return {claimed for claimed in rows if claimed.row in unreplicated and claimed.created_at_ms > oldest_ms}

    def _read_own[T](self, read: Callable[[OutboxTable], T], adopted: Sequence[str] = ()) -> T:
        return self.tags.read_own(partial(self._database.run, read), foreign=self._foreign_tags, adopted=adopted)


def _describe_rejection(outcome: Outcome, row: OutboxRow) -> str | None:
    """Return why a row was rejected, or None if the reason has nothing to do with that row."""
    if outcome is NotRelayed.ID_TAKEN:
        return "Another job has the same id. This one is sent when that has completed or been removed."
    is_rejection = isinstance(outcome, ServerError) and not outcome.is_server_wide and not outcome.is_transient
    if is_rejection or isinstance(outcome, EchoMQError if row.is_change else DecodeError | ShardCountError):
        return redact(str(outcome)).replace("\0", " ")[:_MAX_ERROR_LENGTH]
    return None
