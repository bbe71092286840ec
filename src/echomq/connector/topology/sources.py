"""Decide which sentinels or cluster nodes (the *sources*) to query for the topology, and which to believe. No I/O.

The *topology* says which primary owns which keys. `Router` refreshes it once or twice per second by calling
`Sources.refresh`, a generator that yields queries for the connector to send. The *owners* are the primaries that a
source reports, with their hash slots in a cluster. A *supporter* is a source that has reported the owners now in use.

In a network partition, a source that is cut off together with the old primary keeps reporting that primary, and no
error reveals this. Two rules make that harmless:

- A refresh makes sure that a majority of the sources has replied in the last few seconds, if they can be reached. A
  failover needs a majority too, so at least one of these sources knows about it. The sources take turns, so a routine
  refresh is a single query.
- If sources disagree, the source with the higher *epoch* wins. Sentinels and clusters increment the epoch with every
  failover. However, a deployment that is set up again starts from epoch 0. So a source with a low epoch is only ignored
  if the owners have just changed, or if another source contradicts it.
"""

import math
from collections.abc import Callable, Generator, Hashable
from contextlib import suppress
from typing import Final

from msgspec import Struct

from echomq._utils.errors import ConnectTimeoutError, CredentialsError, describe_cause
from echomq.connector.address import Address
from echomq.connector.network import is_ip_address
from echomq.connector.replicas import INFO_REPLICATION
from echomq.connector.topology.base import DynamicTopology
from echomq.connector.topology.sentinel import Sentinel
from echomq.errors import DisconnectedError, EchoMQError, HandshakeError, OutcomeUnknownError
from echomq.protocol.call import ErrorReply, Reply, encode_args

QUICK_TIMEOUT_S: Final = 0.5
"""The first timeout of a query, which keeps a silent source from delaying a refresh much."""

RETRY_INTERVAL_S: Final = 10.0
"""The longest time until a source that failed is queried again, while fewer than a majority of the sources reply."""

MAX_SOURCE_IDLE_S: Final = 10.0
"""How long the connection to a source that is no longer queried stays open."""

_MAX_REPLY_AGE_S: Final = 5.0
_RECONNECT_INTERVAL_S: Final = 2.0
_PROPAGATION_S: Final = 2.0  # How long healthy sources may take to hear of a failover.
_MAX_PEERS: Final = 3
_MAX_BALANCED_PEERS: Final = 9  # Each connection through a load balancer may lead to the same sentinel again.


class Query(Struct, frozen=True):
    """A command for the connector to send to a source, on a connection that is only used for such queries.

    With `reconnects`, the connector must open a new connection first.
    """

    node: Address
    command: tuple[bytes, ...]
    timeout_s: float  # Including the time to connect.
    reconnects: bool = False


type Queries[T] = Generator[Query, Reply | EchoMQError, T]
"""Yields queries and receives their replies or errors, until it returns a result."""


