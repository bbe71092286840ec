"""Ids for the jobs of a queue, from the node number that this process holds: the protocol face for plain blocking code.

Made from `jobs/minting.py` by `tools/blocking.py`; change that one.
"""

from concurrent.futures import Future

from echomq.batches import MAX_BATCH_SIZE
from echomq.blocking_jobs.part import Part
from echomq.errors import DisconnectedError, NodeLeaseExpiredError, OutcomeUnknownError
from echomq.ids import JobId
from echomq.nodes import LeaseRequest
from echomq.transitions.checks import check_number

__all__ = ["Minting"]


# How often a lease is taken out, or waited for, before minting is given up.
_LEASES_MAX = 8


class Minting(Part):
    """What mints ids."""

    def mint(self) -> JobId:
        """Return a new id, later than every id minted here before. Leases a node number first when none is held.

        Mint an id yourself and pass it on to make an admission repeatable: see `enqueue`. Raises `NodeIdsExhaustedError` when
        all 1024 numbers of the deployment are leased.
        """
        for _ in range(_LEASES_MAX):
            due = self._nodes.prepare()
            if due is not None:
                self._lease(due)
            try:
                return self._nodes.mint()
            except NodeLeaseExpiredError:  # the clock jumped, or another thread returned the number
                continue
        raise NodeLeaseExpiredError

    def mint_many(self, count: int) -> list[JobId]:
        """Return so many new ids, ascending, later than every id minted here before. Else as `mint`, but cheaper."""
        left = check_number("count", count)
        ids: list[JobId] = []
        while left:
            some = self._mint_some(min(left, MAX_BATCH_SIZE))
            ids += some
            left -= len(some)
        return ids

    def _mint_some(self, count: int) -> list[JobId]:
        for _ in range(_LEASES_MAX):
            due = self._nodes.prepare()
            if due is not None:
                self._lease(due)
            try:
                return self._nodes.mint_many(count)
            except NodeLeaseExpiredError:
                continue
        raise NodeLeaseExpiredError

    def _mint_after_collision(self, job_id: JobId) -> JobId:
        """Give up the node number that made an id twice, and mint with another."""
        self._nodes.report_collision(job_id)
        return self.mint()

    def _lease(self, due: "LeaseRequest | Future[None]") -> None:
        """Lease a node number, or wait for whoever does."""
        if not isinstance(due, LeaseRequest):
            self._executor.wait(due)
            return
        try:
            self._nodes.accept(due, self._executor.run(due.call))
        except (
            OutcomeUnknownError
        ) as error:  # a number that nobody knows of lapses, so nothing is in doubt for the caller
            unsent = DisconnectedError(
                f"no id could be minted, since {error.reason} while a node number was asked for; the job that needed"
                " the id was not sent: try again"
            )
            self._nodes.fail(due, unsent)
            raise unsent from error
        except BaseException as error:
            self._nodes.fail(due, error)
            raise
