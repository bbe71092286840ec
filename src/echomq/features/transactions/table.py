"""The SQL of the outbox, which PostgreSQL, MySQL, MariaDB and SQLite all accept.

The *outbox* is a table in the application's database. A row is a job, a workflow, or a change such as a cancellation.
Producers insert rows in the application's own transaction. A *relay* in each worker claims them, sends them to the
queue's server, marks them as done and deletes them.

`marker_id` names the row's *marker*, the key by which the server remembers that the row was sent. Rows with the same
`order_key` must arrive in order. Each such row is therefore read with the marker id of the `previous` pending row, and
the server refuses it until that marker exists. `due_at_ms` is when a relay may next claim the row, and is 0 until the
first claim.

Times are from the local clock. They only schedule work and measure the lag, so clock skew cannot lose a job.
"""

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

from msgspec import Struct

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.features.transactions.database import Execute, Obstacle, to_obstacle
from echomq.features.transactions.rows import OutboxRow
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import split_batches

TABLE_NAME: Final = "echomq_outbox"

_COLUMNS: Final = "marker_id, job_id, queue, name, order_key, data"
_NEW_COLUMNS: Final = f"{_COLUMNS}, namespace, created_at_ms, state, due_at_ms, failures"
_INSERT: Final = f"INSERT INTO {TABLE_NAME} ({_NEW_COLUMNS})"
# MySQL's `=` ignores case by default, but can use an index. `REPLACE` respects case in every database.
_IN_NAMESPACE: Final = "namespace = %s AND REPLACE(namespace, %s, '') = ''"
_MAX_COUNTED_ROWS: Final = 100_000
_MAX_ROWS_PER_JOB: Final = 200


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
    """A pending row, for operators. `error` is the reason of the last of its `failures`."""

    job_id: str
    queue: str
    name: str
    created_at_ms: int
    failures: int
    error: str | None


class OutboxStatus(Struct, frozen=True):
    """The transactional outbox, as a worker has last read it.

    Attributes:
        pending: The rows that no worker has relayed yet, or that wait for a replica, up to 100,000 per table.
        failed: How many of those the server has rejected.
        lag: The age in seconds of the oldest pending row that has not been rejected.
        error: Why a table could not be read, if it could not.
    """

    pending: int = 0
    failed: int = 0
    lag: float = 0
    error: str | None = None


