"""The SQL of the outbox, which PostgreSQL, MySQL, MariaDB and SQLite all accept.

Producers insert rows in the application's own transaction, where they read none: a read would see an old snapshot, and
could make a serializable transaction fail. Relays claim the rows, send them, mark them as done and delete them.

`marker_id` names the row's *marker*, the key by which the server remembers that the row was sent. It consists of the
tag of the producer's server (see `servers.py`), the tag of the database, which starts with a hyphen, and random digits.
Before echomq 0.3, it only had random digits.

Rows with the same `order_key` must arrive in the order of their ids. Before such a row is sent, it is *linked* to the
previous pending row, and the server refuses it until that row's marker exists. `due_at_ms` is when a relay may next
claim the row, and is 0 until the first claim.

Times are from the local clock. They only schedule work and measure the lag, so clock skew cannot lose a job.
"""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

from msgspec import Struct, field, json

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.features.transactions.database import Execute, Obstacle, to_obstacle
from echomq.features.transactions.rows import OutboxRow, read_other_key
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import split_batches

TABLE_NAME: Final = "echomq_outbox"

TAG_LENGTH: Final = 8

UNRELAYED_AFTER_MS = 300_000
"""If no relay has claimed a row for this long, the row has none. Relays try each row at least once a minute."""

_COLUMNS: Final = "marker_id, job_id, queue, name, order_key, data"
_NEW_COLUMNS: Final = f"{_COLUMNS}, namespace, created_at_ms, state, due_at_ms, failures"
_NEW_STATE: Final = "'pending', 0, 0"
# psycopg takes longer to parse thousands of placeholders than PostgreSQL takes to insert the rows.
_SELECT_FROM_JSON: Final = (
    "SELECT marker_id, job_id, queue, name, order_key, decode(data, 'base64'), CAST(%s AS text), CAST(%s AS bigint),"
    f" {_NEW_STATE} FROM ROWS FROM (json_to_recordset(CAST(CAST(%s AS text) AS json)) AS (marker_id text, job_id text,"
    " queue text, name text, order_key text, data text)) WITH ORDINALITY ORDER BY ordinality"
)
_JSON_ENCODER: Final = json.Encoder(enc_hook=str.__str__)  # The hook accepts subclasses, such as JobId.
_SERVER: Final = (
    f"CASE WHEN SUBSTR(marker_id, {TAG_LENGTH + 1}, 1) = '-' THEN SUBSTR(marker_id, 1, {TAG_LENGTH}) ELSE '' END"
)
_HAS_NAMESAKES: Final = f"EXISTS (SELECT 1 FROM pg_class WHERE relname = '{TABLE_NAME}' OFFSET 1)"
_SAVEPOINT: Final = f"SAVEPOINT {TABLE_NAME}"
# MySQL's `=` ignores case by default, but can use an index. `REPLACE` respects case in every database.
_IN_NAMESPACE: Final = "namespace = %s AND REPLACE(namespace, %s, '') = ''"
_MAX_COUNTED_ROWS: Final = 100_000
_MAX_ROWS_PER_JOB: Final = 200
_MAX_ORDERED_ROWS: Final = 1_000


class RowState(StrEnum):
    """The state of a row. A `DONE` row is never sent again, and is deleted once its marker has been set to expire."""

    PENDING = "pending"
    DONE = "done"


class ClaimedRow(NamedTuple):
    """A row that a relay has read."""

    id: int
    state: RowState
    failures: int
    created_at_ms: int
    row: OutboxRow


class ListedRow(NamedTuple):
    """A pending row, for operators. `error` is the reason of the last of its `failures`, and `server` its tag."""

    job_id: str
    queue: str
    name: str
    created_at_ms: int
    failures: int
    error: str | None
    server: str


class OutboxStatus(Struct, frozen=True):
    """The transactional outbox, as a worker has last read it.

    Attributes:
        pending: The rows that no worker has relayed yet, or that wait for a replica, up to 100,000 per table.
        failed: How many of those the server has rejected.
        lag: The age in seconds of the oldest pending row that has not been rejected.
        error: Why a table could not be read, if it could not.
        unrelayed: The number of rows that are for other servers and that no worker relays, by the hash of the server's
            address. The other attributes leave out the rows of other servers.
    """

    pending: int = 0
    failed: int = 0
    lag: float = 0
    error: str | None = None
    unrelayed: dict[str, int] = {}


