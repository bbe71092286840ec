"""Payload size limits and batching.

A script blocks the server while it runs, so batches are limited in items and in bytes. Managed servers also limit
the number of arguments.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, cast

from echomq._utils.errors import not_bytes_error
from echomq.errors import EchoMQError, PayloadTooLargeError, QueueFullError

MAX_PAYLOAD_BYTES: Final = 1024 * 1024
"""The default size limit of a payload, result or log line."""

MAX_NODES: Final = 999_999
"""The maximum number of nodes in a workflow, including joins. Stored indexes have six digits."""

MAX_BATCH_SIZE: Final = 1000
"""The maximum number of items that one script call may process."""

MAX_BATCH_BYTES: Final = 4 * 1024 * 1024
"""The maximum total payload size of a batch. A single larger item is sent on its own."""

MAX_REQUEST_ARGS: Final = 3999
"""The maximum number of arguments in a request. This limit of ElastiCache Serverless is applied to every server."""

MAX_BATCH_ARGS: Final = 3900
"""The maximum number of arguments for a batch's items. It leaves room for the command, keys and fixed arguments."""

PIPELINE_SIZE: Final = 16
"""Batch calls per round trip: enough to hide latency, few enough to keep buffers small."""


def check_size(name: str, value: bytes, limit_bytes: int) -> None:
    """Raise `ValidationError` if `value` is not bytes, or `PayloadTooLargeError` if it is too large."""
    if not isinstance(value, bytes):
        raise not_bytes_error(name, value)
    if len(value) > limit_bytes:
        raise PayloadTooLargeError(name, len(value), limit_bytes)


def check_sizes(name: str, values: Sequence[bytes], limit_bytes: int) -> None:
    """Apply `check_size` to many values, with a fast path for when all are valid."""
    if {*map(type, values)} - {bytes} or max(map(len, values), default=0) > limit_bytes:
        for value in values:
            check_size(name, value, limit_bytes)


def max_batch_size(args_per_item: int) -> int:
    """Return how many items fit in one request."""
    return min(MAX_BATCH_SIZE, MAX_BATCH_ARGS // args_per_item)


def split_batches[Item](
    items: Sequence[Item], size_of: Callable[[Item], int], *, args_per_item: int = 1
) -> Iterator[Sequence[Item]]:
    """Split items into consecutive batches of at most 1000 items, 4 MiB and `MAX_BATCH_ARGS` arguments."""
    start, max_size = 0, max_batch_size(args_per_item)
    while start < len(items):
        batch = items[start : start + max_size]
        if sum(map(size_of, batch)) > MAX_BATCH_BYTES:
            batch = batch[: _count_fitting(batch, size_of)]
        yield batch
        start += len(batch)


def select_batch_error(results: Sequence[object]) -> EchoMQError | None:
    """Return the error to report for a list of batch results, preferring one whose outcome is unknown."""
    errors = [result for result in results if isinstance(result, EchoMQError)]
    # Report `QueueFullError` last. The caller may react to it by waiting for room, which would not fix another error.
    errors.sort(key=lambda error: isinstance(error, QueueFullError))
    return next((error for error in errors if error.is_outcome_unknown), errors[0]) if errors else None


def verdicts_or_raise[Item](results: Sequence[Item | EchoMQError]) -> list[Item]:
    """Return the verdicts of a pipeline, or raise its first error."""
    for result in results:
        if isinstance(result, EchoMQError):
            raise result
    return cast("list[Item]", results)


def _count_fitting[Item](items: Sequence[Item], size_of: Callable[[Item], int]) -> int:
    """Return how many leading items of an oversized batch fit the byte limit (at least one)."""
    size_bytes = 0
    for count, item in enumerate(items):
        size_bytes += size_of(item)
        if count and size_bytes > MAX_BATCH_BYTES:
            return count
    return 1
