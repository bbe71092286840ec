"""Argument validation shared by the functions that build server calls, in each folder's `calls.py`.

Invalid values raise a `ValidationError` subclass before anything is sent. Some checks also return the value as a script
expects it, where an empty string means that the value is not set.
"""

import re
from collections.abc import Sequence
from typing import Final

from echomq._utils.errors import not_bytes_error
from echomq._utils.validation import MAX_SAFE_INTEGER, check_number, to_plain_number
from echomq.errors import InvalidNameError, InvalidOptionError, PayloadTooLargeError
from echomq.protocol.call import Arg
from echomq.protocol.records import Token
from echomq.protocol.sizes import MAX_BATCH_SIZE

MAX_TIMESTAMP_MS = 10**14
"""The latest time for evaluating cron expressions: the year 5138, well within the range of `datetime`."""

MAX_ATTEMPTS_LIMIT = 10**15 - 1
"""The largest attempt limit. Stored counters have at most 15 digits."""

MAX_LEASE_MS = 7 * 24 * 3600 * 1000
"""The longest lease: one week. A crashed worker's jobs are only recovered when their leases expire."""

MAX_PAUSE_MS = 365 * 24 * 3600 * 1000
"""The longest timed pause: one year."""

MAX_PROGRESS_BYTES = 4 * 1024
"""Progress is kept small because the script scans it and publishes it to every subscriber."""

MAX_PROGRESS_DATA_BYTES = 4_000
"""Leaves room in a report for any fraction, and for a message that has been cut."""

MAX_CHECKPOINT_BYTES = 64 * 1024
"""Checkpoints are kept small because workers read them in batches."""

MAX_CONCURRENCY_LIMIT = 10**15 - 1
"""The largest concurrency limit of a lane or queue. Stored counters have at most 15 digits."""

MAX_LANE_WEIGHT = 1000
"""The largest lane weight, so that a turn of `gwclaim` fits into one batch."""

MAX_PRIORITY = 100
"""The highest job priority. The lowest is its negative."""

_MAX_CURSOR_DIGITS = 20
_MAX_STEP_NAME_LENGTH = 200

_SIGNAL_NAME: Final = re.compile(r"[\w.@+:/=-]{1,128}")
_TIMEKEEPER_PATTERN: Final = re.compile(r"[!-~]{1,64}")


def truncate_utf8(name: str, text: str, max_bytes: int) -> bytes:
    """Encode a string as at most `max_bytes` of UTF-8 without splitting a character. Lone surrogates become `?`."""
    if not isinstance(text, str):
        raise InvalidOptionError(name, text, "a string")
    raw = str(text).encode("utf-8", "replace")  # a str subclass may override encode()
    return raw if len(raw) <= max_bytes else raw[:max_bytes].decode("utf-8", "ignore").encode()


def check_bytes(name: str, value: bytes) -> bytes:
    """Validate that a value is bytes."""
    if not isinstance(value, bytes):
        raise not_bytes_error(name, value)
    return value


def check_progress(value: bytes) -> bytes:
    """Validate the type and size of a progress value."""
    if len(check_bytes("progress", value)) > MAX_PROGRESS_BYTES:
        raise PayloadTooLargeError("progress", len(value), MAX_PROGRESS_BYTES)
    return value


def check_checkpoint(value: bytes) -> bytes:
    """Validate the type and size of a checkpoint."""
    if len(check_bytes("checkpoint", value)) > MAX_CHECKPOINT_BYTES:
        raise PayloadTooLargeError("checkpoint", len(value), MAX_CHECKPOINT_BYTES)
    return value


def check_step_name(name: str) -> str:
    """Validate the name of a durable step."""
    if not isinstance(name, str) or not 1 <= len(name) <= _MAX_STEP_NAME_LENGTH or not name.isprintable():
        raise InvalidNameError(
            "step name", name, f"1 to {_MAX_STEP_NAME_LENGTH} printable characters, such as 'charge'"
        )
    return name


def check_signal_name(name: str) -> str:
    """Return a valid signal name, or raise `InvalidNameError`."""
    if not isinstance(name, str) or _SIGNAL_NAME.fullmatch(name) is None:
        raise InvalidNameError("signal name", name, "1 to 128 letters, digits and . _ @ + - : / =, such as 'approved'")
    return name


