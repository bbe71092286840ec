"""The kinds of record that the retention budget covers, and their sizes."""

from collections import Counter
from collections.abc import Sequence
from typing import Final, Literal, Self, get_args

from msgspec import Struct

RetainedKind = Literal["history", "charts", "workflows", "output", "results", "dead"]

RETAINED_KINDS: Final[tuple[RetainedKind, ...]] = get_args(RetainedKind)
"""From the least valuable to the most."""


class QueueMemory(Struct, frozen=True):
    """An estimate of the server's memory that a queue's finished work takes.

    Attributes:
        sizes: Bytes by kind: `history`, `charts`, `workflows`, `output`, `results` and `dead`.
        results: The bytes of results by task. Each worker reports them in portions of about 128 KiB.
        budget: The bytes that all queues on this one's server may take. None until that is used to a third.
        dropped_dead: How many dead jobs have been dropped to free memory.
    """

    sizes: dict[RetainedKind, int]
    results: dict[str, int]
    budget: int | None
    dropped_dead: int

    @classmethod
    def merge(cls, shards: Sequence[Self]) -> Self:
        """Add up the shards of a queue. Internal."""
        return cls(
            {kind: sum(shard.sizes[kind] for shard in shards) for kind in RETAINED_KINDS},
            dict(sum((Counter(shard.results) for shard in shards), Counter[str]()).most_common()),
            max(shard.budget or 0 for shard in shards) or None,
            sum(shard.dropped_dead for shard in shards),
        )


class Dropped(Struct, frozen=True):
    """One batch of `drop_records`. `skip` continues it."""

    count: int
    skip: int
