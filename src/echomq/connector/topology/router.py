"""Track which server has which keys (the *topology*), by asking a sentinel or a cluster node (a *source*).

Errors alone cannot keep a topology current. A frozen or partitioned primary sends none, and neither does one that
Sentinel has just replaced. The topology is therefore refreshed periodically, and more often while a node is failing.
If no source responds, the last known topology stays in use.
"""

import logging
import math
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Final, TypeAlias

from msgspec import Struct

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.errors import ConnectTimeoutError, CredentialsError
from echomq.connector.address import Address, Endpoint
from echomq.connector.handshake import ServerInfo, ServerNotReadyError
from echomq.connector.topology.base import DynamicTopology, Standalone, Topology
from echomq.connector.topology.cluster import Cluster
from echomq.connector.topology.sentinel import Sentinel
from echomq.errors import DisconnectedError, EchoMQError, HandshakeError, OutcomeUnknownError, ProtocolVersionError
from echomq.protocol.call import CLUSTER_CODES, ErrorReply, Reply
from echomq.protocol.keys import VERSION_KEY

_log: Final = logging.getLogger("echomq.connector")

UNAVAILABLE_CODES: Final = frozenset({"READONLY", "LOADING", "MASTERDOWN"})
"""Error codes of a server that is not a working primary. Each one means that the command was not executed."""

_MIN_REFRESH_INTERVAL_S: Final = 0.1
_QUICK_QUERY_TIMEOUT_S: Final = 0.5
# While no source responds, routine refreshes take at most a tenth of the time.
_FAILED_REFRESH_PAUSE_FACTOR: Final = 10


class NotSentError(DisconnectedError):
    """The connection was lost or replaced before the call was written, so it is safe to send on another connection."""


class Query(Struct, frozen=True):
    """A command for the connector to run on its discovery connection. `timeout_s` includes connecting."""

    node: Address
    command: tuple[bytes, ...]
    timeout_s: float


Discovery: TypeAlias = Generator[Query, Reply | EchoMQError, None]


