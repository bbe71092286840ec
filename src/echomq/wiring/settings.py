"""The settings that an application passes to its clients."""

from collections.abc import Mapping

from msgspec import Struct

from echomq.features.limits.options import DeclaredLimits
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.transactions.selection import TransactionalStack


class ClientSettings(Struct, frozen=True, kw_only=True):
    """What the clients of an application know about it."""

    registry: MutableTaskRegistry
    middleware: TransactionalStack
    declared_limits: Mapping[str, DeclaredLimits]
    max_payload_bytes: int
    publishes_events: bool
