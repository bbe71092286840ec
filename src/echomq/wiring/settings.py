"""The settings that `EchoMQ` passes to its producer and its other clients, when it creates them on first use."""

from collections.abc import Mapping

from msgspec import Struct

from echomq.features.limits.options import DeclaredLimits
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.transactions.selection import TransactionalStack


class ClientSettings(Struct, frozen=True, kw_only=True):
    """What the clients of an application know about it.

    Attributes:
        registry: The application's tasks.
        middleware: The registered middleware, including the integrations with database transactions.
        declared_limits: The limits from `app.limits(...)`, by queue.
        max_payload_bytes: The maximum size of a payload or result.
        publishes_events: Whether producers and workers publish life-cycle events.
    """

    registry: MutableTaskRegistry
    middleware: TransactionalStack
    declared_limits: Mapping[str, DeclaredLimits]
    max_payload_bytes: int
    publishes_events: bool