class OutboxTable:
    """The rows of one namespace, within one transaction."""

    def __init__(self, execute: Execute, namespace: str | None, lock_clause: str = "") -> None:
        self._execute = execute
        self._namespace = namespace or ""
        self._lock_clause = lock_clause

    def find_obstacle(self, *, is_postgresql: bool) -> Obstacle | None:
        """Return why rows cannot be inserted, if so. `is_postgresql` avoids an error, which aborts a transaction."""
        if is_postgresql:
            table = f"to_regclass('{TABLE_NAME}')"  # NULL if it is missing, and so are its privileges.
            [(is_read_only, is_allowed)] = self._execute(
                "SELECT current_setting('transaction_read_only') = 'on',"
                f" has_table_privilege({table}, 'INSERT') AND has_table_privilege({table}, 'SELECT')",
                [],
            )
            if not is_allowed:
                return Obstacle.MISSING if is_allowed is None else Obstacle.DENIED
            return Obstacle.READ_ONLY if is_read_only else None
        try:
            self.insert_nothing()
        except Exception as error:
            if (obstacle := to_obstacle(error)) is None:
                raise
            return obstacle
        return None

    def insert_nothing(self) -> None:
        """Raise the error that the table or the transaction would cause in `insert`."""
        self._execute(f"{_INSERT} SELECT {_NEW_COLUMNS} FROM {TABLE_NAME} WHERE 1 = 0", [])

    def insert(self, rows: Sequence[OutboxRow]) -> None:
        """Store rows, and set their `previous`."""
        # By order key, the marker id of the last pending row.
        last: dict[str, str] = {}
        for batch in split_batches(rows, lambda row: len(row.data)):
            keys = {key for row in batch for key in (row.order_key, row.other_key) if key}
            last |= self.last_pending(keys.difference(last))
            values: list[Any] = []
            for row in batch:
                if row.other_key in last:
                    self._join_other_chain(row, last)
                if row.order_key:
                    row.previous, last[row.order_key] = last.get(row.order_key), row.marker_id
                values += row.marker_id, str(row.job_id), row.queue, row.name, row.order_key, row.data
                values += self._namespace, SYSTEM_CLOCK.unix_ms()
            tuples = ", ".join([f"({_placeholders(range(8))}, '{RowState.PENDING}', 0, 0)"] * len(batch))
            self._execute(f"{_INSERT} VALUES {tuples}", values)

    def _join_other_chain(self, row: OutboxRow, last: dict[str, str]) -> None:
        """Keep rows in order while encryption is being turned on or off, when an order key has two names.

        Pending rows use the row's `other_key`, so the row adopts that name. If there are pending rows under its own
        name too, they are renamed as well, so that all rows form one sequence.
        """
        row.order_key, row.other_key = row.other_key, row.order_key
        if row.order_key and row.other_key and last.pop(row.other_key, None):
            statement = f"UPDATE {TABLE_NAME} SET order_key = %s WHERE order_key = %s"
            self._execute(statement, [row.order_key, row.other_key])
            last |= self.last_pending([row.order_key])

    def last_pending(self, order_keys: Collection[str]) -> dict[str, str]:
        """Return the marker id of the last pending row of each key that has one."""
        if not order_keys:
            return {}
        found = self._execute(
            f"SELECT order_key, marker_id FROM {TABLE_NAME} JOIN (SELECT MAX(id) AS last_id FROM {TABLE_NAME}"
            f" WHERE order_key IN ({_placeholders(order_keys)}) AND state = '{RowState.PENDING}' GROUP BY order_key)"
            " latest ON id = last_id",
            [*order_keys],
        )
        return {row[0]: row[1] for row in found}

    def claim(self, limit: int, lease_ms: int) -> list[ClaimedRow]:
        """Return the rows that are due, oldest first, and hide them from other relays for a while.

        No lock is held while they are sent, so a relay that hangs delays neither other relays nor the application.
        """
        rows = self._read(
            f"due_at_ms <= %s ORDER BY due_at_ms, id LIMIT {limit} {self._lock_clause}", [SYSTEM_CLOCK.unix_ms()]
        )
        self._change(f"UPDATE {TABLE_NAME} SET due_at_ms = %s", [SYSTEM_CLOCK.unix_ms() + lease_ms], rows)
        return rows

    def find(self, job_id: JobId) -> list[OutboxRow]:
        """Return the pending rows of a job or workflow. There can be several if the caller chose its id."""
        selected, values = _of_jobs([str(job_id)])
        condition = f"state = '{RowState.PENDING}' {selected} ORDER BY id LIMIT {_MAX_ROWS_PER_JOB}"
        return [claimed.row for claimed in self._read(condition, values) if not claimed.row.is_change]

    def failed(self, job_ids: Collection[str], *, after: int, limit: int) -> list[ClaimedRow]:
        """Return a page of the pending rows that have failed, of these jobs or else of all."""
        selected, values = _of_jobs(job_ids) if job_ids else ("", [])
        condition = f"state = '{RowState.PENDING}' AND failures > 0 AND id > %s {selected}"
        return self._read(f"{condition} ORDER BY id LIMIT {limit}", [after, *values])

    def _read(self, condition: str, values: Sequence[Any]) -> list[ClaimedRow]:
        previous = (
            f"SELECT earlier.marker_id FROM {TABLE_NAME} earlier WHERE earlier.order_key = own.order_key"
            f" AND earlier.id < own.id AND earlier.state = '{RowState.PENDING}' ORDER BY earlier.id DESC LIMIT 1"
        )
        found = self._execute(
            f"SELECT id, state, failures, created_at_ms, {_COLUMNS},"
            f" CASE WHEN order_key IS NOT NULL THEN ({previous}) END"
            f" FROM {TABLE_NAME} own WHERE {_IN_NAMESPACE} AND {condition}",
            [self._namespace, self._namespace, *values],
        )
        return sorted(
            ClaimedRow(
                id_,
                RowState(state),
                failures,
                created_at_ms,
                OutboxRow(marker_id, JobId.from_server(job_id.encode()), queue, name, order_key, bytes(data), earlier),
            )
            for id_, state, failures, created_at_ms, marker_id, job_id, queue, name, order_key, data, earlier in found
        )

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
        """Return the oldest pending rows."""
        found = self._execute(
            f"SELECT job_id, queue, name, created_at_ms, failures, error FROM {TABLE_NAME} WHERE {_IN_NAMESPACE}"
            f" AND state = '{RowState.PENDING}' AND failures >= %s ORDER BY id LIMIT {limit}",
            [self._namespace, self._namespace, int(failed_only)],
        )
        return [ListedRow(*row) for row in found]

    def unclaimed_for_ms(self) -> int:
        """Return the age of the oldest row that no relay has read, or 0 if there is none."""
        found = self._execute(
            f"SELECT created_at_ms FROM {TABLE_NAME} WHERE due_at_ms = 0 AND {_IN_NAMESPACE}"
            " ORDER BY due_at_ms, id LIMIT 1",
            [self._namespace, self._namespace],
        )
        return SYSTEM_CLOCK.unix_ms() - int(found[0][0]) if found else 0

    def status(self) -> OutboxStatus:
        """Summarize the oldest 100,000 pending rows."""
        [(pending, failed, oldest_ms)] = self._execute(
            "SELECT COUNT(*), COUNT(CASE WHEN failures > 0 THEN 1 END), MIN(CASE WHEN failures = 0 THEN created_at_ms"
            f" END) FROM (SELECT failures, created_at_ms FROM {TABLE_NAME} WHERE {_IN_NAMESPACE}"
            f" AND state = '{RowState.PENDING}' ORDER BY id LIMIT {_MAX_COUNTED_ROWS}) oldest",
            [self._namespace, self._namespace],
        )
        return OutboxStatus(
            pending, failed, 0 if oldest_ms is None else max(SYSTEM_CLOCK.unix_ms() - oldest_ms, 0) / 1000
        )


def _of_jobs(job_ids: Collection[str]) -> tuple[str, list[object]]:
    """Return a further condition and its values, for exactly these ids. See `_IN_NAMESPACE`."""
    condition = f"AND job_id IN ({_placeholders(job_ids)}) AND REPLACE(%s, job_id, '') <> %s"
    return condition, [*job_ids, *[",".join(job_ids)] * 2]


def _placeholders(items: Collection[object]) -> str:
    return ", ".join(["%s"] * len(items))