class Sources:
    """Keeps a topology up to date. Refreshes may overlap, because a late reply loses against a higher epoch."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._turn = 0
        self._reconnect_at = -math.inf
        self._failed_at: dict[Address, float] = {}
        self._replied_at: dict[Address, float] = {}
        self._skipped_at: dict[Address, float] = {}  # When a node failed a query that a refresh can do without.
        self._owners: Hashable = None  # From the reply that the topology is based on.
        self._epoch = 0
        self._supporters: set[Address] = set()  # The sources that have reported these owners.
        self._changed_at = -math.inf

    def rank(self, node: Address) -> tuple[float, float]:
        """Return a sort key. Nodes without a failure come first, latest reply first. The latest failure comes last."""
        return self._last_failure(node), -self._last_reply(node)

    def has_replied(self, node: Address) -> bool:
        """Return whether a node has replied to a recent query."""
        return self._clock() - self._last_reply(node) < _MAX_REPLY_AGE_S

    def record_failure(self, node: Address) -> None:
        """Prefer other sources to this one."""
        self._failed_at[node] = self._clock()

    def record_success(self, node: Address) -> None:
        """Undo `record_failure`."""
        self._failed_at.pop(node, None)

    def start_at(self, turn: int) -> None:
        """Choose which sources form the majority: those from position `turn` in `topology.voters`, wrapping around."""
        self._turn = turn

    def refresh(self, topology: DynamicTopology, full_timeout_s: float, deadline: float) -> Queries[Address | None]:
        """Update the topology. Return a source that reports it, or None if all replies were outdated.

        Sources get a short timeout at first. If none of them replies, sources that timed out are tried again with
        `full_timeout_s`. No further source is tried after `deadline`, and the next refresh starts with the sources that
        were left out.

        Raises:
            EchoMQError: No source responded.
        """
        errors: dict[Address, EchoMQError] = {}
        sources = self._in_order(topology)
        for timeout_s in sorted({min(QUICK_TIMEOUT_S, full_timeout_s), full_timeout_s}):
            replied = yield from self._query_majority(topology, sources, timeout_s, deadline, errors)
            if replied:
                self._forget_former_sources(topology)
                return next((source for source in replied if source in self._supporters), None)
            if self._clock() >= deadline:
                break
            sources = [node for node in sources if isinstance(errors[node], ConnectTimeoutError | OutcomeUnknownError)]
            if topology.primaries:
                # A topology is already in use, so only one source gets the full timeout. Waiting that long for each
                # source would delay noticing a source that comes back meanwhile.
                del sources[1:]
        raise _discovery_error(topology.source_name, list(errors.values()))

    def survey_replicas(self, sentinel: Sentinel, source: Address, timeout_s: float) -> Queries[None]:
        """Run `Sentinel.survey_replicas`, starting with a source that has just replied and may take `timeout_s`."""
        others = sorted((node for node in sentinel.sources if node != source), key=self.rank)
        survey = sentinel.survey_replicas(source, others)
        with suppress(StopIteration):
            node = next(survey)
            while True:
                result = yield Query(node, sentinel.replicas_command, timeout_s if node == source else QUICK_TIMEOUT_S)
                if isinstance(result, EchoMQError):
                    self.record_failure(node)
                node = survey.send(result)

    def read_replicas(self, primary: Address) -> Queries[bytes | None]:
        """Return a primary's reply to `INFO_REPLICATION`, or None if there is none."""
        if self._is_skipped(primary):
            return None
        reply = yield Query(primary, tuple(encode_args(INFO_REPLICATION.args)), QUICK_TIMEOUT_S)
        if isinstance(reply, bytes):
            return reply
        # Repeating a forbidden command would only fill the server's ACL log.
        self._skipped_at[primary] = (
            math.inf if isinstance(reply, ErrorReply) and reply.code == "NOPERM" else self._clock()
        )
        return None

    def find_failover(self, topology: DynamicTopology, *, is_suspected: bool) -> Queries[Address | None]:
        """Ask enough sources that a failover cannot go unnoticed. Return the primary that a sentinel is replacing.

        A routine refresh asks one source, which may not have heard of the failover. A failover that has already
        promoted a replica updates the topology instead. Unless a failover `is_suspected`, sources that were silent are
        left out.
        """
        is_sentinel = isinstance(topology, Sentinel)
        sources = [source for source in self._in_order(topology) if is_suspected or not self._is_skipped(source)]
        replaced = None
        for source in sources if is_sentinel else sources[: topology.majority]:
            try:
                is_replacing = None
                if isinstance(topology, Sentinel):
                    reply = yield from _send(Query(source, topology.epoch_command, QUICK_TIMEOUT_S))
                    is_replacing = topology.read_failover(reply)
                if is_replacing is None:
                    yield from self._query(topology, source, QUICK_TIMEOUT_S)
                elif is_replacing:
                    replaced = topology.primaries[0]
            except EchoMQError:
                self._skipped_at[source] = self._clock()
        return replaced

    def _is_skipped(self, node: Address) -> bool:
        """Return whether to leave a node out of optional queries, so that a silent one does not delay every refresh."""
        return self._clock() - self._skipped_at.get(node, -math.inf) < RETRY_INTERVAL_S

    def _in_order(self, topology: DynamicTopology) -> list[Address]:
        """Return the sources in the order in which to query them.

        A majority of working sources comes first, oldest reply first, which makes them take turns. Sources that have
        failed come last, oldest failure first.
        """
        voters = topology.voters
        start = self._turn % len(voters) if voters else 0
        sources = sorted(dict.fromkeys([*voters[start:], *voters[:start], *topology.sources]), key=self._last_failure)
        majority = [source for source in sources[: topology.majority] if source not in self._failed_at]
        return list(dict.fromkeys([*sorted(majority, key=self._last_reply), *sources]))

    def _query_majority(
        self,
        topology: DynamicTopology,
        sources: list[Address],
        timeout_s: float,
        deadline: float,
        errors: dict[Address, EchoMQError],
    ) -> Queries[list[Address]]:
        """Query until one source confirms the topology and a majority has recently replied. Return who replied."""
        replied: list[Address] = []
        for source in sources:
            # Once a supporter has replied in this refresh, further queries only serve to complete the majority.
            if not self._supporters.isdisjoint(replied):
                if sum(map(self.has_replied, sources)) >= topology.majority:
                    break
                if self.has_replied(source) or self._clock() - self._last_failure(source) < RETRY_INTERVAL_S:
                    continue
            try:
                yield from self._query(topology, source, timeout_s)
            except EchoMQError as error:
                errors[source] = error
                self.record_failure(source)
            else:
                replied.append(source)
                self._replied_at[source] = self._clock()
            if self._clock() >= deadline:
                break
        return replied

    def _query(self, topology: DynamicTopology, source: Address, timeout_s: float) -> Queries[None]:
        """Apply what one source reports, unless it is outdated. The epoch is only read if it reports other owners."""
        reply = yield from _send(Query(source, topology.command, timeout_s, self._should_reconnect(topology, source)))
        if topology.parse_owners(source, reply) != self._owners:
            epoch = topology.parse_epoch(source, (yield from _send(Query(source, topology.epoch_command, timeout_s))))
            # Read the owners again, because the source may have learned of a failover between the two queries. The
            # owners from the first reply would then be stored with the epoch of the new owners.
            reply = yield from _send(Query(source, topology.command, timeout_s))
            if (owners := topology.parse_owners(source, reply)) != self._owners:
                if (yield from self._is_outdated(topology, source, epoch)):
                    self._supporters.discard(source)
                    self.record_failure(source)
                    return
                self._owners, self._epoch, self._supporters = owners, epoch, set()
                self._changed_at = self._clock()
        topology.update(source, reply)
        self._supporters.add(source)
        self.record_success(source)

    def _should_reconnect(self, topology: DynamicTopology, source: Address) -> bool:
        """Return whether to send the next query on a new connection.

        If the URL names only one sentinel, that name is usually a load balancer in front of several. Reconnecting every
        few seconds lets the queries reach more than one of them.
        """
        if not source.is_sentinel or len(topology.sources) > 1 or is_ip_address(source.host):
            return False
        if source in self._supporters and self._clock() < self._reconnect_at:
            return False
        self._reconnect_at = self._clock() + _RECONNECT_INTERVAL_S
        return True

    def _is_outdated(self, topology: DynamicTopology, source: Address, epoch: int) -> Queries[bool]:
        """Return whether to ignore a source that reports other owners.

        A source with a higher epoch is believed at once. With the same epoch, only a supporter is believed at once,
        because it has changed its own reply. Otherwise two sentinels that know the primary by different addresses would
        make every refresh look like a failover. Any other source is believed only if no other source contradicts it.
        """
        if self._owners is None or epoch > self._epoch or (epoch == self._epoch and source in self._supporters):
            return False
        changed_at = self._changed_at
        # Just after the owners have changed, this source may not have heard of the failover yet. If the URL has only
        # one source, there may be no peer to contradict it, so it is ignored for longer.
        if self._clock() - changed_at < (_PROPAGATION_S if len(topology.sources) > 1 else _MAX_REPLY_AGE_S):
            return True
        is_contradicted = yield from self._is_contradicted(topology, source, epoch)
        return is_contradicted or self._changed_at != changed_at  # Another refresh may have run meanwhile.

    def _is_contradicted(self, topology: DynamicTopology, source: Address, epoch: int) -> Queries[bool]:
        """Return whether another source has a higher epoch now, or has the same one and reports the current owners."""
        peers = [peer for peer in topology.sources if peer != source]
        peers.sort(key=lambda peer: (peer not in self._supporters, self.rank(peer)))
        # Without peers, reconnect to the only source several times, to reach the sentinels behind a load balancer.
        for peer in peers[:_MAX_PEERS] or [source] * _MAX_BALANCED_PEERS:
            try:
                reply = yield from _send(Query(peer, topology.epoch_command, QUICK_TIMEOUT_S, reconnects=not peers))
                if (peer_epoch := topology.parse_epoch(peer, reply)) > epoch:
                    return True
                if peer_epoch == epoch:
                    reply = yield from _send(Query(peer, topology.command, QUICK_TIMEOUT_S))
                    if topology.parse_owners(peer, reply) == self._owners:
                        return True
            except EchoMQError:
                if peer in self._supporters and self.has_replied(peer):
                    # This peer reported the current owners moments ago. Its short outage must not send calls back to a
                    # primary that has been replaced.
                    return True
        return False

    def _forget_former_sources(self, topology: DynamicTopology) -> None:
        known = {*topology.primaries, *topology.sources}
        self._supporters &= known
        for times in (self._failed_at, self._replied_at, self._skipped_at):
            for node in times.copy().keys() - known:
                times.pop(node, None)

    def _last_failure(self, node: Address) -> float:
        return self._failed_at.get(node, -math.inf)

    def _last_reply(self, node: Address) -> float:
        return self._replied_at.get(node, -math.inf)


def _send(query: Query) -> Queries[Reply]:
    result = yield query
    if isinstance(result, EchoMQError):
        raise result
    return result


def _discovery_error(source_name: str, errors: list[EchoMQError]) -> EchoMQError:
    """Prefer a configuration error, such as a wrong password, to the errors of unreachable sources."""
    for error in errors:
        if isinstance(error, HandshakeError) and error.step == "auth" and source_name == Sentinel.source_name:
            return HandshakeError("auth", f"{error} For sentinels, these are sentinel_username and sentinel_password.")
        if not (error.is_unreachable or error.is_outcome_unknown):
            return error
    if all(isinstance(error, CredentialsError) for error in errors):
        return errors[0]
    reasons = "; ".join(describe_cause(error) for error in errors)
    combined = DisconnectedError(f"No {source_name} is available: {reasons}")
    combined.__cause__ = errors[0].__cause__
    return combined
