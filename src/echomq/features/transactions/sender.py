"""Send rows of the outbox to the server. Producers and relays may both send a row, and only the first has an effect.

The *outbox* is a table in the application's database. Each *row* is a job, a workflow, or a *change* such as a
cancellation. The producer sends its rows once just after the commit, and a *relay* in a worker sends every row again
before deleting it.

The first send sets the row's *marker*, a key on the server. The script `relay` wraps each enqueue, and does nothing if
the marker exists. Once a relay has recorded the row as *done*, it gives the marker an expiry. A process that reads a
row and then stalls until the marker has expired would repeat the job. Each send therefore has a deadline, after which
the server refuses it.
"""

import logging
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.session.runner_sync import SyncSessionRunner
from echomq.engine.session.session import SessionManager
from echomq.errors import DecodeError, EchoMQError, InvalidNameError
from echomq.features.events.publisher_sync import publish_enqueued
from echomq.features.queue_clients.advance_sync import advance_queues
from echomq.features.transactions.rows import Change, OutboxRow, RowData
from echomq.protocol import Enqueued, Scheduled
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import DATA_VERSION, QueueKeys
from echomq.protocol.outbox.calls import SEND_WINDOW_MS, finish_relay, relay
from echomq.protocol.outbox.records import MarkRule, NotRelayed, Relayed, StoredCall
from echomq.protocol.sizes import split_batches

LOG: Final = logging.getLogger("echomq.outbox")

Outcome = Relayed | NotRelayed | EchoMQError

_DECODER: Final = msgspec.msgpack.Decoder(RowData)
_NO_CALL: Final = StoredCall("none", [], [])
_MAX_ADVANCE_ROUNDS: Final = 5