class Router:
    """Maps keys to nodes, and tracks their health from handshakes, error replies and connection failures.

    Threads can share a router if only one of them runs `discover` at a time. `counts_replicas` makes a discovery ask
    sentinels for the replicas too, which `Topology.count_replicas` needs.

    Attributes:
        topology: The current topology. A standalone one becomes a cluster if its server turns out to be a cluster node.
        is_dynamic: Whether the topology has to be discovered.
        is_cluster: Whether it is a cluster.
        is_known: Whether keys can be routed. If not, run `discover`.
        on_stale: Called when the next refresh has been brought forward.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        *,
        connect_timeout_s: float,
        rng: RandomSource,
        clock: Callable[[], float] | None = None,
        counts_replicas: bool = False,
    ) -> None:
        self.endpoint = endpoint
        self.topology: Topology
        if endpoint.service is not None:
            self.topology = Sentinel(endpoint, endpoint.service)
        else:
            self.topology = Cluster(endpoint) if endpoint.is_cluster else Standalone(endpoint.seeds[0])
        self.is_dynamic = isinstance(self.topology, DynamicTopology)
        self.is_cluster = endpoint.is_cluster
        self.is_known = not self.is_dynamic
        self._has_connected = False
        self.on_stale: Callable[[], None] = lambda: None
        self._fixed_node = None if self.is_dynamic else endpoint.seeds[0]
        self._connect_timeout_s = connect_timeout_s
        self._rng = rng
        self._counts_replicas = counts_replicas
        self._clock = clock or SYSTEM_CLOCK.monotonic
        self._source: Address | None = None
        self._failing: dict[Address, float] = {}  # With the time of the last failure.
        self._has_new_failure = False
        self._last_refresh_failed = False
        self._refreshed_at = self._refresh_at = self._rotate_at = float("-inf")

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
        return sorted(self.topology.primaries, key=lambda node: (node in self._failing, node != self._source))

    def is_member(self, node: Address) -> bool:
        """Return whether calls may still be sent to a node."""
        return self.is_known and self.topology.is_member(node)

    def is_routed_to(self, node: Address, key: bytes | None) -> bool:
        """Return whether a connection to `node` is still the right one for `key`. Any primary will do for None."""
        owner = self.topology.owner(key) if key is not None and self.is_known else None
        return self.is_member(node) if owner is None else node == owner

    def check_handshake(self, node: Address, info: ServerInfo) -> None:
        """Accept a new connection, or raise `DisconnectedError` if calls must be routed again."""
        self._has_connected = True
        if info.is_cluster and not self.is_dynamic:
            self._switch_to_cluster()
            raise NotSentError(f"{node} is a cluster node, and the cluster has not been discovered yet")
        if info.is_replica and isinstance(self.topology, Sentinel):
            raise ServerNotReadyError(f"{node} is a replica, but the sentinels report it as the primary")
        self._failing.pop(node, None)

    def handle_error(self, node: Address, reply: ErrorReply) -> bool:
        """Record an error reply, and return whether to reconnect to the node."""
        if reply.code in CLUSTER_CODES:
            if not self.is_dynamic:
                self._switch_to_cluster()
            elif reply.code in ("MOVED", "CLUSTERDOWN"):
                self.mark_stale()
        elif reply.code in UNAVAILABLE_CODES:
            self.report_failure(node)
            return True
        return False

    def report_failure(self, node: Address) -> None:
        """Record that a node is unreachable or slow, which may be the start of a failover."""
        if self.is_dynamic:
            self._failing[node] = self._clock()
            self._has_new_failure = True
            self.mark_stale()

    def mark_stale(self) -> None:
        """Make a refresh due as soon as the rate limit allows."""
        self._refresh_at = min(self._refresh_at, self._refreshed_at + _MIN_REFRESH_INTERVAL_S)
        self.on_stale()

    def seconds_until_refresh(self) -> float:
        """Return how long until `discover` should run. The result is negative if it is overdue."""
        return self._refresh_at - self._clock()

    def discover(self, deadline: float = math.inf) -> Discovery:
        """Yield queries and receive their replies or errors, until one source has reported the topology.

        No further source is tried after `deadline`. The next discovery starts with those that were left out.

        Raises:
            EchoMQError: No source responded, and there is no earlier topology to keep using.
        """
        topology = self.topology
        assert isinstance(topology, DynamicTopology)
        previous, started_at = topology.primaries, self._clock()
        pause_s = topology.refresh_interval_s
        try:
            yield from self._query_sources(topology, deadline)
        except EchoMQError as error:
            if not self.is_known:
                raise
            pause_s = max(pause_s, (self._clock() - started_at) * _FAILED_REFRESH_PAUSE_FACTOR)
            level = logging.DEBUG if self._last_refresh_failed else logging.WARNING
            _log.log(level, "Keeping the last known primaries of %s: %s", self.endpoint, error)
            self._last_refresh_failed = True
            return
        finally:
            self._refreshed_at = self._clock()
            self._refresh_at = self._refreshed_at + pause_s
        self._last_refresh_failed = False
        for node in self._failing.copy().keys() - {*topology.primaries, *topology.sources}:
            self._failing.pop(node, None)
        if not self.is_known:
            if isinstance(topology, Cluster):
                yield from self._join_cluster(topology)
            self.is_known = True
        elif set(previous) != set(topology.primaries):
            _log.info("The primaries of %s are now %s", self.endpoint, ", ".join(map(str, topology.primaries)))

    def _query_sources(self, topology: DynamicTopology, deadline: float) -> Discovery:
        """Try each source with a short timeout, so that a frozen one costs little, and then again with the full one."""
        errors: dict[Address, EchoMQError] = {}
        sources = self._ordered_sources(topology)
        for timeout_s in sorted({min(_QUICK_QUERY_TIMEOUT_S, self._connect_timeout_s), self._connect_timeout_s}):
            for source in sources:
                result = yield Query(source, topology.command, timeout_s)
                error = result if isinstance(result, EchoMQError) else _try_update(topology, source, result)
                if error is None:
                    self._source = source
                    self._failing.pop(source, None)
                    if self._counts_replicas and isinstance(topology, Sentinel):
                        yield from self._survey_replicas(topology, source, timeout_s)
                    return
                errors[source] = error
                self._failing[source] = self._clock()
                if self._clock() >= deadline:
                    raise _discovery_error(topology.source_name, list(errors.values()))
            sources = [node for node in sources if isinstance(errors[node], ConnectTimeoutError | OutcomeUnknownError)]
            if self.is_known:
                del sources[1:]  # Waiting for each one would hide a source that comes back meanwhile.
        raise _discovery_error(topology.source_name, list(errors.values()))

    def _survey_replicas(self, sentinel: Sentinel, source: Address, timeout_s: float) -> Discovery:
        others = sorted((node for node in sentinel.sources if node != source), key=self._failed_at)
        survey = sentinel.survey_replicas(source, others)
        with suppress(StopIteration):
            node = next(survey)
            while True:
                result = yield Query(node, sentinel.replicas_command, timeout_s)
                if isinstance(result, EchoMQError):
                    self._failing[node] = self._clock()
                node = survey.send(result)

    def _ordered_sources(self, topology: DynamicTopology) -> list[Address]:
        """Start with the last source. While a node is failing, move on regularly, in case that source is cut off.

        Sources that have failed come last, in the order of their failures, so that each one gets its turn.
        """
        sources, now = list(topology.sources), self._clock()
        start = sources.index(self._source) if self._source in sources else 0
        if self._has_new_failure and now >= self._rotate_at and self.is_known:
            start += 1
            self._has_new_failure = False
            self._rotate_at = now + topology.refresh_interval_s
        return sorted(sources[start:] + sources[:start], key=self._failed_at)

    def _failed_at(self, node: Address) -> float:
        return self._failing.get(node, -math.inf)

    def _join_cluster(self, cluster: Cluster) -> Discovery:
        """Check the protocol version, which only one node stores, and choose a random source to spread the load."""
        owner = cluster.owner(VERSION_KEY)
        if owner is not None and owner != self._source:
            result = yield Query(owner, (b"PING",), _QUICK_QUERY_TIMEOUT_S)  # The handshake checks the version.
            if isinstance(result, ProtocolVersionError):
                raise result
            if isinstance(result, EchoMQError):
                self._failing[owner] = self._clock()
        self._source = cluster.primaries[int(self._rng.fraction() * len(cluster.primaries)) % len(cluster.primaries)]

    def _switch_to_cluster(self) -> None:
        self.is_known = False
        self.topology = Cluster(self.endpoint)
        self.is_dynamic = self.is_cluster = True
        self._fixed_node = None
        self.mark_stale()


def _try_update(topology: DynamicTopology, source: Address, reply: Reply) -> EchoMQError | None:
    try:
        topology.update(source, reply)
    except EchoMQError as error:
        return error
    return None


def _discovery_error(source_name: str, errors: list[EchoMQError]) -> EchoMQError:
    """Prefer a configuration error, such as a wrong password, to the errors of unreachable sources."""
    for error in errors:
        if isinstance(error, HandshakeError) and error.step == "auth" and source_name == Sentinel.source_name:
            return HandshakeError("auth", f"{error} For sentinels, these are sentinel_username and sentinel_password.")
        if not (error.is_unreachable or error.is_outcome_unknown):
            return error
    if all(isinstance(error, CredentialsError) for error in errors):
        return errors[0]
    reasons = "; ".join(error.reason if isinstance(error, OutcomeUnknownError) else str(error) for error in errors)
    combined = DisconnectedError(f"No {source_name} is available: {reasons}")
    combined.__cause__ = errors[0].__cause__
    return combined
