# Generated from minter_aio.py by tools/generate_sync.py. Do not edit.
"""Create ("mint") job ids in the producer's process.

An id holds a timestamp, a counter and a *node id*: a number that the process leases from the server so that no other
process creates the same ids. `session/node_id_lease.py` decides when to lease one, and this module sends the request.

While the lease lasts, minting needs no round trip. Two processes can still end up with the same node id, for example
if one could not get a lease. The producer detects that when an id already exists, and calls `mint_after_collision`.
"""

from collections.abc import Callable
from operator import methodcaller
from typing import Final

from echomq._utils.errors import NodeLeaseExpiredError, OutOfMemoryError
from echomq._utils.validation import check_number
from echomq.engine.session.node_id_lease import LeaseRequest, LeaseUnreachableError, NodeIdLease
from echomq.engine.session.runner_sync import SyncCallRunner
from echomq.errors import DisconnectedError, OutcomeUnknownError
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import MAX_BATCH_SIZE

MAX_COLLISION_RETRIES: Final = 8
"""Retries for a newly minted id that already exists. Each uses another node id, so one is nearly always enough."""

_MAX_LEASE_ATTEMPTS: Final = 8


class SyncMinter:
    """Mints ascending job ids. `node_id_lease` returns the node id lease of the current session."""

    def __init__(self, runner: SyncCallRunner, node_id_lease: Callable[[], NodeIdLease]) -> None:
        self._runner = runner
        self._node_id_lease = node_id_lease

    def mint(self) -> JobId:
        """Return a new job id, leasing a node id from the server first if necessary."""
        return self.try_mint() or self._mint_with_lease(lambda lease: lease.mint())

    def try_mint(self) -> JobId | None:
        """Like `mint`, but return None if that would need the server."""
        return self._node_id_lease().try_mint()

    def mint_many(self, count: int) -> list[JobId]:
        """Return `count` ascending job ids. Faster than calling `mint` repeatedly."""
        count = check_number("count", count)
        ids: list[JobId] = []
        for start in range(0, count, MAX_BATCH_SIZE):
            ids += self._mint_with_lease(methodcaller("mint_many", min(count - start, MAX_BATCH_SIZE)))
        return ids

    def mint_after_collision(self, job_id: JobId) -> JobId:
        """Switch to another node id and return a new id, because another process has also minted `job_id`."""
        self.report_collision(job_id)
        return self.mint()

    def report_collision(self, job_id: JobId) -> None:
        """Switch to another node id, because another process has also minted `job_id`."""
        self._node_id_lease().report_collision(JobId.parse(job_id))

    def require_renewal(self) -> None:
        """Renew the node id lease before the next mint. For callers that cannot detect a collision afterwards."""
        self._node_id_lease().require_renewal()

    def _mint_with_lease[T](self, mint: Callable[[NodeIdLease], T]) -> T:
        lease = self._node_id_lease()
        for _ in range(_MAX_LEASE_ATTEMPTS):
            request = lease.prepare()
            if isinstance(request, LeaseRequest):
                self._request_lease(lease, request)
            elif request is not None:  # Another caller is already requesting the lease, and this is its future.
                self._runner.wait(request)
            try:
                return mint(lease)
            except NodeLeaseExpiredError:  # The clock jumped, or another thread released the node id.
                continue
        raise NodeLeaseExpiredError

    def _request_lease(self, lease: NodeIdLease, request: LeaseRequest) -> None:
        try:
            lease.accept(request, self._runner.run(request.call))
        except LeaseUnreachableError, OutOfMemoryError:
            # No lease is available, but the enqueue itself may still succeed, for example on another node of a cluster.
            # So mint without a lease for now.
            lease.proceed_unleased(request)
        except OutcomeUnknownError as error:
            # The server may have granted the lease, which is harmless because it expires. The caller's job was
            # certainly not sent, so raise an error that says so rather than "outcome unknown".
            not_sent = DisconnectedError(f"Could not lease a node id, so the job was not sent: {error.reason}")
            lease.fail(request, not_sent)
            raise not_sent from error
        except BaseException as error:
            lease.fail(request, error)
            raise
