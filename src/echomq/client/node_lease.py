"""Holding a node number: when to lease, renew and return it, as decisions without I/O.

A process leases its node number from the server at its first mint (weakness W1 of the protocol: two processes that
share a number mint the same ids). The lease says: ids of this number, for instants up to the *mark*, are yours alone.
The next holder starts above the last one's mark. Nothing depends on a clock being right: a host that is
five minutes ahead has a mark that is five minutes ahead.

The lease is renewed by whoever mints, when half of it has passed, so an idle process holds no number for longer than
one lease, and no background task exists. A process that forks loses its number to the parent.

A server can lose its leases: FLUSHALL, a restart without its data, a failover to a replica that lags. Then a number may
be leased anew while its old holder still mints, so what says that a fresh id exists already is taken for what it is, a
collision: `collided` gives the number up (see `AsyncJobs.enqueue`). New numbers are asked for at a random place, so that
whoever begins anew hardly ever meets a number in use.
"""

import os
import secrets
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, assert_never

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.locks import NonReentrantLock
from echomq.errors import ClockOutOfRangeError, EchoMQError, NodeIdsExhaustedError, ReentrantCallError
from echomq.protocol.call import Call
from echomq.protocol.ids import MAX_ID_TIMESTAMP_MS, MAX_NODE_ID, JobId, Minter
from echomq.protocol.records import NodeLeased, NodeNotHeld, NodeReturned, NoNodeAvailable
from echomq.protocol.transitions.nodes import lease_node, return_node

__all__ = ["LEASE_WAIT_MS", "NODE_LEASE_MS", "LeaseFuture", "LeaseRequest", "NodeIdLease"]

NODE_LEASE_MS: Final = 60_000
"""How long a node number is leased, in ms. A process that was killed keeps its number from others for this long."""

LEASE_WAIT_MS: Final = 15_000
"""How long others wait for whoever leases the number before they try themselves, in ms."""


class LeaseFuture(Future[None]):
    """What others wait for while somebody leases the number.

    Plain code in the `thread` of that somebody would wait in vain: it interrupts the lease, or blocks the event loop
    that it goes on in. It says `is_given_up`, and has the right to lease at its next `due`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.thread = threading.get_ident()
        self.is_abandoned = False


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """The right to ask for the number, for one caller at a time: run `call` and hand the answer to `accept`.

    Whoever cannot says `failed`. The others wait for `done` meanwhile, so that a thousand first mints at once lease one
    number and not a thousand.
    """

    call: "Call[NodeLeased | NoNodeAvailable]"
    done: LeaseFuture
    generation: int


class NodeIdLease:
    """Mints ids with a node number that is leased from the server, or given by hand.

    With `node` the number is the caller's responsibility and no lease is ever due; a forked child then cannot mint,
    since it would mint its parent's ids again. Otherwise the owner asks `due` before minting, and does what it says.
    Safe to use from several threads and event loops, and in forked children.
    """

    __slots__ = ("_by_pid", "_clock", "_fixed", "_lease_ms")

    def __init__(
        self, *, node_id: int | None = None, lease_ms: int = NODE_LEASE_MS, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._clock = clock
        self._fixed = node_id is not None
        self._lease_ms = lease_ms
        minter = Minter.unleased(clock=clock) if node_id is None else Minter(node_id, clock=clock)
        self._by_pid = {os.getpid(): _ProcessState(minter, node_id)}

    @property
    def node_id(self) -> int | None:
        """The number held now, or None."""
        return self._state.node_id

    def try_mint(self) -> JobId | None:
        """Return a new id, or None when `due` may have something to say first, as before the first one."""
        held = self._by_pid.get(os.getpid())
        return None if held is None else held.minter.mint_before(held.renew_at_ms)

    def mint(self) -> JobId:
        """Return a new id.

        Raises `NodeLeaseExpiredError` when no number is held, `due` then says what to do; and `ClockOutOfRangeError`.
        """
        return self._state.minter.mint()

    def mint_many(self, count: int) -> list[JobId]:
        """Return so many new ids, 1 or more, ascending; all or none. Raises as `mint` does."""
        return self._state.minter.mint_many(count)

    def prepare(self) -> "LeaseRequest | Future[None] | None":
        """Say what is to be done before minting: a `LeaseRequest` to take out, somebody else's to wait for, or nothing.

        A lease is due before the first mint, after a fork, once half of it has passed, and as soon as the clock or the
        ids have run past what is left of it. While somebody renews, the others go on minting up to the mark. The future
        raises what prevented the lease. Raises `ClockOutOfRangeError`.
        """
        if self._fixed:
            return None
        held, now_ms = self._state, self._clock.unix_ms()
        if now_ms > MAX_ID_TIMESTAMP_MS:
            raise ClockOutOfRangeError(now_ms)
        reached_ms = held.minter.logical_time_ms(now_ms)
        if held.node_id is not None and reached_ms < held.renew_at_ms:
            return None
        return held.request(reached_ms, lease_ms=self._lease_ms, monotonic_ms=self._clock.monotonic_ms())

    def accept(self, lease: LeaseRequest, answer: NodeLeased | NoNodeAvailable) -> None:
        """Take the answer to a lease's call. Raises `NodeIdsExhaustedError` when every number is leased.

        An answer that comes after the number was given up (`collided`, `call_to_return`) is not taken.
        """
        match answer:
            case NodeLeased(node, after_ms, mark_ms):
                self._state.apply(
                    lease, node, after_ms=after_ms, mark_ms=mark_ms, renew_at_ms=mark_ms - self._lease_ms // 2
                )
            case NoNodeAvailable(retry_after_ms):
                error = NodeIdsExhaustedError(retry_after_ms)
                self.fail(lease, error)
                raise error
            case _:
                assert_never(answer)

    def fail(self, lease: LeaseRequest, error: BaseException) -> None:
        """Say that a lease's call brought no answer: those who wait get the error, or try themselves."""
        if not isinstance(error, EchoMQError) or isinstance(error, ReentrantCallError):  # no matter of theirs
            self._state.finish(lease, None)
        else:
            self._state.finish(lease, error)

    def report_collision(self, job_id: JobId) -> None:
        """Give up the number an id was minted with: somebody else mints with it, after the server lost its leases.

        The next lease is one of another number. Does nothing when that number is no longer held.
        """
        if not self._fixed:
            self._state.drop(job_id.node)

    def release(self) -> "Call[NodeReturned | NodeNotHeld] | None":
        """Give up the number and return the call that frees it for others, or None when there is none to free.

        The number lapses by itself when the call is never run.
        """
        if self._fixed:
            return None
        held = self._state
        given_up = held.drop(held.node_id)
        return None if given_up is None else return_node(held.owner, given_up[0], last_ms=given_up[1])

    @property
    def _state(self) -> "_ProcessState":
        """What this process holds. A forked child begins with nothing, under an owner's name of its own.

        The child's part is made by `setdefault`, which is one step however many threads get here first, and never by a
        lock: the parent's other threads may have held that at the fork.
        """
        pid = os.getpid()
        held = self._by_pid.get(pid)
        if held is None:
            held = self._by_pid.setdefault(pid, _ProcessState(Minter.unleased(clock=self._clock), None))
            for other in [other for other in self._by_pid if other != pid]:
                self._by_pid.pop(other, None)  # a grandchild may be given the number of a process that has ended
        return held


