"""Lease the node id that makes a process's job ids unique.

Producers create ("mint") job ids themselves. A job id holds a timestamp, a counter and a 10-bit *node id*, which stands
for the minting process. It has nothing to do with the nodes of a cluster.

A lease from the server grants exclusive use of a node id for timestamps up to a *high-water mark*, and the next holder
starts above that mark. Uniqueness therefore does not depend on synchronized clocks.

This module does no I/O. A producer calls `prepare`, sends the request that it may get, reports the reply to `accept` or
the error to `fail`, and then calls `mint`. There is no background renewal. The first mint acquires the lease, and a
mint after half of the lease's duration renews it. An idle process lets the lease expire.

The server can lose leases through FLUSHALL, a restart or a failover, and then hand out a node id twice. A process
cannot notice that until it has reached the new primary, and by that time the ids that it has minted may be stored in a
database. Three measures therefore work together:

- Each process picks its node id, and the value at which its counter starts in each millisecond, at random. Two
  processes rarely share a node id, and rarely mint the same job id even if they do.
- After a reconnection, the lease is renewed before the next mint. A process that has lost its node id gets another.
- A process switches to another node id if a newly minted job id turns out to exist.

Sometimes no lease is available: the one cluster node that grants leases is down, or all node ids are leased, usually to
short-lived processes that no longer mint. The process then keeps its node id, or picks a random one, without a lease,
and relies on the last of those measures. It asks for a lease again whenever a renewal would be due.
"""

import os
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import Final, assert_never

from msgspec import Struct

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock
from echomq._utils.errors import clock_out_of_range_error
from echomq._utils.locks import NonReentrantLock
from echomq.errors import DisconnectedError, EchoMQError, UsageError
from echomq.protocol.call import Call
from echomq.protocol.ids import MAX_ID_TIMESTAMP_MS, MAX_NODE_ID, JobId, Minter
from echomq.protocol.nodes.calls import lease_node, return_node
from echomq.protocol.nodes.records import NodeLeased, NodeNotHeld, NodeReturned, NoNodeAvailable

NODE_LEASE_MS: Final = 60_000
"""The lease duration. The node id of a killed process is unavailable for this long."""

LEASE_WAIT_MS: Final = 30_000
"""How long callers wait for another caller's lease request before sending their own."""

CLUSTER_LEASE_TIMEOUT_MS: Final = 500
"""How long a request in a cluster may take before the process goes on without a lease."""

_FIRST_SEQUENCES: Final = 2048
"""A process's counter starts below this in each millisecond, which leaves at least half of the 4,096 values."""


class LeaseUnreachableError(DisconnectedError):
    """The cluster node that grants leases is down. The caller should report this to `proceed_unleased`."""


class LeaseFuture(Future[None]):
    """Completes when a lease request finishes.

    Synchronous code that runs on the thread of the request cannot wait for this future without deadlocking. Such code
    sets `is_abandoned` instead, which makes the next `prepare` return a new request.
    """

    def __init__(self) -> None:
        super().__init__()
        self.thread = threading.get_ident()
        self.is_abandoned = False


class LeaseRequest(Struct, frozen=True):
    """A request given to one caller, which must run `call` and then report to `accept` or `fail`.

    Concurrent callers wait for `done`, so that they all share one node id. `generation` counts how often the process
    had dropped its node id when the request was made, so that a reply from before a later drop can be ignored.
    """

    call: "Call[NodeLeased | NoNodeAvailable]"
    done: LeaseFuture
    generation: int


