"""Builds the history records that accompany acknowledgements. Nothing here performs I/O."""

import os
import socket
from collections.abc import Sequence
from typing import Final, Protocol, TypeVar

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.validation import to_ms
from echomq.engine.tasks.definition import DEFAULT_RESULT_TTL_MS
from echomq.engine.worker.job import ActiveJob
from echomq.history.record import (
    HistoryOptions,
    StoredAttempt,
    StoredCompletion,
    add_failure,
    encode_batch,
    encode_journal,
)
from echomq.protocol.ack.records import Retention
from echomq.serialization.encryption import Keyring
from echomq.serialization.envelope import encrypt_payload, replace_secrets

_MAX_VALUE_BYTES: Final = 64 * 1024
_MAX_BATCH_BYTES: Final = 1024 * 1024
# The server drops whole batches, so each may only be a small part of the history.
_MIN_BATCHES: Final = 8


class _Ack(Protocol):
    job: ActiveJob

    @property
    def action(self) -> object: ...


A = TypeVar("A", bound=_Ack)


class HistoryWriter:
    """Encodes the completed and failed attempts of one worker.

    Args:
        options: The limits of the history, or None if it is disabled. Receipts are written either way.
        clock: Source of wall-clock time.
        keyring: Encrypts the data of completed jobs.
        release: The worker's release label.

    Attributes:
        retention: The limits to send with each batch.
    """

    def __init__(
        self, options: HistoryOptions | None, clock: Clock, keyring: Keyring, release: str | None = None
    ) -> None:
        self._is_enabled = options is not None
        self._clock = clock
        self._keyring = keyring
        self._worker = f"{socket.gethostname()}:{os.getpid()} {release or ''}".rstrip()
        options = options or HistoryOptions()
        self._max_batch_jobs = max(1, options.max_jobs // _MIN_BATCHES)
        self._max_batch_bytes = min(_MAX_BATCH_BYTES, options.max_bytes // _MIN_BATCHES)
        self._max_value_bytes = min(_MAX_VALUE_BYTES, self._max_batch_bytes)
        self.retention = Retention(
            receipt_ttl_ms=DEFAULT_RESULT_TTL_MS,
            max_jobs=options.max_jobs,
            max_bytes=options.max_bytes,
            max_age_ms=to_ms("max_age", options.max_age),
        )

    def pack(self, acks: list[A]) -> list[tuple[list[A], bytes]]:
        """Divide completions into calls, normally one, and return the `records` argument of each."""
        if not self._is_enabled:
            return [(acks, b"")]
        recorded: list[A] = []
        unrecorded: list[A] = []
        rows: list[StoredCompletion] = []
        max_bytes, now = self._max_value_bytes, SYSTEM_CLOCK.monotonic()
        for ack in acks:
            job = ack.job
            mode = _history_mode(job)
            if not mode:
                unrecorded.append(ack)
                continue
            payload, result = job.payload, getattr(ack.action, "result", None)
            if mode is not True or (payload is not None and len(payload) > max_bytes):
                payload = None
            elif payload and (request := job.request) and (paths := request.definition.secret_paths):
                listed = request.envelope.secrets or ()
                if listed != paths:  # The producer did not know them.
                    payload = replace_secrets(payload, sorted({*paths, *listed}))
            if result is not None and (mode is not True or len(result) > max_bytes or not _stores_result(job)):
                result = None
            steps = None
            if job.records:
                has_values = mode is True and _stores_result(job)  # The result is often that of a step.
                steps = encode_journal(list(job.records.values()), max_bytes=max_bytes, has_values=has_values)
            failures = job.earlier.failures
            if (keyring := self._keyring).encrypts:
                plain, stored = job.ciphertext or (None, None)
                payload = payload and (stored if payload is plain else encrypt_payload(keyring, payload))
                result, failures, steps = (value and keyring.encrypt(value) for value in (result, failures, steps))
            recorded.append(ack)
            rows.append(
                (
                    job.job_id.encode(),
                    job.token,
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

    def failures(self, job: ActiveJob, error: str) -> bytes | None:
        """Return the job's failed attempts including this one, or None if they are not to be recorded."""
        is_loaded = job.token == 1 or job.earlier.failures is not None
        if not (self._is_enabled and is_loaded and _history_mode(job)):
            return None
        origin_s, finished = self._origin_s(), job.finished_at or SYSTEM_CLOCK.monotonic()
        started_s, finished_s = origin_s + (job.started_at or finished), origin_s + finished
        return add_failure(job.earlier.failures, StoredAttempt(job.attempt, self._worker, started_s, finished_s, error))

    def _encode(self, acks: list[A], rows: Sequence[StoredCompletion], origin_s: float) -> list[tuple[list[A], bytes]]:
        if len(rows) <= self._max_batch_jobs:
            records = encode_batch(self._worker, origin_s, rows)
            if len(records) <= self._max_batch_bytes or len(rows) == 1:
                return [(acks, records)]
        half = len(rows) // 2
        return self._encode(acks[:half], rows[:half], origin_s) + self._encode(acks[half:], rows[half:], origin_s)

    def _origin_s(self) -> float:
        """Return the Unix time at which the monotonic clock was zero."""
        return self._clock.unix_ms() / 1000 - SYSTEM_CLOCK.monotonic()


def _history_mode(job: ActiveJob) -> bool | str:
    return True if job.request is None else job.request.definition.history


def _stores_result(job: ActiveJob) -> bool:
    return job.request is not None and job.request.definition.result_ttl_ms is not None
