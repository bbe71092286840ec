"""The topology interface and its standalone implementation."""

from typing import Protocol

from echomq.connector.address import Address
from echomq.protocol.call import ErrorReply

__all__ = ["Standalone", "Topology"]


class Topology(Protocol):
    """Maps keys to nodes. Connectors consult it before every call and keep one connection per address."""

    def node_for(self, key: bytes | None) -> Address:
        """Return the node that owns `key`, or any node for None. Must return the same object for the same node."""
        ...

    def handle_error(self, node: Address, reply: ErrorReply) -> bool:
        """Update the routing from an error reply, and return whether to reconnect to the node."""
        ...


_UNAVAILABLE_CODES = frozenset({"READONLY", "LOADING", "CLUSTERDOWN", "MASTERDOWN"})


class Standalone:
    """A single server that owns every key. MOVED and ASK redirects are reported as errors."""

    __slots__ = ("_address",)

    def __init__(self, address: Address) -> None:
        self._address = address

    def node_for(self, key: bytes | None) -> Address:
        """Return the server's address."""
        return self._address

    def handle_error(self, node: Address, reply: ErrorReply) -> bool:
        """Reconnect if the server is a replica or unavailable. After a failover, its name may resolve elsewhere."""
        return reply.code in _UNAVAILABLE_CODES
