"""Track which server has which keys (the *topology*), from the sentinels, the cluster's nodes or the server's name.

A *connector*, which is echomq's client for the server, asks the `Router` which node should get each call. The connector
also reports handshakes, error replies and failed connections to the router.

Errors alone cannot keep a topology current. A frozen or partitioned primary sends no errors, and neither does a primary
that has just been replaced. The topology is therefore *refreshed* periodically, and more often while a node is failing.
With Sentinel or Cluster, a refresh queries *sources*, which are the sentinels or the cluster's nodes. With a single
host name, a refresh looks the name up again. The router decides when a refresh is due, and the connector runs it. If a
refresh fails, the last known topology stays in use.
"""

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.locks import ForkSafeLock
from echomq.connector.address import Address, Endpoint
from echomq.connector.handshake import ServerInfo, ServerNotReadyError
from echomq.connector.network import HostName, Peer, is_ip_address
from echomq.connector.replicas import RecentReplicas
from echomq.connector.topology.base import DynamicTopology, Standalone, Topology
from echomq.connector.topology.cluster import Cluster
from echomq.connector.topology.sentinel import Sentinel
from echomq.connector.topology.sources import QUICK_TIMEOUT_S, RETRY_INTERVAL_S, Queries, Query, Sources
from echomq.errors import DisconnectedError, DurabilityError, EchoMQError, ProtocolVersionError
from echomq.protocol.call import CLUSTER_CODES, ErrorReply
from echomq.protocol.keys import VERSION_KEY

_log: Final = logging.getLogger("echomq.connector")

UNAVAILABLE_CODES: Final = frozenset({"READONLY", "LOADING", "MASTERDOWN"})
"""Error codes of a server that is not a working primary. Each one means that the command was not executed."""

MAX_REFRESH_WAIT_S: Final = 1.5
"""The longest that a call waits for a routine refresh."""

MAX_OVERDUE_S: Final = 2.0
"""If a refresh is overdue by more, the process has been idle or frozen, and every call waits for the refresh."""

_MIN_REFRESH_INTERVAL_S: Final = 0.1
_LOOKUP_INTERVAL_S: Final = 5.0
_REPLICA_PROBE_INTERVAL_S: Final = 10.0
_WAIT_REFUSED_INTERVAL_S: Final = 600.0
# How long a single address may lack replicas before its connections are replaced. If the cause was a replica that died,
# writes have stopped waiting for that replica by then.
_RECONNECT_INTERVAL_S: Final = 8.0
# After a failed refresh, pause for ten times as long as the refresh took, up to `RETRY_INTERVAL_S`. While no source
# responds, routine refreshes then take about a tenth of the time.
_FAILED_REFRESH_PAUSE_FACTOR: Final = 10


class NotSentError(DisconnectedError):
    """The connection was lost or replaced before the call was written, so it is safe to send on another connection."""


