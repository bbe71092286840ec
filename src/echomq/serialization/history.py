"""Encode the history: the records of completed jobs and failed attempts that the dashboard and the CLI show.

A job is deleted from its queue when it completes, so the history keeps a summary. A worker stores the jobs that it
acknowledges together as one *batch*, the msgpack array `[worker, time, [job, ...]]`. Each job is a `StoredCompletion`.

Two parts of a job's entry are compressed lists: its failed attempts, and its *journal*. The journal has a `Record` for
each durable step (a call whose result the job has saved) and each signal (a value that was sent to the job). Both are
zlib-compressed msgpack arrays, whose items are the fields of a `StoredAttempt` or a `Record` in order. A worker keeps
the failed attempts in the row's field `failures`, and copies them here when the job completes.

In a `StoredCompletion`, the id is binary, the start may be nil, and the attempt is the token minus the row's
`unstarted_claims`. protocol/results/__init__.py describes the index of the batches.

If a job has secret arguments or credentials, the worker writes `[redacted]` in their place in the payload and the
journal, and leaves out a result that quotes one. The envelope's `v` becomes 2147483647, so that no worker runs a copy
of the payload. Its `withheld` lists what tools must hide because it may quote a secret: `output`, and possibly
`result`.
"""

import re
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from echomq._redaction import REDACTED, SecretValues
from echomq.errors import DecodeError
from echomq.protocol.ids import JobId
from echomq.protocol.results.calls import MAX_FAILURES_BYTES
from echomq.protocol.results.records import HistoryBatch
from echomq.protocol.steps.records import Journal, Record, RecordKind
from echomq.serialization.encryption import Keyring
from echomq.serialization.envelope import (
    decrypt_payload,
)
from echomq.serialization.results import decode_stored_result

MAX_SHOWN_STEPS: Final = 100
"""How many of a job's latest steps and signals are listed, and kept in the history."""

NO_JOURNAL: Final = b"x\x01\x9b\x00\x00\x00\x91\x00\x91"
"""A compressed empty list, which precedes the progress report of a job without steps."""

_MAX_STEP_VALUE_BYTES: Final = 1024
_MAX_FAILURES: Final = 25
_MAX_ERROR_BYTES: Final = 12 * 1024  # One error always fits the limit, even if it does not compress.
_MAX_UNCOMPRESSED_BYTES: Final = 1024 * 1024
_CHECKPOINT_MARKER: Final = Record(name="", number=0, kind=RecordKind.CHECKPOINT, saved_at_ms=0, due_ms=0, value=b"")


class StoredAttempt(NamedTuple):
    """An attempt as it is stored. Times are Unix seconds.

    `worker` is `<host>:<pid>[ <release label>][<tab><name>]`. If it is empty, the attempt was lost in a crash, and only
    its number is known.
    """

    number: int
    worker: str
    started_s: float
    finished_s: float
    error: str | None


class CompletedJob(NamedTuple):
    """A job of the history. Its `bytes` fields are still encoded, so that a search can skip it cheaply."""

    task: str
    lane: str | None
    payload: bytes | None
    result: bytes | None
    failures: bytes | None
    last: StoredAttempt
    steps: bytes | None


