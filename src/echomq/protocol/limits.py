"""Payload bytes and their limit.

The protocol carries opaque bytes. What fits is decided here, before anything is sent.

Cuts long lists into steps that a server can do without keeping others waiting, and judges how these went.

A script blocks the server while it runs, so a step is bounded twice: in items, and in bytes that it has to copy.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar

from echomq.errors import EchoMQError, InvalidPayloadError, OutcomeUnknownError, PayloadTooLargeError, ProtocolError

__all__ = [
    "MAX_BATCH_BYTES",
    "MAX_BATCH_SIZE",
    "MAX_PAYLOAD_BYTES",
    "check_size",
    "check_sizes",
    "is_outcome_unknown",
    "select_batch_error",
    "split_batches",
]


MAX_PAYLOAD_BYTES: Final = 1024 * 1024
"""The default limit of a payload, a result, a progress text or a log line, in bytes."""


def check_size(what: str, value: bytes, limit_bytes: int) -> None:
    """Raise `InvalidPayloadError` for what is not bytes and `PayloadTooLargeError` for what is over the limit."""
    if not isinstance(value, bytes):
        raise InvalidPayloadError(what, value)
    if len(value) > limit_bytes:
        raise PayloadTooLargeError(what, len(value), limit_bytes)


def check_sizes(what: str, values: Sequence[bytes], limit_bytes: int) -> None:
    """Check each of many as `check_size` does."""
    if {*map(type, values)} - {bytes} or max(map(len, values), default=0) > limit_bytes:
        for value in values:
            check_size(what, value, limit_bytes)


Item = TypeVar("Item")

MAX_BATCH_SIZE: Final = 1000
"""The most jobs, ids or lines that one call may name or ask for: the bound of every script's loop."""

MAX_BATCH_BYTES: Final = 4 * 1024 * 1024
"""The most payload bytes that one step carries; a single larger item goes alone."""


def split_batches(items: Sequence[Item], bytes_of: Callable[[Item], int]) -> Iterator[Sequence[Item]]:
    """Yield the items in order, in slices of at most 1000 items and 4 MiB."""
    start = 0
    while start < len(items):
        some = items[start : start + MAX_BATCH_SIZE]
        if sum(map(bytes_of, some)) > MAX_BATCH_BYTES:
            some = some[: _fitting(some, bytes_of)]
        yield some
        start += len(some)


def select_batch_error(answers: Sequence[object]) -> EchoMQError | None:
    """Return the first exception after which its step may have happened, else the first one, None without any."""
    failures = [answer for answer in answers if isinstance(answer, EchoMQError)]
    return next(filter(is_outcome_unknown, failures), failures[0]) if failures else None


def is_outcome_unknown(failure: EchoMQError) -> bool:
    """Say whether what failed may have happened all the same."""
    return isinstance(failure, OutcomeUnknownError | ProtocolError)


def _fitting(items: Sequence[Item], bytes_of: Callable[[Item], int]) -> int:
    """Return how many of the first items are 4 MiB at most: one at least, and not all of them."""
    size_bytes = 0
    for count, item in enumerate(items):
        size_bytes += bytes_of(item)
        if count and size_bytes > MAX_BATCH_BYTES:
            return count
    return 1