class RowSender:
    """Sends rows, without retries. Thread-safe.

    Args:
        runner: Runs calls at the application's durability level.
        sessions: The application's sessions.
        apply_change: Makes the change that a row holds.
        declare_limits: Stores the declared limits of queues before their first job.
        check_exists: Raises an error if the keys that a row was routed to are not valid on this server.
        find_elsewhere: Returns those jobs of a queue that another shard than their row's already knows.
        publishes_events: Whether to publish an event for each new job.
    """

    def __init__(
        self,
        runner: SyncSessionRunner,
        sessions: SessionManager,
        *,
        apply_change: Callable[[Change], None],
        declare_limits: Callable[[Iterable[str]], None],
        check_exists: Callable[[QueueKeys], None],
        find_elsewhere: Callable[..., Container[JobId]],
        publishes_events: bool,
    ) -> None:
        self._runner = runner
        self._apply_change = apply_change
        self._declare_limits = declare_limits
        self._check_exists = check_exists
        self._find_elsewhere = find_elsewhere
        self._sessions = sessions
        self._publishes_events = publishes_events
        self._keys_by_base: dict[bytes, QueueKeys] = {}
        self._monotonic_epoch_ms = SYSTEM_CLOCK.unix_ms() - SYSTEM_CLOCK.monotonic_ms()

    def send(
        self, rows: Sequence[OutboxRow], read_at_ms: int, *, is_durable: bool, cancels: bool = False
    ) -> list[Outcome]:
        """Send rows in order, and return the outcome of each.

        Args:
            rows: The rows.
            read_at_ms: The local time just before they were read or inserted, from which the deadline counts.
            is_durable: Whether to wait for the application's durability level.
            cancels: Whether to only set the markers, so that the rows of these jobs are never sent.

        Raises:
            EchoMQError: The server is unavailable.
        """
        # Convert `read_at_ms` to the server's clock, on which the deadline is checked.
        deadline_ms = max(self._sessions.now_ms() - (SYSTEM_CLOCK.unix_ms() - read_at_ms) + SEND_WINDOW_MS, 0)
        outcomes: list[Outcome] = []
        for is_change, group in groupby(rows, attrgetter("is_change")):
            if is_change:
                outcomes += [self._send_change(row, deadline_ms) for row in group]
            else:
                outcomes += self._send_calls([*group], deadline_ms, is_durable=is_durable, cancels=cancels)
        return outcomes

    def _send_change(self, row: OutboxRow, deadline_ms: int) -> Outcome:
        """Check the marker, make the change and set the marker. A crash or a race in between repeats the change."""
        try:
            keys, data = self.decode(row)
            if data.change is None:
                return DecodeError(row.name, "its row in the outbox has no change")
            use_marker = partial(
                relay,
                keys,
                row.job_id,
                _NO_CALL,
                marker_id=row.marker_id,
                previous=row.previous,
                deadline_ms=deadline_ms,
            )
            # With `NEVER`, the marker is only read. Stop if the change has been made already or has to wait.
            if (outcome := self._runner.run(use_marker(mark=MarkRule.NEVER))) != Relayed(is_first=True):
                return outcome
            self._apply_change(data.change)
            return self._runner.run(use_marker(mark=MarkRule.CREATED))
        except EchoMQError as error:
            # The server is unavailable. Give up, because each further row would wait for it again.
            if error.is_transient:
                raise
            return error

    def _send_calls(
        self, rows: Sequence[OutboxRow], deadline_ms: int, *, is_durable: bool, cancels: bool
    ) -> list[Outcome]:
        self._declare_limits(row.queue for row in rows)
        decoded, outcomes = self._decode_all(rows)
        repeats = {} if cancels else self._find_repeats(decoded)
        for row, error in repeats.items():
            keys, data = decoded.pop(row)
            if error is None:  # Only set the marker.
                decoded[row] = keys, msgspec.structs.replace(data, calls=[_NO_CALL])
            else:
                outcomes[row] = error
        calls = [
            (row, call)
            for row, target in decoded.items()
            for call in _relay_calls(row, *target, deadline_ms, cancels=cancels)
        ]
        run_all: Callable[[Sequence[Call[Relayed | NotRelayed]]], Sequence[Outcome]]
        run_all = self._runner.run_all if is_durable else self._runner.send_once
        for batch in split_batches(calls, lambda item: sum(len(arg) for arg in item[1].args if isinstance(arg, bytes))):
            # An exempt call does not wait for the durability level.
            results = run_all([call if is_durable else call.exempt() for _, call in batch])
            for (row, _), outcome in zip(batch, results, strict=True):
                # A workflow's row has several calls. Keep the first error, since the later ones only follow from it.
                if not isinstance(outcomes.get(row), EchoMQError):
                    outcomes[row] = outcome
        for row in repeats:
            if outcomes[row] == Relayed(is_first=True):
                outcomes[row] = Relayed(is_first=False, duplicate_of=row.job_id)
        if not cancels:
            self._announce([(row, *rest) for row, rest in decoded.items() if outcomes[row] == Relayed(is_first=True)])
        return [outcomes[row] for row in rows]

    def _decode_all(
        self, rows: Sequence[OutboxRow]
    ) -> tuple[dict[OutboxRow, tuple[QueueKeys, RowData]], dict[OutboxRow, Outcome]]:
        """Return the rows that can be sent, and the errors of the others."""
        outcomes: dict[OutboxRow, Outcome] = {}
        decoded: dict[OutboxRow, tuple[QueueKeys, RowData]] = {}
        queue_errors: dict[QueueKeys, EchoMQError | None] = {}
        for row in rows:
            try:
                keys, data = self.decode(row)
            except DecodeError as error:
                outcomes[row] = error
                continue
            if keys not in queue_errors:
                queue_errors[keys] = self._check_queue(keys)
            if (queue_error := queue_errors[keys]) is None:
                decoded[row] = keys, data
            else:
                outcomes[row] = queue_error
        return decoded, outcomes

    def _find_repeats(self, rows: dict[OutboxRow, tuple[QueueKeys, RowData]]) -> dict[OutboxRow, EchoMQError | None]:
        """Return the rows whose job is on another shard, where it has inherited a lane, and those that may be."""
        by_queue: dict[str, dict[OutboxRow, QueueKeys]] = {}
        for row, (keys, data) in rows.items():
            if data.has_chosen_id and data.lane is None and not data.is_workflow:
                by_queue.setdefault(keys.queue, {})[row] = keys
        repeats: dict[OutboxRow, EchoMQError | None] = {}
        for queue, targets in by_queue.items():
            try:
                found = self._find_elsewhere(queue, {row.job_id: keys for row, keys in targets.items()}, retries=False)
            except EchoMQError as error:
                repeats |= dict.fromkeys(targets, error)
            else:
                repeats |= dict.fromkeys(row for row in targets if row.job_id in found)
        return repeats

    def keys_of(self, row: OutboxRow) -> QueueKeys:
        """Return the queue that has the marker of a row, or raise `DecodeError`."""
        return self.decode(row)[0]

    def finish(self, rows: Sequence[OutboxRow]) -> set[OutboxRow]:
        """Let the markers of up to 1,000 rows that are done expire, and return the rows that can be deleted."""
        groups = self.finish_calls(rows)
        results = zip(groups, self._runner.run_all([call for call, _ in groups]) if groups else [], strict=True)
        return {*rows}.difference(*(group for (_, group), result in results if isinstance(result, EchoMQError)))

    def finish_calls(self, rows: Sequence[OutboxRow]) -> list[tuple[Call[int], list[OutboxRow]]]:
        """Return the calls that `finish` makes, each with its rows."""
        by_queue: dict[QueueKeys, list[OutboxRow]] = {}
        for row in rows:
            with suppress(DecodeError):  # An unreadable row is only done if an operator has dropped it.
                by_queue.setdefault(self.keys_of(row), []).append(row)
        # The server only deletes markers that have expired on the caller's clock too, in case its own has jumped ahead.
        # The local wall clock jumps with the server's if they share a machine, so the monotonic clock limits it.
        now_ms = min(SYSTEM_CLOCK.unix_ms(), self._monotonic_epoch_ms + SYSTEM_CLOCK.monotonic_ms())
        return [
            (finish_relay(keys, [row.marker_id for row in group], caller_ms=now_ms), group)
            for keys, group in by_queue.items()
        ]

    def decode(self, row: OutboxRow) -> tuple[QueueKeys, RowData]:
        """Return the keys of a row's queue and the row's data, or raise `DecodeError`."""
        try:
            data = _DECODER.decode(row.data)
            if data.version > DATA_VERSION + 1:
                raise DecodeError(row.name, f"its row in the outbox has data version {data.version}; upgrade echomq")
            if data.change is not None:
                return QueueKeys(data.change.home, self._sessions.namespace), data
            # Recover the queue from the prefix of a stored key, `emq:{<queue>}:`.
            base = data.calls[-1].keys[0].partition(b"}:")[0] + b"}:"
            return self._keys_by_base.get(base) or self._keys_by_base.setdefault(base, QueueKeys.from_key(base)), data
        except (msgspec.DecodeError, UnicodeError, IndexError, InvalidNameError) as error:
            raise DecodeError(row.name, f"its row in the outbox is malformed: {error}") from error

    def _check_queue(self, keys: QueueKeys) -> EchoMQError | None:
        try:
            self._check_exists(keys)
        except EchoMQError as error:
            return error
        return None

    def _announce(self, created: Sequence[tuple[OutboxRow, QueueKeys, RowData]]) -> None:
        """Start new workflows and publish the events of new jobs."""
        for home in {keys for _, keys, data in created if data.is_workflow}:
            with suppress(EchoMQError):  # If this fails, a worker starts the workflow.
                advance_queues(self._runner, [home], _MAX_ADVANCE_ROUNDS)
        if self._publishes_events:
            jobs = [
                # The second argument of an enqueue script is the payload.
                (keys, (Scheduled if data.is_scheduled else Enqueued)(row.job_id), data.calls[0].args[1], data.lane)
                for row, keys, data in created
                if not data.is_workflow
            ]
            publish_enqueued(self._runner, jobs)


def _relay_calls(
    row: OutboxRow, keys: QueueKeys, data: RowData, deadline_ms: int, *, cancels: bool
) -> list[Call[Relayed | NotRelayed]]:
    # Only the last call of a row sets the marker. If a job with this id exists, the row counts as sent only if the
    # caller chose the id (`EXISTS`). A generated id has collided with an unrelated job (`CREATED`).
    last = MarkRule.CANCEL if cancels else MarkRule.EXISTS if data.has_chosen_id else MarkRule.CREATED
    marks = [MarkRule.NEVER] * (len(data.calls) - 1) + [last]
    return [
        relay(
            keys, row.job_id, call, marker_id=row.marker_id, previous=row.previous, deadline_ms=deadline_ms, mark=mark
        )
        for call, mark in zip(data.calls, marks, strict=True)
    ]