class Scope(Struct):
    """Which servers' rows a read is for. See `ServerTags.read_own`.

    Attributes:
        own: The tags that stand for the reader's server.
        foreign: The tags whose rows are left out.
        unknown: The other tags that the read has met. If there are any, its result must not be used.
    """

    own: Collection[str] = ()
    foreign: Sequence[str] = ()
    unknown: set[str] = field(default_factory=set)

    def meet(self, tags: Iterable[str]) -> None:
        """Note the tags of rows that have been read."""
        self.unknown.update(tag for tag in tags if tag and tag not in self.own)


class Selection(NamedTuple):
    """The rows that an operator acts on: all rows of a `server`, or else failed rows, of `job_ids` if there are any."""

    job_ids: Collection[str] = ()
    server: str | None = None


def tag_of_database(name: str) -> str:
    """Return the part of a marker id that shows through which database the row was stored."""
    return "-" + hashlib.sha256(name.encode(errors="replace")).hexdigest()[:5]


def assign_tags(rows: Iterable[OutboxRow], prefix: str) -> None:
    """Replace the first digits of the marker ids of new rows."""
    for row in rows:
        row.marker_id = prefix + row.marker_id[len(prefix) :]


class OutboxTable:
    """The rows of one namespace, within one transaction.

    Args:
        execute: Runs a statement in the transaction.
        namespace: The application's namespace.
        is_postgresql: Whether the database is PostgreSQL.
        scope: Which servers' rows to read.
        lock_clause: Makes a `SELECT` lock rows without waiting.
        schema: The quoted name of the schema to insert into, instead of the first on the search path.
    """

    def __init__(
        self,
        execute: Execute,
        namespace: str | None,
        *,
        is_postgresql: bool,
        scope: Scope | None,
        lock_clause: str,
        schema: str | None,
    ) -> None:
        self._execute = execute
        self._namespace = namespace or ""
        self._is_postgresql = is_postgresql
        self._scope = scope or Scope()
        self._lock_clause = lock_clause
        self._target = TABLE_NAME if schema is None else f"{schema}.{TABLE_NAME}"

    def find_obstacle(self) -> Obstacle | None:
        """Return why rows cannot be inserted, if so."""
        if self._is_postgresql:
            return self._find_obstacle_in_catalog()  # An error would abort the transaction.
        try:
            self._execute(
                f"INSERT INTO {TABLE_NAME} ({_NEW_COLUMNS}) SELECT {_NEW_COLUMNS} FROM {TABLE_NAME} WHERE 1 = 0", []
            )
        except Exception as error:
            if (obstacle := to_obstacle(error)) is None:
                raise
            return obstacle
        return None

    def _find_obstacle_in_catalog(self) -> Obstacle | None:
        # A serializable transaction that has written nothing is spared some failures, unless we make it write.
        [(is_read_only, has_namesakes, is_allowed)] = self._execute(
            "SELECT current_setting('transaction_read_only') = 'on' OR"
            " current_setting('transaction_isolation') = 'serializable' AND txid_current_if_assigned() IS NULL,"
            f" {_HAS_NAMESAKES}, has_table_privilege(target, 'INSERT') AND has_table_privilege(target, 'SELECT')"
            " FROM to_regclass(%s) target",  # NULL if the table is missing, and so are its privileges.
            [self._target],
        )
        if is_read_only:
            return Obstacle.READ_ONLY
        if has_namesakes and self._target == TABLE_NAME:
            return Obstacle.AMBIGUOUS
        return None if is_allowed else Obstacle.MISSING if is_allowed is None else Obstacle.DENIED

    def find_schema(self) -> str:
        """Return the quoted name of the schema in which this PostgreSQL connection finds the table."""
        name = "CAST(CAST(relnamespace AS regnamespace) AS text)"
        return str(self._execute(f"SELECT {name} FROM pg_class WHERE oid = CAST('{TABLE_NAME}' AS regclass)", [])[0][0])

    def is_safe_to_read(self) -> bool:
        """Return whether one of the application's connections, in autocommit mode, can stand in for our own.

        On PostgreSQL, the connection could see a tenant's table, and even a single serializable read can make other
        transactions fail.
        """
        statement = f"SELECT current_setting('transaction_isolation') = 'serializable' OR {_HAS_NAMESAKES}"
        return not (self._is_postgresql and self._execute(statement, [])[0][0])

    def insert(self, rows: Sequence[OutboxRow]) -> None:
        """Store rows."""
        insert = f"INSERT INTO {self._target.replace('%', '%%')} ({_NEW_COLUMNS})"
        for batch in split_batches(rows, lambda row: len(row.data)):
            shared = self._namespace, SYSTEM_CLOCK.unix_ms()
            if self._is_postgresql and len(batch) > 1:
                self._execute(f"{insert} {_SELECT_FROM_JSON}", [*shared, _JSON_ENCODER.encode(batch).decode()])
                continue
            values: list[Any] = []
            for row in batch:
                values += row.marker_id, str(row.job_id), row.queue, row.name, row.order_key, row.data, *shared
            tuples = ", ".join([f"({_placeholders(range(8))}, {_NEW_STATE})"] * len(batch))
            self._execute(f"{insert} VALUES {tuples}", values)

    def try_insert(self, rows: Sequence[OutboxRow]) -> Exception | None:
        """Store all rows, or else none and return the error. Raises only if the error has ended the transaction."""
        self._execute(_SAVEPOINT, [])
        try:
            self.insert(rows)
        except Exception as error:  # Each driver has its own exceptions.
            try:
                self._execute(f"ROLLBACK TO {_SAVEPOINT}", [])
            except Exception:
                raise error from error.__cause__
            return error
        return None

    def link(self, rows: Sequence[OutboxRow]) -> None:
        """Set `previous` in the committed rows that have an order key."""
        is_own, tags = self._is_own()
        earlier = f"SELECT marker_id FROM {TABLE_NAME} WHERE state = '{RowState.PENDING}' AND {is_own}"
        last = "ORDER BY id DESC LIMIT 1"
        for batch in split_batches([row for row in rows if row.order_key], lambda _: 0):
            by_marker, job_ids = {row.marker_id: row for row in batch}, {str(row.job_id) for row in batch}
            found = self._execute(
                f"SELECT id, marker_id, ({earlier} AND order_key = own.order_key AND id < own.id {last})"
                f" FROM {TABLE_NAME} own"
                f" WHERE job_id IN ({_placeholders(job_ids)}) AND marker_id IN ({_placeholders(by_marker)})",
                [*tags, *job_ids, *by_marker],
            )
            for id_, marker_id, previous in found:
                row = by_marker[marker_id]
                row.previous = previous
                if other_key := read_other_key(row):
                    statement = f"{earlier} AND order_key IN (%s, %s) AND id < %s {last}"
                    [(row.previous,)] = self._execute(statement, [*tags, row.order_key, other_key, id_]) or [(None,)]
                self._scope.meet([_server_of(row.previous or "")])

    def has_pending(self, order_keys: Collection[str]) -> bool:
        """Return whether a pending row has one of these order keys."""
        is_own, tags = self._is_own()
        for batch in split_batches([*order_keys], len):
            if found := self._execute(
                f"SELECT marker_id FROM {TABLE_NAME} WHERE order_key IN ({_placeholders(batch)})"
                f" AND state = '{RowState.PENDING}' AND {is_own} LIMIT 1",
                [*batch, *tags],
            ):
                self._scope.meet([_server_of(found[0][0])])
                return True
        return False

    def find_ordered(self, order_keys: Collection[str]) -> list[OutboxRow]:
        """Return the oldest pending rows that have one of these order keys."""
        return [
            claimed.row
            for batch in split_batches([*order_keys], len)
            for claimed in self._read(
                f"order_key IN ({_placeholders(batch)}) AND state = '{RowState.PENDING}'"
                f" ORDER BY id LIMIT {_MAX_ORDERED_ROWS}",
                batch,
            )
        ]

    def has_rows_of(self, database_tag: str) -> bool:
        """Return whether a row has the tag of a database."""
        has_tag = f"SUBSTR(marker_id, {TAG_LENGTH + 1}, {len(database_tag)}) = %s"
        statement = f"SELECT 1 FROM {TABLE_NAME} WHERE {_IN_NAMESPACE} AND {has_tag} LIMIT 1"
        return bool(self._execute(statement, [self._namespace, self._namespace, database_tag]))

    def claim(self, limit: int, lease_ms: int) -> list[ClaimedRow]:
        """Return the rows that are due, oldest first, and hide them from other relays for a while.

        No lock is held while they are sent, so a relay that hangs delays neither other relays nor the application.
        """
        rows = self._read(
            f"due_at_ms <= %s ORDER BY due_at_ms, id LIMIT {limit} {self._lock_clause}", [SYSTEM_CLOCK.unix_ms()]
        )
        if not self._scope.unknown:
            self._change(f"UPDATE {TABLE_NAME} SET due_at_ms = %s", [SYSTEM_CLOCK.unix_ms() + lease_ms], rows)
        return rows

    def find(self, job_id: JobId) -> list[OutboxRow]:
        """Return the pending rows of a job or workflow. There can be several if the caller chose its id."""
        selected, values = _of_jobs([str(job_id)])
        condition = f"state = '{RowState.PENDING}' {selected} ORDER BY id LIMIT {_MAX_ROWS_PER_JOB}"
        return [claimed.row for claimed in self._read(condition, values) if not claimed.row.is_change]

    def select(self, selection: Selection, *, after: int, limit: int) -> list[ClaimedRow]:
        """Return a page of the rows that an operator has selected."""
        if selection.server is None:
            selected, values = _of_jobs(selection.job_ids) if selection.job_ids else ("", [])
            condition = f"state = '{RowState.PENDING}' AND failures > 0 {selected}"
        else:
            condition, values = f"{_SERVER} = %s", [selection.server]
        return self._read(f"{condition} AND id > %s ORDER BY id LIMIT {limit}", [*values, after])

    def _read(self, condition: str, values: Sequence[Any]) -> list[ClaimedRow]:
        in_scope, scope_values = self._in_scope()
        found = self._execute(
            f"SELECT id, state, failures, created_at_ms, {_COLUMNS} FROM {TABLE_NAME} WHERE {in_scope} AND {condition}",
            [*scope_values, *values],
        )
        rows = sorted(
            ClaimedRow(
                id_,
                RowState(state),
                failures,
                created_at_ms,
                OutboxRow(marker_id, JobId.from_server(job_id.encode()), queue, name, order_key, bytes(data)),
            )
            for id_, state, failures, created_at_ms, marker_id, job_id, queue, name, order_key, data in found
        )
        self._scope.meet({_server_of(claimed.row.marker_id) for claimed in rows})
        self.link([claimed.row for claimed in rows])
        return rows

    def _is_own(self) -> tuple[str, Sequence[str]]:
        """Return a condition that leaves out the foreign rows, and its values."""
        tags = self._scope.foreign
        return (f"{_SERVER} NOT IN ({_placeholders(tags)})" if tags else "1 = 1"), tags

    def _in_scope(self) -> tuple[str, list[str]]:
        is_own, tags = self._is_own()
        return f"{_IN_NAMESPACE} AND {is_own}", [self._namespace, self._namespace, *tags]

    def mark_done(self, rows: Sequence[ClaimedRow]) -> None:
        """Keep rows from being sent again."""
        self._change(f"UPDATE {TABLE_NAME} SET state = '{RowState.DONE}'", [], rows)

    def mark_failed(self, rows: Sequence[ClaimedRow], error: str, delay_ms: int) -> None:
        """Record why rows could not be sent, and when to try again."""
        statement = f"UPDATE {TABLE_NAME} SET failures = failures + 1, error = %s, due_at_ms = %s"
        self._change(statement, [error, SYSTEM_CLOCK.unix_ms() + delay_ms], rows)

    def clear_failures(self, rows: Sequence[ClaimedRow]) -> None:
        """Stop listing rows as failed."""
        self._change(f"UPDATE {TABLE_NAME} SET failures = 0, error = NULL", [], rows)

    def postpone(self, rows: Sequence[ClaimedRow], period_ms: int) -> None:
        """Make rows due at the next multiple of a period, so that rows which wait for each other are claimed together.

        If each row were postponed from its own claim, each would become due at another time, and be blocked by the row
        before it again. An order key with many rows would never catch up.
        """
        self._change(
            f"UPDATE {TABLE_NAME} SET due_at_ms = %s", [(SYSTEM_CLOCK.unix_ms() // period_ms + 1) * period_ms], rows
        )

    def delete(self, rows: Sequence[ClaimedRow]) -> None:
        """Delete rows."""
        self._change(f"DELETE FROM {TABLE_NAME}", [], rows)

    def _change(self, statement: str, values: Sequence[Any], rows: Sequence[ClaimedRow]) -> None:
        """Run a statement on rows. It also matches the marker id, as a database can reuse ids after a failover."""
        if rows:
            listed = _placeholders(rows)
            identities = [*(claimed.id for claimed in rows), *(claimed.row.marker_id for claimed in rows)]
            self._execute(f"{statement} WHERE id IN ({listed}) AND marker_id IN ({listed})", [*values, *identities])

    def pending(self, limit: int, *, failed_only: bool) -> list[ListedRow]:
        """Return the oldest pending rows, of any server."""
        found = self._execute(
            f"SELECT job_id, queue, name, created_at_ms, failures, error, {_SERVER} FROM {TABLE_NAME} WHERE"
            f" {_IN_NAMESPACE} AND state = '{RowState.PENDING}' AND failures >= %s ORDER BY id LIMIT {limit}",
            [self._namespace, self._namespace, int(failed_only)],
        )
        return [ListedRow(*row) for row in found]

    def unclaimed_for_ms(self, server_tag: str) -> int:
        """Return the age of the oldest row with a tag that no relay has read, or 0 if there is none."""
        found = self._execute(
            f"SELECT created_at_ms FROM {TABLE_NAME} WHERE due_at_ms = 0 AND {_IN_NAMESPACE} AND {_SERVER} = %s"
            " ORDER BY due_at_ms, id LIMIT 1",
            [self._namespace, self._namespace, server_tag],
        )
        return SYSTEM_CLOCK.unix_ms() - int(found[0][0]) if found else 0

    def status(self) -> OutboxStatus:
        """Summarize the oldest 100,000 pending rows."""
        own = self._summarize(*self._in_scope())
        self._scope.meet(tag for tag, *_ in own)
        oldest_ms = min((oldest_ms for *_, oldest_ms in own if oldest_ms is not None), default=None)
        return OutboxStatus(
            pending=sum(pending for _, pending, _, _ in own),
            failed=sum(failed for _, _, failed, _ in own),
            lag=0 if oldest_ms is None else max(SYSTEM_CLOCK.unix_ms() - oldest_ms, 0) / 1000,
            unrelayed=self._count_unrelayed() if self._scope.foreign else {},
        )

    def _count_unrelayed(self) -> dict[str, int]:
        is_own, tags = self._is_own()
        before_ms = SYSTEM_CLOCK.unix_ms() - UNRELAYED_AFTER_MS
        condition = f"{_IN_NAMESPACE} AND NOT {is_own} AND created_at_ms <= %s AND due_at_ms <= %s"
        values = [self._namespace, self._namespace, *tags, before_ms, before_ms]
        return {tag: count for tag, count, _, _ in self._summarize(condition, values)}

    def _summarize(self, condition: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
        """Return each tag with its pending and its failed rows, and the time of its oldest row that has not failed."""
        return self._execute(
            "SELECT tag, COUNT(*), COUNT(CASE WHEN failures > 0 THEN 1 END), MIN(CASE WHEN failures = 0 THEN"
            f" created_at_ms END) FROM (SELECT {_SERVER} AS tag, failures, created_at_ms FROM {TABLE_NAME} WHERE"
            f" {condition} AND state = '{RowState.PENDING}' ORDER BY id LIMIT {_MAX_COUNTED_ROWS}) oldest GROUP BY tag",
            values,
        )


def _server_of(marker_id: str) -> str:
    """Return the tag of a row's server, which is empty if the row has none. `_SERVER` is the same in SQL."""
    return marker_id[:TAG_LENGTH] if marker_id[TAG_LENGTH : TAG_LENGTH + 1] == "-" else ""


def _of_jobs(job_ids: Collection[str]) -> tuple[str, list[object]]:
    """Return a further condition and its values, for exactly these ids. See `_IN_NAMESPACE`."""
    condition = f"AND job_id IN ({_placeholders(job_ids)}) AND REPLACE(%s, job_id, '') <> %s"
    return condition, [*job_ids, *[",".join(job_ids)] * 2]


def _placeholders(items: Collection[object]) -> str:
    return ", ".join(["%s"] * len(items))