class _ProcessState:
    """The number of one process, its minter, and the name that it is leased under."""

    __slots__ = (
        "_generation",
        "_high_water_ms",
        "_in_flight",
        "_lock",
        "_preferred_id",
        "_requested_at_ms",
        "minter",
        "node_id",
        "owner",
        "renew_at_ms",
    )

    def __init__(self, minter: Minter, node_id: int | None) -> None:
        self.minter = minter
        self.node_id = node_id
        self.owner = secrets.token_hex(16).encode()
        self.renew_at_ms = 0 if node_id is None else MAX_ID_TIMESTAMP_MS + 1  # a number given by hand lasts
        self._preferred_id = secrets.randbelow(MAX_NODE_ID + 1)
        self._high_water_ms = 0
        self._generation = 0
        self._in_flight: LeaseFuture | None = None
        self._requested_at_ms = 0
        self._lock = NonReentrantLock()

    def request(self, reached_ms: int, *, lease_ms: int, monotonic_ms: int) -> "LeaseRequest | Future[None] | None":
        """Give the right to lease to the first who asks. The others mint on with what is held, or wait.

        Whoever has the right and does nothing for too long, since its event loop ended, loses it to the next.
        """
        with self._lock:
            if self.node_id is not None and reached_ms < self.renew_at_ms:
                return None
            asked = self._in_flight
            if asked is not None and not asked.is_abandoned and monotonic_ms < self._requested_at_ms + LEASE_WAIT_MS:
                return None if self.node_id is not None and reached_ms < self._high_water_ms else asked
            done = LeaseFuture()
            done.set_running_or_notify_cancel()  # whoever waits may be cancelled, and must not cancel it for the others
            call = lease_node(
                self.owner,
                node=self.node_id,
                mark_ms=min(reached_ms + lease_ms, MAX_ID_TIMESTAMP_MS),
                lease_ms=lease_ms,
                preferred=self._preferred_id,
            )
            lease = LeaseRequest(call, done, self._generation)
            self._in_flight, self._requested_at_ms = done, monotonic_ms
            return lease

    def apply(self, lease: LeaseRequest, node: int, *, after_ms: int, mark_ms: int, renew_at_ms: int) -> None:
        with self._lock:
            if lease.generation == self._generation:
                if node == self.node_id:
                    self.minter.extend(mark_ms=mark_ms)
                else:
                    self.minter.assign(node, after_ms=after_ms, mark_ms=mark_ms)
                    self.node_id = node
                self.renew_at_ms, self._high_water_ms = renew_at_ms, mark_ms
        self.finish(lease, None)

    def finish(self, lease: LeaseRequest, error: EchoMQError | None) -> None:
        """Let those who wait go on, once."""
        with self._lock:
            if self._in_flight is lease.done:
                self._in_flight = None
        with suppress(InvalidStateError):
            if error is None:
                lease.done.set_result(None)
            else:
                lease.done.set_exception(error)

    def drop(self, node: int | None) -> tuple[int, int] | None:
        """Give up the number if it is this one; return it with the last instant that was minted for."""
        with self._lock:
            if node is None or node != self.node_id:
                return None
            self.node_id = None
            self._generation += 1
            return node, self.minter.release()
