"""Builds the history records that accompany acknowledgements, and counts what they store. No I/O.

The *history* is a queue's bounded list of recently completed jobs, which operators can inspect. The acker has
`HistoryWriter` encode the records, and sends them in the same call as the completions.

Besides its record, a completed job leaves either its result or a *receipt*, which only says that the job completed. The
receipts of all jobs whose ids have the same prefix share one key.

`StorageMeter` estimates the memory of all this data. It also lists the results and receipts for an *index* that the
server keeps for each task. With that index, `features/history/budget.py` can measure them, and drop them when memory is
short.
"""

import os
import socket
from collections import deque
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final, Protocol

from msgspec import Struct, field

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.engine.tasks.definition import DEFAULT_RESULT_TTL_MS
from echomq.engine.worker.job import ActiveJob, Attachment
from echomq.protocol import Completion
from echomq.protocol.ack.records import Retention
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import index_results
from echomq.protocol.retention.records import HistoryLimits
from echomq.protocol.steps.records import Record
from echomq.serialization.celery_calls import summarize_celery_call
from echomq.serialization.credentials import may_have_credentials
from echomq.serialization.encryption import Keyring
from echomq.serialization.envelope import add_tick, encrypt_payload
from echomq.serialization.history import (
    StoredAttempt,
    StoredCompletion,
    add_failure,
    add_report,
    encode_batch,
    encode_journal,
    hide_in_record,
    quotes_secret,
)
from echomq.serialization.secrets import remove_secrets

_MAX_VALUE_BYTES: Final = 64 * 1024
_MAX_BATCH_BYTES: Final = 1024 * 1024
# The server trims the history by dropping whole batches, so each batch may only be a small part of the history.
_MIN_BATCHES: Final = 8

# A worker updates the index once it has stored this much in results and receipts.
INDEX_AFTER_BYTES: Final = 128 * 1024
# The results that are acknowledged together share entries of the index, each of which is dropped as a whole.
_MAX_NAMES: Final = 100
_FULL_ENTRY_BYTES: Final = 512 * 1024
_MAX_UNSENT_CALLS: Final = 1_000
_RECEIPT_PREFIX_LENGTH: Final = 9

# Estimates of the server's memory per key, receipt and dead job, not counting payloads and results.
_KEY_BYTES: Final = 300
_RECEIPT_BYTES: Final = 16
_DEAD_BYTES: Final = 3_000


class _Ack(Protocol):
    job: ActiveJob

    @property
    def action(self) -> object: ...


class RecordedSteps(Attachment):
    """The durable steps and signals that a handler has read or written, even in a task process, for the history."""

    records: dict[tuple[bool, str], Record] | None = None


