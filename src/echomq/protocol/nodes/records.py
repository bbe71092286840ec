"""Records for leasing a node id: the number in a job id that keeps the ids of different processes apart."""

from msgspec import Struct


class NodeLeased(Struct, frozen=True):
    """The caller may mint ids with this node id for timestamps in the range (`after_ms`, `mark_ms`]."""

    node: int
    after_ms: int
    mark_ms: int


class NoNodeAvailable(Struct, frozen=True):
    """All node ids are leased. The first lease expires in `retry_after_ms`."""

    retry_after_ms: int


class NodeReturned(Struct, frozen=True):
    """The node id was released."""


class NodeNotHeld(Struct, frozen=True):
    """The caller does not own the node id."""
