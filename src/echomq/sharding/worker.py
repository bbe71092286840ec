"""Which shards a worker consumes."""

from collections.abc import Collection
from typing import Final

from echomq.app import EchoMQ, state_of
from echomq.engine.worker.fetch.slots import MAX_WORKER_SHARDS
from echomq.errors import InvalidOptionError

_MAX_SHARD_POLL_SCALE: Final = 6


def list_shards(app: EchoMQ, queues: Collection[str]) -> list[tuple[str, int]]:
    """Return the queue name and index of every shard. A queue that is not sharded has one.

    Raises:
        InvalidOptionError: There are too many for one worker, or the app declares no shard counts.
    """
    shards = [(queue, shard) for queue in queues for shard in range(state_of(app).shard_count(queue))]
    if len(shards) > MAX_WORKER_SHARDS:
        expected = f"a list of queues that have at most {MAX_WORKER_SHARDS} shards in total"
        raise InvalidOptionError("queues", list(queues), expected, hint="Divide the queues among several workers.")
    return shards


def poll_scale(app: EchoMQ, queues: Collection[str]) -> int:
    """Return the factor for `poll_interval`, which offsets the idle load of polling each queue and shard separately."""
    return max(len(queues), min(len(list_shards(app, queues)), _MAX_SHARD_POLL_SCALE))