class HistoryWriter:
    """Encodes the completed and failed attempts of one queue.

    Args:
        retention: The limits to send with each batch.
        clock: Source of wall-clock time.
        keyring: Encrypts the data of completed jobs.
        release: The label of the deployed code, such as a commit.
        name: The worker's name.
        limits: The limits that the application declares for the queue, which decide the size of a batch.
        is_enabled: If False, only receipts are written.
    """

    def __init__(
        self,
        retention: Retention,
        clock: Clock,
        keyring: Keyring,
        release: str | None,
        name: str | None,
        *,
        limits: HistoryLimits,
        is_enabled: bool,
    ) -> None:
        self._is_enabled = is_enabled
        self._clock = clock
        self._keyring = keyring
        self._worker = f"{socket.gethostname()}:{os.getpid()} {release or ''}".rstrip() + (f"\t{name}" if name else "")
        self._max_batch_jobs = max(1, limits.max_jobs // _MIN_BATCHES)
        self._max_batch_bytes = min(_MAX_BATCH_BYTES, limits.max_bytes // _MIN_BATCHES)
        self._max_value_bytes = min(_MAX_VALUE_BYTES, self._max_batch_bytes)
        self.retention = retention

    def pack[A: _Ack](self, acks: list[A]) -> list[tuple[list[A], bytes]]:
        """Divide completions into calls, normally one, and return the `records` argument of each."""
        if not self._is_enabled:
            return [(acks, b"")]
        recorded: list[A] = []
        unrecorded: list[A] = []
        rows: list[StoredCompletion] = []
        max_bytes, now = self._max_value_bytes, SYSTEM_CLOCK.monotonic()
        for ack in acks:
            job = ack.job
            definition = None if job.request is None else job.request.definition
            # The mode is True (record everything), False (nothing) or "metadata" (no arguments, headers or result).
            mode = definition is None or definition.history
            if not mode:
                unrecorded.append(ack)
                continue
            payload = job.payload if mode is True else summarize_celery_call(job.payload or b"")
            result = getattr(ack.action, "result", None)
            if job.tick is not None and payload and mode is True:  # A rerun needs the tick, and the row is deleted.
                payload = add_tick(payload, job.tick.at_ms, job.tick.zone)
            if payload is not None and len(payload) > max_bytes:
                payload = None
            request = job.request
            has_secrets = (
                (request.definition.secret_paths or request.envelope.secrets) if request else _lists_secrets(job)
            ) or ((payload or result or job.attachments) and may_have_credentials(job.payload or b""))
            if has_secrets:
                payload, result = self._without_secrets(job, payload, result)
            has_values = mode is True and definition is not None and definition.keep_ms is not None
            if result is not None and (not has_values or len(result) > max_bytes):
                result = None
            steps = None
            if job.attachments or job.last_report:
                steps = self._encode_steps(job, has_secrets=bool(has_secrets), has_values=has_values)
            failures, job_id = job.earlier.failures, job.job_id.encode()
            if (keyring := self._keyring).encrypts:
                plain, stored = job.ciphertext or (None, None)
                # If the payload arrived encrypted and is unchanged, reuse that ciphertext instead of encrypting again.
                is_reusable = payload is plain and plain is not stored and keyring.has_one_key
                payload = payload and (stored if is_reusable else encrypt_payload(keyring, payload, job_id))
                result = result and keyring.encrypt(result, b"result", job_id)
                failures = failures and keyring.encrypt(failures, b"failures", job_id)
                steps = steps and keyring.encrypt(steps, b"steps", job_id)
            recorded.append(ack)
            rows.append(
                (
                    job_id,
                    int(job.token),
                    job.task_name,
                    job.lane,
                    payload,
                    result,
                    job.started_at,
                    job.finished_at or now,
                    failures,
                    job.attempt,
                    steps,
                )
            )
        calls = self._encode(recorded, rows, self._origin_s()) if recorded else []
        return [*calls, (unrecorded, b"")] if unrecorded else calls

    def _encode_steps(self, job: ActiveJob, *, has_secrets: bool, has_values: bool) -> bytes | None:
        """Encode a job's steps and its last progress report, if it has either."""
        steps, max_bytes = None, self._max_value_bytes
        if (journal := job.find(RecordedSteps)) and journal.records:
            # A job often returns the value of one of its steps. If the result may not be recorded, `has_values`
            # therefore leaves out the values of the steps too.
            records, has_checkpoint = list(journal.records.values()), job.checkpoint_data is not None
            if has_secrets:
                records = [hide_in_record(record, job.secrets) for record in records]
            steps = encode_journal(records, max_bytes=max_bytes, has_values=has_values, has_checkpoint=has_checkpoint)
        return add_report(steps, job.last_report) if has_values and 0 < len(job.last_report) <= max_bytes else steps

    def _without_secrets(
        self, job: ActiveJob, payload: bytes | None, result: bytes | None
    ) -> tuple[bytes | None, bytes | None]:
        """Remove a job's secrets. A result that quotes one is left out, because a caller must not get it altered."""
        secrets, declared = job.secrets, job.request.definition.secret_paths if job.request else ()
        in_result = bool(result and secrets and quotes_secret(result, secrets))
        payload = payload and remove_secrets(payload, declared, secrets, in_result=in_result)
        return payload if payload and len(payload) <= self._max_value_bytes else None, None if in_result else result

    def failures(self, job: ActiveJob, error: str) -> bytes | None:
        """Return the job's failed attempts including this one, or None if they are not to be recorded."""
        # The new list replaces the stored one. After the first claim (token 1), the earlier failures must therefore
        # have been loaded, or they would be lost.
        is_loaded = job.token == 1 or job.earlier.failures is not None
        if not (self._is_enabled and is_loaded and (job.request is None or job.request.definition.history)):
            return None
        origin_s, finished = self._origin_s(), job.finished_at or SYSTEM_CLOCK.monotonic()
        started_s, finished_s = origin_s + (job.started_at or finished), origin_s + finished
        return add_failure(job.earlier.failures, StoredAttempt(job.attempt, self._worker, started_s, finished_s, error))

    def _encode[A: _Ack](
        self, acks: list[A], rows: Sequence[StoredCompletion], origin_s: float
    ) -> list[tuple[list[A], bytes]]:
        """Encode the records as one batch, or halve them until each part is within the limits of a batch."""
        if len(rows) <= self._max_batch_jobs:
            records = encode_batch((self._worker, origin_s, rows))
            if len(records) <= self._max_batch_bytes or len(rows) == 1:
                return [(acks, records)]
        half = len(rows) // 2
        return self._encode(acks[:half], rows[:half], origin_s) + self._encode(acks[half:], rows[half:], origin_s)

    def _origin_s(self) -> float:
        """Return the Unix time at which the monotonic clock was zero."""
        return self._clock.unix_ms() / 1000 - SYSTEM_CLOCK.monotonic()


def report_ttl_ms(job: ActiveJob, completion: Completion) -> int:
    """Return how long a completed job keeps its last progress report, with a result that may be empty, or else 0."""
    return (completion.result_ttl_ms if job.request is None else job.request.definition.keep_ms) or 0


def _lists_secrets(job: ActiveJob) -> bool:
    """Return whether the job of a raw handler has an envelope that lists secrets."""
    return job.payload is not None and job.payload.find(b"secrets") >= 0 and bool(job.secrets)


class _Results(Struct):
    """Results and receipts of one task that have yet to be indexed. `names` holds job ids and id prefixes."""

    names: dict[str, None] = field(default_factory=dict)
    size: int = 0
    expires_at_ms: int = 0


class StorageMeter:
    """Estimates what one worker's finished jobs leave on the server, and lists their results for the index.

    Args:
        on_index_due: Called when `take_index_calls` has enough to send.
        on_check_due: Asks for a check of the memory budget, because `written_bytes` has reached `check_at_bytes`.
    """

    def __init__(self, on_index_due: Callable[[], None], on_check_due: Callable[[], None]) -> None:
        self._on_index_due = on_index_due
        self._on_check_due = on_check_due
        self._results: dict[tuple[QueueKeys, str], _Results] = {}
        self._unsent = deque[Call[int]](maxlen=_MAX_UNSENT_CALLS)
        self.unindexed_bytes = 0
        self.written_bytes = 0
        self.check_at_bytes: float = INDEX_AFTER_BYTES

    def record_completed(self, keys: QueueKeys, jobs: Sequence[ActiveJob]) -> None:
        """Count what the completion of jobs has stored."""
        now_ms, stored, recorded = SYSTEM_CLOCK.monotonic_ms(), 0, 0
        for task, group in groupby(jobs, attrgetter("task_name")):
            results = self._results.pop((keys, task), None) or _Results()
            for job in group:
                action = job.action
                if job.last_report and type(action) is Completion and (ttl_ms := report_ttl_ms(job, action)):
                    name, size = str(job.job_id), len(action.result or b"") + len(job.last_report)
                elif type(action) is Completion and action.result is not None and action.result_ttl_ms:
                    name, size, ttl_ms = str(job.job_id), len(action.result), action.result_ttl_ms
                else:
                    name, size, ttl_ms = str(job.job_id)[:_RECEIPT_PREFIX_LENGTH], _RECEIPT_BYTES, DEFAULT_RESULT_TTL_MS
                if name not in results.names:
                    if len(results.names) == _MAX_NAMES or results.size >= _FULL_ENTRY_BYTES:
                        self._seal(keys, task, results)
                        results = _Results()
                    results.names[name] = None
                    size += _KEY_BYTES
                results.size += size
                results.expires_at_ms = max(results.expires_at_ms, now_ms + ttl_ms)
                stored += size
                recorded += len(job.payload or b"") + _KEY_BYTES
            self._results[keys, task] = results
        self.unindexed_bytes += stored
        if self.unindexed_bytes >= INDEX_AFTER_BYTES:
            self._on_index_due()
        self.count_written(stored + recorded)

    def record_dead(self, job: ActiveJob) -> None:
        """Count a job that has been dead-lettered."""
        self.count_written(len(job.payload or b"") + _DEAD_BYTES)

    def take_index_calls(self) -> list[Call[int]]:
        """Return the calls that add to the index what has been counted since this method was last called."""
        for (keys, task), results in self._results.items():
            self._seal(keys, task, results)
        calls, self._results, self.unindexed_bytes = list(self._unsent), {}, 0
        self._unsent.clear()
        return calls

    def count_written(self, size: int) -> None:
        """Count bytes that have been stored."""
        self.written_bytes += size
        if self.written_bytes >= self.check_at_bytes:
            self._on_check_due()

    def _seal(self, keys: QueueKeys, task: str, results: _Results) -> None:
        """Queue the call that adds a group of results to the index, unless all of them have expired."""
        if (ttl_ms := results.expires_at_ms - SYSTEM_CLOCK.monotonic_ms()) > 0:
            self._unsent.append(index_results(keys, task, results.names, size=results.size, ttl_ms=ttl_ms))