def check_max_attempts(max_attempts: int) -> int:
    """Validate a job's own attempt limit."""
    if type(max_attempts) is int and 1 <= max_attempts <= MAX_ATTEMPTS_LIMIT:  # fast path: runs on every enqueue
        return max_attempts
    return check_number("max_attempts", max_attempts, minimum=1, maximum=MAX_ATTEMPTS_LIMIT)


def check_priority(priority: int) -> int:
    """Validate a job's priority."""
    if type(priority) is not int:
        priority = to_plain_number(priority)
    if not isinstance(priority, int) or isinstance(priority, bool) or abs(priority) > MAX_PRIORITY:
        expected = f"an integer from {-MAX_PRIORITY} to {MAX_PRIORITY} (higher runs first, and the default is 0)"
        raise InvalidOptionError("priority", priority, expected)
    return int(priority)  # An IntEnum member becomes a plain integer.


def check_concurrency_limit(scope: str, limit: int | None) -> bytes | int:
    """Validate and encode the concurrency limit of a lane or queue (the `scope`). None means no limit."""
    if limit is None:
        return b""
    limit = to_plain_number(limit)
    if not isinstance(limit, int) or isinstance(limit, bool) or not 1 <= limit <= MAX_CONCURRENCY_LIMIT:
        expected = f"None or an integer from 1 to {MAX_CONCURRENCY_LIMIT} (to stop a {scope}, pause it)"
        raise InvalidOptionError(f"{scope} concurrency limit", limit, expected)
    return limit


def check_weight(weight: int | None) -> bytes | int:
    """Validate and encode a lane weight. None restores the default."""
    return b"" if weight is None else check_number("weight", weight, minimum=1, maximum=MAX_LANE_WEIGHT)


def check_token(token: int) -> bytes | int:
    """Validate a fencing token, and return it as an argument."""
    if not isinstance(token, int) or isinstance(token, bool) or not 1 <= token <= MAX_SAFE_INTEGER:
        raise InvalidOptionError("token", token, "the positive integer returned by the claim")
    return token.encode() if isinstance(token, Token) and token.claim_id else int(token)


def check_due(*, delay_ms: int | None, at_ms: int | None) -> tuple[bytes, int]:
    """Validate that exactly one of a delay and a timestamp is given, and return the `mode` and `value` arguments."""
    if (delay_ms is None) == (at_ms is None):
        raise InvalidOptionError("exactly one of delay_ms and at_ms", (delay_ms, at_ms), "set")
    if delay_ms is not None:
        return b"in", check_number("delay_ms", delay_ms)
    assert at_ms is not None
    return b"at", check_number("at_ms", at_ms)


def check_limit(limit: int) -> int:
    """Validate the maximum number of items for one call."""
    return check_number("limit", limit, minimum=1, maximum=MAX_BATCH_SIZE)


def check_lease(lease_ms: int) -> int:
    """Validate a lease duration."""
    return check_number("lease_ms", lease_ms, minimum=1, maximum=MAX_LEASE_MS)


def check_batch(name: str, items: Sequence[object]) -> None:
    """Validate the number of items in a batch."""
    if not 1 <= len(items) <= MAX_BATCH_SIZE:
        raise InvalidOptionError(f"the number of {name}", len(items), f"from 1 to {MAX_BATCH_SIZE} per call")


def check_cursor(cursor: str | None) -> bytes:
    """Validate and encode a SCAN cursor. None starts a new scan."""
    if cursor is None:
        return b"0"
    if not isinstance(cursor, str) or not cursor.isascii() or not cursor.isdigit() or len(cursor) > _MAX_CURSOR_DIGITS:
        raise InvalidOptionError("cursor", cursor, "None or the cursor of the previous batch")
    return cursor.encode()


def check_timekeeper(name: str | None) -> bytes:
    """Validate and encode the optional name under which an idle worker offers to wake up for the next due job."""
    if name is None:
        return b""
    if not isinstance(name, str) or _TIMEKEEPER_PATTERN.fullmatch(name) is None:
        raise InvalidOptionError("timekeeper", name, "None or 1 to 64 printable ASCII characters without spaces")
    return name.encode()


def with_checked_time(args: Sequence[Arg], checked_ms: int | None) -> Sequence[Arg]:
    """Add the time from `check_clock`, if any, to the arguments of a transition that deletes by age.

    The script does nothing if that check is over 10 seconds old. Otherwise a jump of the server's clock since the check
    could make it delete data too early.
    """
    return args if checked_ms is None else (*args, check_number("checked_ms", checked_ms))
