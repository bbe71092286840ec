"""The settings that an application passes to its clients."""

from collections.abc import Callable, Mapping
from typing import Literal

from msgspec import Struct

from echomq.engine.tasks.registry import TaskRegistry
from echomq.limits.options import DeclaredLimits
from echomq.protocol.shards import ShardLayout
from echomq.transactions.selection import TransactionalStack


class ClientSettings(Struct, frozen=True, kw_only=True):
    """What the clients of an application know about it. `layouts` returns the cache of checked shard layouts."""

    registry: TaskRegistry
    middleware: TransactionalStack
    declared_limits: Mapping[str, DeclaredLimits]
    shards: Mapping[str, int] | Literal["stored"]
    layouts: Callable[[], dict[str, ShardLayout]]
    max_payload_bytes: int
    publishes_events: bool
