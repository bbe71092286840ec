"""The slot map of a Valkey or Redis cluster.

A cluster divides its keys into 16,384 hash slots, each owned by one primary. `Router` uses this map to find the node
for a key. It replaces the map about once a second with the `CLUSTER SLOTS` reply of a node, called the *source*.
Between those refreshes, MOVED and ASK replies correct single slots. No I/O.
"""

import re
from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from echomq._utils.errors import ClusterDownError
from echomq.connector.address import Address, Endpoint
from echomq.connector.network import is_ip_address
from echomq.connector.replicas import RecentReplicas
from echomq.connector.topology.base import DynamicTopology, as_map
from echomq.errors import ConnectionFailedError, DisconnectedError
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import SLOT_COUNT, key_slot

_REPAIR_ADVICE: Final = "Run `valkey-cli --cluster check` on one of its nodes."
# A refresh wants recent replies from a majority of the primaries, because a node that is cut off from the rest reports
# an outdated map. In a large cluster that would take too many connections, so the number is capped. The cap is safe
# because a primary that is cut off also fails its calls, which makes the router ask other sources.
_MAX_MAJORITY: Final = 3


class Cluster(DynamicTopology):
    """Maps keys to nodes by hash slot, from `CLUSTER SLOTS` and from redirects."""

    command = (b"CLUSTER", b"SLOTS")
    epoch_command = (b"CLUSTER", b"INFO")
    refresh_interval_s = 1.0
    source_name = "cluster node"

    def __init__(self, endpoint: Endpoint) -> None:
        self.sources = endpoint.seeds
        self.voters, self.majority = (), 1
        self._seeds = endpoint.seeds
        self._template = endpoint.template
        self._owners: list[Address | None] = [None] * SLOT_COUNT
        # The node that each migrating slot is moving to, learned from ASK replies.
        self._importers: dict[int, Address] = {}
        self._nodes: dict[tuple[str, int], Address] = {}
        self._replicas: dict[Address, list[_Node]] = {}
        self._most_replicas = 0  # The most that any primary has had.

    def owner(self, key: bytes) -> Address | None:
        """Return the node that owns the key's slot, or None if the slot is not assigned."""
        return self._owners[key_slot(key)]

    def is_member(self, node: Address) -> bool:
        """Return whether a node owns a slot or is importing one."""
        return node in self.primaries or node in list(self._importers.values())

    def count_replicas(self, primary: Address, recent: RecentReplicas) -> int:
        """Count the replicas in the slot map, which omits those that a majority of the primaries has declared down.

        A replica that is copying the data again stays in the map for as long as it has its old data. It can confirm no
        write, so it is not counted.
        """
        if not (listed := self._replicas.get(primary)):
            return super().count_replicas(primary, recent)
        return sum(recent.copying.isdisjoint(replica.names) for replica in listed)

    def find_degraded(self) -> Sequence[Address]:
        """Return the primaries with fewer replicas than some primary has had. The map omits those that are down."""
        return [primary for primary, listed in self._replicas.items() if len(listed) < self._most_replicas]

    def parse_owners(self, source: Address, reply: Reply) -> Hashable:
        """Return each slot range with the host and port of its primary."""
        return frozenset((slots, members[0][:2]) for slots, members in _parse_ranges(source, reply))

    def parse_epoch(self, source: Address, reply: Reply) -> int:
        """Return the highest epoch that a node has heard of."""
        if isinstance(reply, ErrorReply) and reply.code == "NOPERM":
            raise _rejection_error(source, reply)
        found = re.search(rb"cluster_current_epoch:(\d+)", reply) if isinstance(reply, bytes) else None
        return int(found[1]) if found else 0

    def update(self, source: Address, reply: Reply) -> None:
        """Replace the slot map."""
        owners: list[Address | None] = [None] * SLOT_COUNT
        primaries: dict[Address, list[_Node]] = {}  # With their replicas.
        nodes: dict[tuple[str, int], Address] = {}
        for slots, members in _parse_ranges(source, reply):
            for host, port, hostname, _ in members:
                if (host, port) not in nodes:
                    nodes[host, port] = self._address(host, port, hostname)
            primary = nodes[members[0][:2]]
            primaries[primary] = members[1:]
            owners[slots.start : slots.stop] = [primary] * len(slots)
        # A redirect does not include the hostname that a TLS connection may need, so prefer the listed address.
        importers = [(slot, nodes.get((node.host, node.port), node)) for slot, node in list(self._importers.items())]
        # A migration has ended once the importing node owns the slot.
        self._importers = {slot: node for slot, node in importers if owners[slot] != node}
        self._owners, self._nodes, self.primaries = owners, nodes, tuple(primaries)
        self._replicas = primaries
        self._most_replicas = max(self._most_replicas, *map(len, primaries.values()))
        self.has_replicas = self._most_replicas > 0
        self.sources = list(dict.fromkeys([*primaries, *nodes.values(), *self._seeds]))
        self.voters, self.majority = tuple(primaries), min(len(primaries) // 2 + 1, _MAX_MAJORITY)

    def redirect(self, source: Address, reply: ErrorReply) -> Address | None:
        """Record a MOVED or ASK reply and return the node that it names, or None if its address is unknown."""
        # The reply looks like `MOVED 3999 10.0.0.1:6381`. An empty host means the node that replied.
        _, _, rest = reply.text.partition(" ")
        slot, _, target = rest.partition(" ")
        host, _, port = target.rpartition(":")
        if not (slot.isdecimal() and port.isdecimal() and int(slot) < SLOT_COUNT) or host == "?":
            return None
        node = self._address(host.strip("[]") or source.host, int(port), None)
        if reply.code == "ASK":
            self._importers[int(slot)] = node
        elif self.primaries:
            self._owners[int(slot)] = node
            if node not in self.primaries:
                self.primaries = (*self.primaries, node)
        return node

    def describe_outage(self, reply: ErrorReply) -> str:
        """Explain a CLUSTERDOWN reply."""
        uncovered = self._owners.count(None)
        if uncovered:
            return f"{uncovered} of the {SLOT_COUNT} hash slots are not assigned to any node. {_REPAIR_ADVICE}"
        return f"the cluster is not serving its hash slot ({reply.text}). {_REPAIR_ADVICE}"

    def _address(self, host: str, port: int, hostname: str | None) -> Address:
        """Return the address of a node, reusing the object for a known one."""
        if (known := self._nodes.get((host, port))) is not None:
            return known
        server_name = None
        if self._template.tls is not None and is_ip_address(host):
            # Managed services announce IP addresses, but their certificates name the endpoint.
            seed = self._seeds[0].host
            server_name = hostname or (None if is_ip_address(seed) else seed)
        return replace(self._template, host=host, port=port, unix_path=None, server_name=server_name)


class _Node(NamedTuple):
    """A node in the slot map. Its primary may know it by any `host:port` in `names`."""

    host: str
    port: int
    hostname: str | None
    names: set[bytes]


def _parse_ranges(source: Address, reply: Reply) -> list[tuple[range, list[_Node]]]:
    """Return each slot range with its primary and replicas."""
    if isinstance(reply, ErrorReply):
        raise _rejection_error(source, reply)
    if not reply:
        raise ClusterDownError(f"{source} does not know the owner of any hash slot. {_REPAIR_ADVICE}")
    ranges: list[tuple[range, list[_Node]]] = []
    for entry in reply if isinstance(reply, list) else [reply]:
        match entry:
            case [int(first), int(last), primary, *replicas] if 0 <= first <= last < SLOT_COUNT:
                ranges.append((range(first, last + 1), [_parse_node(source, node) for node in (primary, *replicas)]))
            case _:
                raise ConnectionFailedError(f"{source} sent an invalid reply to CLUSTER SLOTS: {entry!r:.200}")
    return ranges


def _parse_node(source: Address, node: Reply) -> _Node:
    match node:
        # A node is [endpoint, port, node id, map of further addresses]. Older servers send fewer items.
        case [bytes() | None as endpoint, int(port), *rest]:
            extra = as_map(rest[1]) if len(rest) > 1 else None
            details = extra if isinstance(extra, dict) else {}
            hostname = details.get(b"hostname")
            if endpoint == b"?":  # The cluster prefers hostnames, but this node has none.
                endpoint = details.get(b"ip")
            # An empty endpoint stands for the host that the command was sent to.
            host = endpoint.decode(errors="replace") if endpoint else source.host or "127.0.0.1"
            names = {b"%b:%d" % (name, port) for name in (endpoint, hostname, details.get(b"ip")) if name}
            return _Node(host, port, hostname.decode(errors="replace") if hostname else None, names)
        case _:
            raise ConnectionFailedError(f"{source} sent an invalid reply to CLUSTER SLOTS: {node!r:.200}")


def _rejection_error(source: Address, reply: ErrorReply) -> ConnectionFailedError:
    if reply.code == "NOPERM":
        return ConnectionFailedError(
            f"{source} rejected the query ({reply.text}). Grant +cluster|slots and +cluster|info to the user."
        )
    if reply.code == "ERR":
        return ConnectionFailedError(
            f"{source} is not a cluster node ({reply.text}). Remove `cluster` from the URL scheme."
        )
    return DisconnectedError(f"{source} is not ready ({reply.text})")
