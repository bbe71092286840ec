"""Checks of arguments that several handles share. What fails here was never sent."""

import re
from collections.abc import Sequence
from typing import Final

from echomq._utils.validation import MAX_SAFE_INTEGER, check_number
from echomq.errors import InvalidOptionError, InvalidPayloadError, InvalidTokenError, PayloadTooLargeError
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Token

__all__ = [
    "MAX_ATTEMPTS_LIMIT",
    "MAX_CHECKPOINT_BYTES",
    "MAX_CONCURRENCY_LIMIT",
    "MAX_LANE_WEIGHT",
    "MAX_LEASE_MS",
    "MAX_PROGRESS_BYTES",
    "MAX_TIMESTAMP_MS",
    "check_batch",
    "check_bytes",
    "check_checkpoint",
    "check_concurrency_limit",
    "check_cursor",
    "check_due",
    "check_lease",
    "check_limit",
    "check_max_attempts",
    "check_progress",
    "check_token",
    "check_watcher",
    "check_weight",
    "truncate_utf8",
]

MAX_TIMESTAMP_MS = 10**14
"""The latest instant that ticks of a cron text are asked for, in ms: the year 5138, well within every calendar."""

MAX_ATTEMPTS_LIMIT = 10**15 - 1
"""The largest cap of attempts: a counter in a row has at most 15 digits (docs/wire.md, rule 1)."""

MAX_LEASE_MS = 7 * 24 * 3600 * 1000
"""The longest lease: a week, in ms. A crashed worker's job is not seen again before its lease ends."""

MAX_PROGRESS_BYTES = 4 * 1024
"""The longest progress, in bytes: every listener of the queue is sent it, and the script reads it byte by byte."""

MAX_CHECKPOINT_BYTES = 64 * 1024
"""The longest checkpoint, in bytes: it lies in the row, and a batch of a worker's reads many."""

MAX_CONCURRENCY_LIMIT = 10**15 - 1
"""The largest limit of a lane, or ceiling of a queue: counters have at most 15 digits (docs/wire.md, rule 1)."""

MAX_LANE_WEIGHT = 1000
"""The largest weight of a lane: a turn is no longer than the largest batch."""

_CURSOR_DIGITS = 20

_WATCHER: Final = re.compile(r"[!-~]{1,64}")


def truncate_utf8(what: str, words: str, most: int) -> bytes:
    """Return a text as UTF-8, cut to at most so many bytes, or raise `InvalidOptionError` for what is no text.

    What has no UTF-8 form, a lone surrogate, becomes a question mark; a character that the cut would split is left out.
    """
    if not isinstance(words, str):
        raise InvalidOptionError(what, words, "text")
    raw = str(words).encode("utf-8", "replace")  # a str of another class may lie
    return raw if len(raw) <= most else raw[:most].decode("utf-8", "ignore").encode()


def check_bytes(what: str, value: bytes) -> bytes:
    """Return the value if it is bytes, or raise `InvalidPayloadError`."""
    if not isinstance(value, bytes):
        raise InvalidPayloadError(what, value)
    return value


def check_progress(value: bytes) -> bytes:
    """Return the progress, or raise `InvalidPayloadError`, or `PayloadTooLargeError` over `MAX_PROGRESS_BYTES`."""
    if len(check_bytes("progress", value)) > MAX_PROGRESS_BYTES:
        raise PayloadTooLargeError("progress", len(value), MAX_PROGRESS_BYTES)
    return value


def check_checkpoint(value: bytes) -> bytes:
    """Return the checkpoint, or raise `InvalidPayloadError`, or `PayloadTooLargeError` over `MAX_CHECKPOINT_BYTES`."""
    if len(check_bytes("checkpoint", value)) > MAX_CHECKPOINT_BYTES:
        raise PayloadTooLargeError("checkpoint", len(value), MAX_CHECKPOINT_BYTES)
    return value