class NodeIdLease:
    """Mints job ids with a leased node id. Safe across threads, event loops and forks. Call `prepare` first."""

    __slots__ = ("_by_pid", "_clock", "_lease_ms")

    def __init__(self, *, lease_ms: int = NODE_LEASE_MS, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._lease_ms = lease_ms
        self._by_pid: dict[int, _ProcessState] = {}

    @property
    def node_id(self) -> int | None:
        """The current node id, if any."""
        return self._state.node_id

    def try_mint(self) -> JobId | None:
        """Fast path: return a new id, or None if `prepare` must be called first."""
        state = self._by_pid.get(os.getpid())
        return None if state is None else state.minter.mint_before(state.renew_at_ms)

    def mint(self) -> JobId:
        """Return a new id.

        Raises:
            NodeLeaseExpiredError: There is no valid lease. Call `prepare` and try again.
            EchoMQError: The system clock is too far in the future.
        """
        return self._state.minter.mint()

    def mint_many(self, count: int) -> list[JobId]:
        """Return `count` ascending ids, or raise like `mint`."""
        return self._state.minter.mint_many(count)

    def prepare(self) -> "LeaseRequest | Future[None] | None":
        """Check whether the lease must be acquired or renewed.

        Returns:
            A request to run, the future of another caller's request to wait for, or None if minting can proceed.

        Raises:
            EchoMQError: The system clock is too far in the future.
        """
        state, now_ms = self._state, self._clock.unix_ms()
        if now_ms > MAX_ID_TIMESTAMP_MS:
            raise clock_out_of_range_error(now_ms)
        logical_ms = state.minter.logical_time_ms(now_ms)
        if state.node_id is not None and logical_ms < state.renew_at_ms:
            return None
        return state.request(logical_ms, lease_ms=self._lease_ms, monotonic_ms=self._clock.monotonic_ms())

    def accept(self, request: LeaseRequest, verdict: NodeLeased | NoNodeAvailable) -> None:
        """Apply the server's reply to a request. The reply is ignored if the node id was dropped in the meantime."""
        match verdict:
            case NodeLeased(node_id, after_ms, mark_ms):
                self._state.apply(
                    request, node_id, after_ms=after_ms, mark_ms=mark_ms, renew_at_ms=mark_ms - self._lease_ms // 2
                )
            case NoNodeAvailable():
                self.proceed_unleased(request)
            case _:
                assert_never(verdict)

    def proceed_unleased(self, request: LeaseRequest | None = None) -> None:
        """Allow minting for one lease duration, because a request got no lease or the caller cannot wait for one."""
        state = self._state
        mark_ms = min(state.minter.logical_time_ms(self._clock.unix_ms()) + self._lease_ms, MAX_ID_TIMESTAMP_MS)
        state.apply(request, None, after_ms=0, mark_ms=mark_ms, renew_at_ms=mark_ms - self._lease_ms // 2)

    def fail(self, request: LeaseRequest, error: BaseException) -> None:
        """Report a failed request. Waiting callers get the error, or retry if it was specific to this caller."""
        if not isinstance(error, EchoMQError) or isinstance(error, UsageError):
            self._state.finish(request, None)
        else:
            self._state.finish(request, error)

    def require_renewal(self) -> None:
        """Renew the lease before the next mint, because the server may have lost it."""
        if (state := self._by_pid.get(os.getpid())) is not None:
            state.require_renewal()

    def owner_name_for(self, job_id: JobId) -> bytes | None:
        """Return this process's name on the server if it has ever leased the node id of `job_id`."""
        state = self._state
        return state.owner if job_id.node in state.leased_ids else None

    def report_collision(self, job_id: JobId) -> None:
        """Drop the node id that minted `job_id`, because another process is using it too."""
        self._state.drop(job_id.node)

    def release(self) -> "Call[NodeReturned | NodeNotHeld] | None":
        """Drop the node id, and return the call that frees it on the server, if there is one to free."""
        state = self._state
        dropped = state.drop(state.node_id)
        if dropped is None or not state.is_leased:
            return None
        return return_node(state.owner, dropped[0], last_ms=dropped[1])

    @property
    def _state(self) -> "_ProcessState":
        """The state of this process. Created with `setdefault`, because a lock might be held after a fork."""
        pid = os.getpid()
        state = self._by_pid.get(pid)
        if state is None:
            state = self._by_pid.setdefault(pid, _ProcessState(self._clock))
            for other in [other for other in self._by_pid if other != pid]:
                # Forget the state inherited from before a fork, because a descendant could be assigned the same pid.
                self._by_pid.pop(other, None)
        return state


class _ProcessState:
    """The lease and minter of one process."""

    __slots__ = (
        "_generation",
        "_high_water_ms",
        "_in_flight",
        "_lock",
        "_preferred_id",
        "_requested_at_ms",
        "is_leased",
        "leased_ids",
        "minter",
        "node_id",
        "owner",
        "renew_at_ms",
    )

    def __init__(self, clock: Clock) -> None:
        self.owner = SYSTEM_RANDOM.token_hex(16).encode()
        self.minter = Minter.unleased(clock=clock, first_sequence=int(self.owner, 16) % _FIRST_SEQUENCES)
        self.node_id: int | None = None
        self.is_leased = False
        self.leased_ids: set[int] = set()
        self.renew_at_ms = 0
        self._preferred_id = SYSTEM_RANDOM.below(MAX_NODE_ID + 1)
        self._high_water_ms = 0
        self._generation = 0
        self._in_flight: LeaseFuture | None = None
        self._requested_at_ms = 0
        self._lock = NonReentrantLock()

    def request(self, logical_ms: int, *, lease_ms: int, monotonic_ms: int) -> "LeaseRequest | Future[None] | None":
        """Implement `prepare` under the lock. `logical_ms` is the clock, or the last id's timestamp if that is later.

        Only one request is in flight at a time. A stalled request, such as one on a closed event loop, is superseded.
        """
        with self._lock:
            if self.node_id is not None and logical_ms < self.renew_at_ms:
                return None
            current = self._in_flight
            if (
                current is not None
                and not current.is_abandoned
                and monotonic_ms < self._requested_at_ms + LEASE_WAIT_MS
            ):
                # Another caller is already asking. Keep minting while the old lease lasts, and otherwise wait.
                return None if self.node_id is not None and logical_ms < self._high_water_ms else current
            done = LeaseFuture()
            done.set_running_or_notify_cancel()  # A cancelled waiter must not cancel the shared future.
            call = lease_node(
                self.owner,
                node=self.node_id,
                mark_ms=min(logical_ms + lease_ms, MAX_ID_TIMESTAMP_MS),
                lease_ms=lease_ms,
                preferred=self._preferred_id if self.node_id is None else self.node_id,
            )
            request = LeaseRequest(call, done, self._generation)
            self._in_flight, self._requested_at_ms = done, monotonic_ms
            return request

    def apply(
        self, request: LeaseRequest | None, node_id: int | None, *, after_ms: int, mark_ms: int, renew_at_ms: int
    ) -> None:
        """Start using a leased node id. If `node_id` is None, use the current or a random node id without a lease."""
        with self._lock:
            if request is None or request.generation == self._generation:
                was_leased, self.is_leased = self.is_leased, node_id is not None
                if node_id is None:
                    node_id = SYSTEM_RANDOM.below(MAX_NODE_ID + 1) if self.node_id is None else self.node_id
                else:
                    self.leased_ids.add(node_id)
                if node_id == self.node_id and was_leased:
                    self.minter.extend(mark_ms=mark_ms)
                else:
                    self.minter.assign(node_id, after_ms=after_ms, mark_ms=mark_ms)
                    self.node_id = node_id
                self.renew_at_ms, self._high_water_ms = renew_at_ms, mark_ms
        if request is not None:
            self.finish(request, None)

    def require_renewal(self) -> None:
        """Make all callers wait for a renewal. Takes no lock, because a signal handler can cause a reconnection."""
        if self.is_leased:
            self.renew_at_ms = self._high_water_ms = 0

    def finish(self, request: LeaseRequest, error: EchoMQError | None) -> None:
        """Wake the waiting callers. Idempotent."""
        with self._lock:
            if self._in_flight is request.done:
                self._in_flight = None
        with suppress(InvalidStateError):
            if error is None:
                request.done.set_result(None)
            else:
                request.done.set_exception(error)

    def drop(self, node_id: int | None) -> tuple[int, int] | None:
        """Drop `node_id` if it is the current one, and return it with the timestamp of its last job id."""
        with self._lock:
            if node_id is None or node_id != self.node_id:
                return None
            self.node_id = None
            self._generation += 1
            return node_id, self.minter.release()
