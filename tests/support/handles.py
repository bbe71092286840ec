"""Look inside job handles."""

from typing import Any

from echomq import JobHandle


def shard_of(handle: JobHandle[Any]) -> int:
    """Return the shard that a job was just sent to."""
    assert handle.routed_to is not None
    return handle.routed_to.shard
