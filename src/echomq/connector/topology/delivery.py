"""Split calls by node, and decide where and when to resend those that a node did not execute.

A connector creates a `Delivery` for a batch of calls, and executes the *hops* that the delivery returns. A hop either
sends some of the calls to one node, or waits and routes them again. The connector reports each outcome with `record`,
which returns the next hops. For example, a call that node A answers with MOVED gets a hop without a node, which `split`
turns into a hop to the slot's new owner.

A call is only resent if it is known not to have run, so resending is safe even for calls that are not idempotent.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import RandomSource
from echomq._utils.errors import ClusterDownError, SlotMigratingError
from echomq.connector.address import Address
from echomq.connector.dispatch import AnyCall
from echomq.connector.topology.cluster import Cluster
from echomq.connector.topology.router import UNAVAILABLE_CODES, NotSentError, Router
from echomq.errors import ConnectionFailedError, DisconnectedError, EchoMQError
from echomq.protocol.call import CLUSTER_CODES, ErrorReply, Reply

_RETRY_CODES: Final = CLUSTER_CODES | UNAVAILABLE_CODES
_INITIAL_DELAY_MS: Final = 5
_MAX_DELAY_MS: Final = 100
# A call that times out closes the connection that it shares with other calls. So with Sentinel or Cluster, a call is
# not resent once less than this share of its timeout is left.
_RESERVED_SHARE: Final = 0.2
# The most resends of a call whose transition is marked `fails_fast`, which means that it must not wait for a failover
# to end. Two are enough to follow a redirect or to replace a stale connection.
_MAX_FAIL_FAST_RESENDS: Final = 2


class Hop(Struct, frozen=True):
    """One step of a `Delivery`: send some of its calls to a node, or wait and then route them again.

    Attributes:
        node: Where to send the calls. If None, wait for `delay_s`, make sure that the topology is known, and `split`.
        indexes: The positions of the calls, in ascending order.
        attempt: How many earlier hops these calls have had, including those that failed before sending.
        asking: Whether to send ASKING before each call, as a cluster requires after an ASK redirect.
        delay_s: How long to wait first. Only applies if `node` is None.
    """

    node: Address | None
    indexes: Sequence[int]
    attempt: int = 0
    asking: bool = False
    delay_s: float = 0.0


class Delivery:
    """Tracks calls until each has its final reply or error. The connector executes the hops, in any order.

    Args:
        router: The connector's router.
        calls: The calls to deliver.
        timeout_s: The reply timeout of the calls.
        rng: Source of jitter.
        node: If given, all calls go to this node, and its redirects and other error replies are not followed up.
    """

    def __init__(
        self,
        router: Router,
        calls: Sequence[AnyCall],
        *,
        timeout_s: float,
        rng: RandomSource,
        node: Address | None = None,
    ) -> None:
        self.calls = calls
        self.timeout_s = timeout_s
        self._results: list[Reply | EchoMQError] = [None] * len(calls)
        self._router = router
        self._rng = rng
        self._node = node

    def start(self) -> list[Hop]:
        """Return the first hops."""
        return self.split(Hop(None, range(len(self.calls))))

    def split(self, hop: Hop) -> list[Hop]:
        """Return one hop for each node that now owns some of the calls."""
        if self._node is not None or not self._router.is_cluster:
            return [Hop(self._node or self._router.node_for(None), hop.indexes, hop.attempt)]
        by_node: dict[Address | None, list[int]] = {}
        for index in hop.indexes:
            keys = self.calls[index].keys  # They are all in one slot.
            by_node.setdefault(self._router.node_for(keys[0] if keys else None), []).append(index)
        return [Hop(node, indexes, hop.attempt) for node, indexes in by_node.items()]

    def calls_of(self, hop: Hop) -> Sequence[AnyCall]:
        """Return the calls to send in a hop."""
        return self.calls if len(hop.indexes) == len(self.calls) else [self.calls[index] for index in hop.indexes]

    def record(self, hop: Hop, results: Sequence[Reply | EchoMQError], *, remaining_s: float) -> list[Hop]:
        """Store the outcome of a hop, and return the hops that follow from it."""
        # The calls to resend, by the target of their ASK redirect. Calls under None are routed again.
        follow_ups: dict[Address | None, list[int]] = {}
        # The first resend is immediate, unless an error reply other than a redirect caused it.
        should_wait = hop.attempt > 0
        for index, result in zip(hop.indexes, results, strict=True):
            self._results[index] = result
            if not isinstance(result, Exception):
                continue
            if isinstance(result, ErrorReply) and self._should_resend(result):
                assert hop.node is not None
                # This error is the result if no time is left for a resend.
                self._results[index] = self._undelivered_error(self.calls[index], hop.node, result)
                follow_ups.setdefault(self._follow(hop, result), []).append(index)
                should_wait |= result.code not in ("MOVED", "ASK")
            elif isinstance(result, NotSentError) or (
                self._router.is_dynamic and isinstance(result, EchoMQError) and result.is_unreachable
            ):
                follow_ups.setdefault(None, []).append(index)
        if not follow_ups or self._should_fail_fast(hop):
            return []
        delay_s = reserved_s = 0.0
        if self._router.is_dynamic:
            reserved_s = self.timeout_s * _RESERVED_SHARE
            if should_wait:
                delay_s = (
                    backoff_delay_ms(hop.attempt, self._rng, initial_ms=_INITIAL_DELAY_MS, max_ms=_MAX_DELAY_MS) / 1000
                )
        if remaining_s - delay_s <= reserved_s:
            return []
        return [
            Hop(node, indexes, hop.attempt + 1, asking=node is not None, delay_s=delay_s)
            for node, indexes in follow_ups.items()
        ]

    def fail(self, hop: Hop, error: EchoMQError, *, remaining_s: float) -> list[Hop]:
        """Like `record`, for a hop that was not sent."""
        return self.record(hop, [error] * len(hop.indexes), remaining_s=remaining_s)

    def finish(self) -> list[Reply | EchoMQError]:
        """Return a reply or an error for each call. Raises the first error if no call was executed."""
        first = self._results[0]
        if isinstance(first, EchoMQError) and all(isinstance(item, ConnectionFailedError) for item in self._results):
            raise first
        return self._results

    def finish_one(self) -> Reply:
        """Return the reply to the only call, or raise its error."""
        (result,) = self.finish()
        if isinstance(result, EchoMQError):
            raise result
        return result

    def _should_fail_fast(self, hop: Hop) -> bool:
        if hop.attempt < _MAX_FAIL_FAST_RESENDS or not self._router.is_dynamic:
            return False
        return all(self.calls[index].transition.fails_fast for index in hop.indexes)

    def _should_resend(self, reply: ErrorReply) -> bool:
        return reply.code in _RETRY_CODES and self._router.is_dynamic and self._node is None

    def _follow(self, hop: Hop, reply: ErrorReply) -> Address | None:
        """Apply a redirect to the slot map, and return the node to send ASKING to, if any."""
        topology = self._router.topology
        if hop.node is None or reply.code not in ("MOVED", "ASK") or not isinstance(topology, Cluster):
            return None
        target = topology.redirect(hop.node, reply)
        return target if reply.code == "ASK" and not hop.asking and self._router.is_known else None

    def _undelivered_error(self, call: AnyCall, node: Address, reply: ErrorReply) -> DisconnectedError:
        """Return the error to raise if time runs out after this reply."""
        prefix, topology = f"{call.description} was not executed", self._router.topology
        if reply.code in ("TRYAGAIN", "ASK", "MOVED"):
            return SlotMigratingError(
                f"{prefix}: its hash slot is moving to another node ({reply.text})."
                " If this persists, run `echomq doctor`, because a server that restricts scripts can look the same."
            )
        if reply.code == "CLUSTERDOWN" and isinstance(topology, Cluster):
            return ClusterDownError(f"{prefix}: {topology.describe_outage(reply)}")
        return DisconnectedError(f"{prefix}: {node} is not accepting writes ({reply.text})")