class Router:
    """Maps keys to nodes, and tracks their health from handshakes, error replies and connection failures.

    All connectors of an application share one router, across threads and event loops. The first connector to find a
    refresh due runs it, and the other connectors use the result from their next call on.

    Attributes:
        topology: The current topology. A standalone one becomes a cluster if its server turns out to be a cluster node.
        name: The host name of a standalone server, if a failover could move it. `refresh_name` keeps it current.
        is_dynamic: Whether the topology has to be discovered. `discover` keeps it current.
        can_change: Whether the router needs refreshing, by `refresh_name` or by `discover`.
        is_cluster: Whether it is a cluster.
        is_known: Whether keys can be routed. If not, run `discover`.
        changes: Counts the events after which an open connection may lead to the wrong server, such as a failover.
        refresher_id: The `id` of the `AsyncDiscovery` that ran the last refresh, and is expected to run the next. A
            reference to the object would keep the sockets of an abandoned event loop open.
        skips_waits_until: The monotonic time until which enqueues at the default durability have no replicas to wait
            for. After that time, `find_replicas` decides.
        lagging: The primaries whose replicas did not all confirm the last such enqueue.
    """

    def __init__(self, endpoint: Endpoint, *, rng: RandomSource, clock: Callable[[], float] | None = None) -> None:
        self.endpoint = endpoint
        self.topology: Topology
        if endpoint.service is not None:
            self.topology = Sentinel(endpoint, endpoint.service)
        else:
            self.topology = Cluster(endpoint) if endpoint.is_cluster else Standalone(endpoint.seeds[0])
        self.is_dynamic = isinstance(self.topology, DynamicTopology)
        self.is_cluster = endpoint.is_cluster
        self.is_known = not self.is_dynamic
        seed = endpoint.seeds[0]
        has_name = not (self.is_dynamic or seed.unix_path or seed.host == "localhost" or is_ip_address(seed.host))
        self.name = HostName(seed, self._count_change) if has_name else None
        self.can_change = self.is_dynamic or has_name
        self.changes = 0
        self.refresher_id: int | None = None
        self.skips_waits_until = -math.inf
        self.lagging: set[Address] = set()
        self._has_replicas = False
        self._has_connected = False
        self._fixed_node = None if self.is_dynamic else seed
        self._rng = rng
        self._counts_replicas = False
        self._clock = clock or SYSTEM_CLOCK.monotonic
        self._sources = Sources(self._clock)
        self._switch_lock = ForkSafeLock()
        self._last_refresh_failed = False
        self._refreshed_at = self._refresh_at = self._reconnected_at = -math.inf
        self._lacks_replicas_since = math.inf
        self._degraded: dict[Address, RecentReplicas] = {}  # What the primaries that have lost a replica report.
        self._replaced: Address | None = None  # The primary that a sentinel is replacing.
        self._suspected_at = self._checked_at = -math.inf  # See `suspect_failover`.

    @property
    def is_single_node(self) -> bool:
        """Whether one server is known to hold all keys."""
        return self.is_confirmed and not isinstance(self.topology, Cluster)

    @property
    def is_confirmed(self) -> bool:
        """Whether a server has confirmed the topology. Until its first handshake, a plain URL may be a cluster."""
        return self.is_known and (self.is_dynamic or self._has_connected)

    @property
    def has_reached_server(self) -> bool:
        """Whether a server or a sentinel has ever replied."""
        return self._has_connected or self.is_confirmed

    def node_for(self, key: bytes | None) -> Address | None:
        """Return the owner of a key, or None before discovery.

        Without a key, or for a key that no node owns, return the primary that is most likely to respond.
        """
        if self._fixed_node is not None or not self.is_known:
            return self._fixed_node
        if not self.is_cluster:
            return self.topology.primaries[0]
        owner = None if key is None else self.topology.owner(key)
        return owner or self.primaries_by_health()[0]

    def primaries_by_health(self) -> list[Address]:
        """Return the primaries, starting with the one that replied last and ending with those that failed."""
        return sorted(self.topology.primaries, key=self._sources.rank)

    def is_member(self, node: Address) -> bool:
        """Return whether calls may still be sent to a node."""
        return self.is_known and self.topology.is_member(node)

    def is_routed_to(self, node: Address, key: bytes | None) -> bool:
        """Return whether a connection to `node` is still the right one for `key`. Any primary will do for None."""
        owner = self.topology.owner(key) if key is not None and self.is_known else None
        return self.is_member(node) if owner is None else node == owner

    def has_left(self, peer: Peer) -> bool:
        """Return whether a connection should be replaced, because the URL's address may lead to another server by now.

        This only applies to a single-server URL. Either its name no longer resolves to the connection's IP address, or
        the router has asked for all connections to be replaced since this one was opened.
        """
        name = self.name
        return peer.connected_at < self._reconnected_at or (name is not None and peer.ip not in name.ips)

    def require_replicas(self) -> None:
        """Make `discover` keep track of the replicas too, which `count_replicas` needs."""
        if isinstance(self.topology, Sentinel) and not self._counts_replicas:
            self._refresh_at = -math.inf
        self._counts_replicas = True

    def count_replicas(self, primary: Address, recent: RecentReplicas) -> int:
        """Like `Topology.count_replicas`, but include a replica that has come back and is still listed as down."""
        if primary == self._replaced:
            raise DurabilityError("replicated", str(primary), "a failover is replacing it", is_transient=True)
        reported = self._degraded.get(primary)
        return max(self.topology.count_replicas(primary, recent), reported.count() if reported else 0)

    def find_replicas(self) -> bool | None:
        """Return whether there are replicas to wait for, or None if the caller must ask and call `record_replicas`."""
        if self._has_replicas or self.topology.has_replicas:
            return True
        return False if self.is_cluster and self.is_known else None

    def record_replicas(self, *, exist: bool) -> None:
        """Record whether a single server has replicas. If it has none, it is asked again from time to time."""
        self._has_replicas = exist
        if not (exist or self.is_dynamic):
            self.skips_waits_until = self._clock() + _REPLICA_PROBE_INTERVAL_S

    def record_refused_wait(self) -> None:
        """Record that the provider or the ACL rules block `WAIT`."""
        self.skips_waits_until = self._clock() + _WAIT_REFUSED_INTERVAL_S

    def suspect_failover(self) -> None:
        """Have the next refresh ask enough sources to find any failover, because a replica does not respond."""
        self._suspected_at = self._clock()
        self.mark_stale()

    def has_checked_since(self, time: float) -> bool:
        """Return whether such a refresh has begun after a monotonic time and ended, or there is no source to ask."""
        return self._checked_at >= time or not self.is_dynamic

    def is_replaced(self, node: Address) -> bool:
        """Return whether a failover has replaced a primary, or is doing so."""
        return node == self._replaced or not self.is_member(node)

    def check_handshake(self, node: Address, info: ServerInfo) -> None:
        """Accept a new connection, or raise `DisconnectedError` if calls must be routed again."""
        self._has_connected = True
        if info.is_cluster and not self.is_dynamic:
            self._switch_to_cluster()
            raise NotSentError(f"{node} is a cluster node, and the cluster has not been discovered yet")
        if info.is_replica and isinstance(self.topology, Sentinel):
            raise ServerNotReadyError(f"{node} is a replica, but the sentinels report it as the primary")
        self._sources.record_success(node)

    def handle_error(self, node: Address, reply: ErrorReply) -> bool:
        """Record an error reply, and return whether to reconnect to the node."""
        if reply.code in CLUSTER_CODES:
            if not self.is_dynamic:
                self._switch_to_cluster()
            elif reply.code == "MOVED":
                self.mark_stale()
            elif reply.code == "CLUSTERDOWN":
                self.report_failure(node)
        elif reply.code in UNAVAILABLE_CODES:
            self.report_failure(node)
            return True
        elif reply.code == "NOREPLICAS":
            self.report_missing_replicas(node)
        return False

    def report_failure(self, node: Address) -> None:
        """Record that a node is unreachable, slow or unable to confirm writes, which may mean a failover."""
        if (name := self.name) is not None:
            name.expire()
        self._sources.record_failure(node)
        # The sources in use may be cut off together with the failing node. Using the clock as the position shifts the
        # choice by one source per second, for as long as failures continue.
        self._sources.start_at(int(self._clock()))
        self.mark_stale()

    def report_missing_replicas(self, node: Address) -> None:
        """Record that a node cannot take writes for lack of replicas, as happens to a primary that was replaced.

        After a failover, a load balancer or a virtual IP address can leave open connections with the old primary, and
        no DNS lookup shows that. While replicas are missing, all connections to a single-server URL are therefore
        replaced every `_RECONNECT_INTERVAL_S`.
        """
        self.report_failure(node)
        now = self._clock()
        self._lacks_replicas_since = min(self._lacks_replicas_since, now)
        if now >= max(self._lacks_replicas_since, self._reconnected_at) + _RECONNECT_INTERVAL_S:
            self._reconnect_all()

    def report_confirmation(self, connected_at: float) -> None:
        """Record that the connection which was opened at `connected_at` can get its writes confirmed by replicas.

        If that connection was opened after the replicas went missing, it has probably reached a new primary. The older
        connections may still lead to the old primary, so they are replaced.
        """
        if connected_at > self._lacks_replicas_since:
            self._reconnect_all()
        self._lacks_replicas_since = math.inf

    def mark_stale(self) -> None:
        """Make a refresh due as soon as the rate limit allows."""
        self._refresh_at = min(self._refresh_at, self._refreshed_at + _MIN_REFRESH_INTERVAL_S)

    def seconds_until_refresh(self) -> float:
        """Return how long until a refresh should run. The result is negative if it is overdue."""
        return self._refresh_at - self._clock()

    def refresh_name(self) -> None:
        """Look up the server's name. Blocks for up to half a second, and keeps the connections if the lookup fails."""
        if (name := self.name) is not None:
            with suppress(OSError, UnicodeError):
                name.look_up(QUICK_TIMEOUT_S)
        if not self.is_dynamic:
            self._schedule_refresh(_LOOKUP_INTERVAL_S)

    def discover(self, timeout_s: float, deadline: float = math.inf) -> Queries[None]:
        """Refresh a dynamic topology. A source may take `timeout_s`, and no further one is tried after `deadline`.

        Raises:
            EchoMQError: No source responded, and there is no earlier topology to keep using.
        """
        topology = self.topology
        assert isinstance(topology, DynamicTopology)
        previous, started_at = topology.primaries, self._clock()
        try:
            source = yield from self._sources.refresh(topology, timeout_s, deadline)
        except EchoMQError as error:
            pause_s = min((self._clock() - started_at) * _FAILED_REFRESH_PAUSE_FACTOR, RETRY_INTERVAL_S)
            self._schedule_refresh(max(topology.refresh_interval_s, pause_s if self.is_known else 0))
            self._replaced, self._checked_at = None, started_at
            if not self.is_known:
                raise
            level = logging.DEBUG if self._last_refresh_failed else logging.WARNING
            _log.log(level, "Keeping the last known primaries of %s: %s", self.endpoint, error)
            self._last_refresh_failed = True
            return
        self._last_refresh_failed = False
        self._note_change(previous)
        if self._counts_replicas:
            if source is not None and isinstance(topology, Sentinel):
                yield from self._sources.survey_replicas(topology, source, timeout_s)
            yield from self._watch_degraded(topology)
        if not self.is_known and isinstance(topology, Cluster):
            yield from self._join_cluster(topology)
        self._schedule_refresh(topology.refresh_interval_s)
        self.is_known = True

    def _watch_degraded(self, topology: DynamicTopology) -> Queries[None]:
        """While a replica is down, notice when it comes back or is promoted, even if this process writes nothing.

        The primaries are asked first. A replica that has come back is either still connected to its primary by then, or
        has left it because of a failover that the sources report afterwards.
        """
        degraded = topology.find_degraded()
        reports = {node: each for node, each in self._degraded.items() if node in topology.primaries}
        for primary in degraded:
            if (info := (yield from self._sources.read_replicas(primary))) is not None:
                reports.setdefault(primary, RecentReplicas(self._clock)).update(info)
        self._degraded = reports
        is_suspected = self._suspected_at > self._checked_at or self._replaced in topology.primaries
        if degraded or is_suspected:
            previous, started_at = topology.primaries, self._clock()
            self._replaced = yield from self._sources.find_failover(topology, is_suspected=is_suspected)
            self._checked_at = started_at
            self._note_change(previous)
        else:
            self._replaced = None

    def _note_change(self, previous: tuple[Address, ...]) -> None:
        if previous and set(previous) != set(self.topology.primaries):
            self._count_change()

    def _schedule_refresh(self, delay_s: float) -> None:
        self._refreshed_at = self._clock()
        self._refresh_at = self._refreshed_at + delay_s

    def _reconnect_all(self) -> None:
        if not self.is_dynamic:
            self._reconnected_at = self._clock()
            self.changes += 1

    def _count_change(self) -> None:
        self.changes += 1
        primaries = self.topology.primaries if self.name is None else sorted(self.name.ips)
        _log.info("The primaries of %s are now %s", self.endpoint, ", ".join(map(str, primaries)))

    def _join_cluster(self, cluster: Cluster) -> Queries[None]:
        """Finish the first discovery of a cluster.

        Only one node stores the protocol version, so connect to that node to have the version checked. Then choose the
        sources at random, so that clients do not all query the same nodes.
        """
        owner = cluster.owner(VERSION_KEY)
        if owner is not None and not self._sources.has_replied(owner):
            result = yield Query(owner, (b"PING",), QUICK_TIMEOUT_S)  # The handshake checks the version.
            if isinstance(result, ProtocolVersionError):
                raise result
            if isinstance(result, EchoMQError):
                self._sources.record_failure(owner)
        self._sources.start_at(int(self._rng.fraction() * len(cluster.primaries)))

    def _switch_to_cluster(self) -> None:
        """Start over with a cluster topology, because the server of a single-server URL is a cluster node."""
        with self._switch_lock:
            if not self.is_dynamic:
                self.is_known = False
                self.topology = Cluster(self.endpoint)
                self.is_dynamic = self.can_change = self.is_cluster = True
                self._fixed_node = self.name = None
                self._refreshed_at = self._refresh_at = -math.inf