def _is_whole(value: object, least: int, most: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and least <= value <= most


def check_max_attempts(max_attempts: int) -> int:
    """Return a job's own cap of attempts, 1 to `MAX_ATTEMPTS_LIMIT`, or raise `InvalidOptionError`."""
    if type(max_attempts) is int and 1 <= max_attempts <= MAX_ATTEMPTS_LIMIT:  # the ordinary case, of each job
        return max_attempts
    return check_number("max_attempts", max_attempts, minimum=1, maximum=MAX_ATTEMPTS_LIMIT)


def check_concurrency_limit(scope: str, limit: int | None) -> bytes | int:
    """Validate and encode the concurrency limit of a lane or queue (the `scope`). None means no limit."""
    if limit is None:
        return b""
    if not _is_whole(limit, 1, MAX_CONCURRENCY_LIMIT):
        expected = f"None or an integer from 1 to {MAX_CONCURRENCY_LIMIT} (to stop a {scope}, pause it)"
        raise InvalidOptionError(f"{scope} concurrency limit", limit, expected)
    return limit


def check_weight(weight: int | None) -> bytes | int:
    """Return a lane's weight, 1 to `MAX_LANE_WEIGHT`, as it travels; None stands for none. Raises `InvalidOptionError`."""
    return b"" if weight is None else check_number("weight", weight, minimum=1, maximum=MAX_LANE_WEIGHT)


def check_token(token: int) -> Token:
    """Return the token, or raise `InvalidTokenError` for what no claim can have given."""
    if not isinstance(token, int) or isinstance(token, bool) or not 1 <= token <= MAX_SAFE_INTEGER:
        raise InvalidTokenError(token)
    return Token(token)


def check_due(*, delay_ms: int | None, at_ms: int | None) -> tuple[bytes, int]:
    """Return the mode and value of a due instant: exactly one of a delay and an absolute Unix ms, both >= 0.

    Raises `InvalidOptionError`. An instant in the past is due at once.
    """
    if (delay_ms is None) == (at_ms is None):
        raise InvalidOptionError("delay_ms and at_ms", (delay_ms, at_ms), "exactly one of the two")
    if delay_ms is not None:
        return b"in", check_number("delay_ms", delay_ms)
    assert at_ms is not None
    return b"at", check_number("at_ms", at_ms)


def check_limit(limit: int) -> int:
    """Return a bound for one call, 1 to `MAX_BATCH_SIZE`, or raise `InvalidOptionError`."""
    return check_number("limit", limit, minimum=1, maximum=MAX_BATCH_SIZE)


def check_lease(lease_ms: int) -> int:
    """Return the length of a lease in ms, 1 to `MAX_LEASE_MS`, or raise `InvalidOptionError`."""
    return check_number("lease_ms", lease_ms, minimum=1, maximum=MAX_LEASE_MS)


def check_batch(what: str, items: Sequence[object]) -> None:
    """Raise `InvalidOptionError` unless the batch has 1 to `MAX_BATCH_SIZE` items."""
    if not 1 <= len(items) <= MAX_BATCH_SIZE:
        raise InvalidOptionError(f"the number of {what}", len(items), f"1 to {MAX_BATCH_SIZE} a call")


def check_cursor(cursor: str | None) -> bytes:
    """Return a cursor of an earlier answer as it travels; None stands for the start. Raises `InvalidOptionError`."""
    if cursor is None:
        return b"0"
    if not isinstance(cursor, str) or not cursor.isascii() or not cursor.isdigit() or len(cursor) > _CURSOR_DIGITS:
        raise InvalidOptionError("cursor", cursor, "None, or the cursor of the answer before")
    return cursor.encode()


def check_watcher(name: str | None) -> bytes:
    """Return a worker's name for itself as it travels; empty for None. Raises `InvalidOptionError`."""
    if name is None:
        return b""
    if not isinstance(name, str) or _WATCHER.fullmatch(name) is None:
        raise InvalidOptionError("watcher", name, "None, or 1 to 64 printable ASCII characters without spaces")
    return name.encode()