StoredCompletion = tuple[
    bytes, int, str, str | None, bytes | None, bytes | None, float | None, float, bytes | None, int, bytes | None
]
"""Id, token, task, lane, payload, result, start, end, failures, attempt and steps. Workers build one for every job."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_batch: Final = msgspec.msgpack.Decoder(tuple[str, float, list[StoredCompletion]]).decode
_decode_records: Final = msgspec.msgpack.Decoder(list[Record]).decode
_decode_attempts: Final = msgspec.msgpack.Decoder(list[StoredAttempt]).decode

encode_batch: Final[Callable[[tuple[str, float, Sequence[StoredCompletion]]], bytes]] = _encode
"""Encodes a batch: the worker, a Unix time, and the completed jobs, whose times are seconds since that Unix time."""


def decrypt_batch(keyring: Keyring, records: bytes) -> bytes:
    """Decrypt the payloads, results, failures and steps of a batch, as far as the keys allow."""

    def decrypt(job: StoredCompletion) -> StoredCompletion:
        job_id, token, task, lane, payload, result, started_s, finished_s, failures, attempt, steps = job
        payload = payload and decrypt_payload(keyring, payload, job_id)
        result = result and keyring.decrypt(result, b"result", job_id)
        failures = failures and keyring.decrypt(failures, b"failures", job_id)
        steps = steps and keyring.decrypt(steps, b"steps", job_id)
        return job_id, token, task, lane, payload, result, started_s, finished_s, failures, attempt, steps

    worker, origin_s, jobs = _decode_batch(records)
    return encode_batch((worker, origin_s, [*map(decrypt, jobs)]))


def filter_batch(records: bytes, job_ids: Container[bytes]) -> bytes:
    """Return a batch with only these jobs, whose values stay as they are. A batch in an unknown format is unchanged."""
    with suppress(msgspec.DecodeError, ValueError):
        worker, origin_s, jobs = _decode_batch(records)
        if len(kept := [job for job in jobs if job[0] in job_ids]) < len(jobs):
            return encode_batch((worker, origin_s, kept))
    return records


def decode_completions(batch: HistoryBatch) -> Iterator[tuple[JobId, CompletedJob]]:
    """Yield the jobs of a batch, newest first. A batch in an unknown format is empty."""
    try:
        worker, origin_s, jobs = _decode_batch(batch.records)
    except msgspec.DecodeError, ValueError:
        return
    # If two attempts of a job share a batch, the server can only have accepted the later attempt. Sorting by fencing
    # token (`job[1]`) makes that attempt the one that is kept for the job's id (`job[0]`).
    by_id = {job[0]: job for job in sorted(jobs, key=lambda job: job[1])}
    for job_id in reversed(batch.job_ids):
        if (job := by_id.get(job_id.encode())) is not None:
            _, _, task, lane, payload, result, started_s, finished_s, failures, attempt, steps = job
            last = StoredAttempt(attempt, worker, origin_s + (started_s or finished_s), origin_s + finished_s, None)
            yield job_id, CompletedJob(task, lane, payload, result, failures, last, steps)


def encode_journal(
    records: Iterable[Record], *, max_bytes: int, has_values: bool, has_checkpoint: bool = False
) -> bytes:
    """Encode as many of a job's latest records as fit in `max_bytes`, without their large values.

    An operator can run a completed job again from one of its steps, which needs the earlier results. Such a rerun has
    to know what was left out here. A job's steps are numbered from 1 (`Record.number`), so a missing record leaves a
    gap in the numbers. A missing value is empty.

    Args:
        records: The job's steps and signals.
        max_bytes: The size limit after compression. The oldest records are dropped until the rest fit.
        has_values: Whether the history may keep the job's result. If not, the values of steps and signals are left out
            too, because a job often returns one of them.
        has_checkpoint: Whether the job has saved a checkpoint. Only that fact is recorded, in a record without a value.
    """

    def shorten(record: Record) -> Record:
        # A cursor is the position of a resumable loop. An empty cursor would mean that the loop has ended, so store a
        # placeholder instead.
        if record.kind is RecordKind.CURSOR and record.value:
            return msgspec.structs.replace(record, value=b"null")
        # A `RECEIVED` record is a finished wait for a signal. Its value is only the name of the `SIGNAL` record that
        # has the signal's data, so it is kept even without `has_values`.
        may_keep_value = has_values or record.kind is RecordKind.RECEIVED
        # The kinds that are not `is_listed` are details of another record, such as the keys of a loop's finished items.
        if may_keep_value and len(record.value) <= _MAX_STEP_VALUE_BYTES and record.kind.is_listed:
            return record
        return msgspec.structs.replace(record, value=b"")

    kept = [*map(shorten, sorted(records, key=lambda record: record.saved_at_ms)[-MAX_SHOWN_STEPS:])]
    if has_checkpoint:
        kept.append(_CHECKPOINT_MARKER)
    while len(encoded := zlib.compress(_encode(kept), 1)) > max_bytes:
        del kept[: 1 + len(kept) // 4]
    return encoded


def quotes_secret(encoded: bytes, secrets: SecretValues) -> bool:
    """Return whether a stored result contains a secret, or is too large to search."""
    try:
        value = decode_stored_result(encoded)
    except DecodeError:
        return True
    return bool(secrets.hide(value) != value)


def hide_in_record(record: Record, secrets: SecretValues) -> Record:
    """Return a step or a signal without the secrets in its name and its value."""
    value = record.value
    if len(value) <= _MAX_STEP_VALUE_BYTES:  # `encode_journal` leaves out a larger one.
        try:
            if (hidden := secrets.hide(decoded := decode_stored_result(value))) != decoded:
                value = msgspec.json.encode(hidden, enc_hook=str)
        except DecodeError, TypeError, ValueError, OverflowError:  # Some kinds of record hold plain text.
            value = value if secrets.hide(text := value.decode(errors="replace")) == text else REDACTED.encode()
    return msgspec.structs.replace(
        record, name=secrets.hide(record.name), place=secrets.hide(record.place), value=value
    )


def decode_journal(encoded: bytes | None) -> Journal:
    """Decode the result of `encode_journal`. Anything else is empty."""
    records = _decode_compressed(encoded, _decode_records)
    signals = tuple(record for record in records if record.kind is RecordKind.SIGNAL)
    return Journal(steps=tuple(record for record in records if record.kind is not RecordKind.SIGNAL), signals=signals)


def add_report(journal: bytes | None, report: bytes) -> bytes:
    """Append a job's last progress report to its encoded journal.

    A job's entry has a fixed number of items, but readers that know no reports ignore what follows a compressed list.
    """
    return (journal or NO_JOURNAL) + report


def find_report(journal: bytes | None) -> bytes | None:
    """Return what `add_report` has appended, if anything."""
    decompressor = zlib.decompressobj()
    with suppress(zlib.error):
        decompressor.decompress(journal or b"", _MAX_UNCOMPRESSED_BYTES)
    return decompressor.unused_data or None


def add_failure(failures: bytes | None, attempt: StoredAttempt) -> bytes:
    """Add a failed attempt to the encoded earlier ones, dropping the oldest if necessary.

    Retries usually repeat the same traceback, so the compressed list is barely larger than one error.
    """
    error = (attempt.error or "").encode("utf-8", "replace")[:_MAX_ERROR_BYTES].decode("utf-8", "ignore")
    attempts = [*decode_failures(failures), attempt._replace(error=error)][-_MAX_FAILURES:]
    while len(encoded := zlib.compress(_encode(attempts))) > MAX_FAILURES_BYTES:
        del attempts[0]
    return encoded


def add_lost_attempts(failures: bytes, lost: bytes | None) -> bytes:
    """Add the attempts that ended in a crash to a job's encoded failures, unless they are recorded already.

    No worker was left to report such an attempt, so the server lists its number in the job's `lost` field.
    """
    if lost:
        recorded = {attempt.number for attempt in decode_failures(failures)}
        for number in sorted({*map(int, re.findall(rb"[0-9]{1,15}", lost))} - recorded):
            failures = add_failure(failures, StoredAttempt(number, "", 0, 0, None))
    return failures


def decode_failures(failures: bytes | None) -> list[StoredAttempt]:
    """Decode the result of `add_failure`. Anything else is empty."""
    return _decode_compressed(failures, _decode_attempts)


def _decode_compressed[T](encoded: bytes | None, decode: Callable[[bytes], list[T]]) -> list[T]:
    if encoded:
        with suppress(zlib.error, msgspec.DecodeError, ValueError):
            return decode(zlib.decompressobj().decompress(encoded, _MAX_UNCOMPRESSED_BYTES))
    return []
