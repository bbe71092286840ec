"""The topology interface and its standalone implementation.

A *topology* says which primary owns which keys. `Router` holds one, and consults it to route calls. `Standalone` is one
fixed address. The dynamic topologies, `Sentinel` and `Cluster`, are read from *sources*, which are the sentinels or the
cluster's nodes. `sources.py` decides which sources to ask and which to believe.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence

from echomq.connector.address import Address
from echomq.connector.replicas import RecentReplicas
from echomq.errors import DurabilityError
from echomq.protocol.call import Reply


class Topology:
    """Maps keys to the primaries that own them.

    Attributes:
        primaries: The nodes that own keys.
        has_replicas: Whether the topology shows that there are replicas, or have been.
    """

    primaries: tuple[Address, ...] = ()
    has_replicas = False

    def owner(self, key: bytes) -> Address | None:
        """Return the node that owns `key`, or None if there is none."""
        del key
        return self.primaries[0]

    def is_member(self, node: Address) -> bool:
        """Return whether calls can be routed to a node."""
        return node in self.primaries

    def count_replicas(self, primary: Address, recent: RecentReplicas) -> int:
        """Return how many replicas of a primary must confirm a write, according to the sentinels or the cluster.

        That is every listed replica that has not been declared down, including a replica that has just been promoted.

        Args:
            primary: The primary that receives the write.
            recent: The replicas that the primary reports. A replica that is still copying the data is not counted.

        Raises:
            DurabilityError: The number is not known, or the node is no longer a primary.
        """
        del recent
        if not self.is_member(primary):
            raise DurabilityError("replicated", str(primary), "it is no longer a primary", is_transient=True)
        return 0


class Standalone(Topology):
    """A single address. A failover may point its name at another server, which `HostName` notices."""

    def __init__(self, address: Address) -> None:
        self.primaries = (address,)


class DynamicTopology(Topology, ABC):
    """A topology that is read from a server, called a source, and changes over time.

    Attributes:
        command: The command that returns the topology.
        epoch_command: The command that returns the topology's epoch, which every failover increments.
        refresh_interval_s: How long a reply is trusted if nothing fails.
        sources: The nodes to send `command` to.
        voters: The sources that decide on a failover.
        majority: How many sources must have replied recently, so that a failover does not go unnoticed.
        source_name: What error messages call a source.
    """

    command: tuple[bytes, ...]
    epoch_command: tuple[bytes, ...]
    refresh_interval_s: float
    sources: Sequence[Address]
    voters: Sequence[Address]
    majority: int
    source_name: str

    @abstractmethod
    def parse_owners(self, source: Address, reply: Reply) -> Hashable:
        """Reduce a reply to `command` to a value that is equal for any two replies that route all keys the same way.

        Raises:
            ConnectionFailedError: The reply is an error or is invalid.
        """

    @abstractmethod
    def parse_epoch(self, source: Address, reply: Reply) -> int:
        """Read the reply to `epoch_command`. A proxy that has no epochs gets 0. Raises `ConnectionFailedError`."""

    @abstractmethod
    def find_degraded(self) -> Sequence[Address]:
        """Return the primaries that have lost a replica, which may come back before the sources say so."""

    @abstractmethod
    def update(self, source: Address, reply: Reply) -> None:
        """Apply the reply to `command`, or raise `ConnectionFailedError` and change nothing."""


def as_map(reply: Reply) -> Reply:
    """Restore a map that RESP2 has flattened, and return any other reply as it is."""
    return dict(zip(reply[::2], reply[1::2], strict=False)) if isinstance(reply, list) else reply
