# Generated from ../_async/base.py by tools/generate_sync.py. Do not edit.
"""What the faces of one queue have in common, and what runs their calls, for asyncio.

`blocking_face.py` is made from this file by `tools/blocking.py`; change this one.

What the parts of `AsyncJobs` stand on: the protocol face for asyncio.

`blocking_jobs/part.py` is made from this file by `tools/blocking.py`; change this one.

Ids for the jobs of a queue, from the node number that this process holds: the protocol face for asyncio.

`blocking_jobs/minting.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol, TypeVar

from echomq._utils.validation import check_number
from echomq.client.node_lease import LeaseRequest, NodeIdLease
from echomq.errors import DisconnectedError, EchoMQError, NodeLeaseExpiredError, OutcomeUnknownError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE, select_batch_error

__all__ = ["Minting", "Part", "SyncCallExecutor", "SyncQueueBase"]


A = TypeVar("A")

# How many batches go out together: enough to hide the round trip, few enough to keep buffers small.
_BATCHES_AT_ONCE = 16


class SyncCallExecutor(Protocol):
    """What runs calls: a driver's client."""

    def run(self, call: Call[A]) -> A:
        """Run one call and return its answer."""
        ...

    def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Run calls in one round trip and return each one's answer or exception, in order."""
        ...

    def wait(self, future: "Future[None]") -> None:
        """Wait for what another task or thread does. Raises what prevented it."""
        ...


class SyncQueueBase:
    """A face of one queue: what has methods that make calls and have them run."""

    def __init__(self, queue: str, executor: SyncCallExecutor) -> None:
        self._keys = QueueKeys(queue)
        self._executor = executor

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.queue!r})"

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._keys.queue

    @property
    def keys(self) -> QueueKeys:
        """The queue's keys."""
        return self._keys

    def _run_all(self, calls: Sequence[Call[A]], *, at_once: int = _BATCHES_AT_ONCE) -> list[A]:
        """Run calls, so many in a round trip, and return their answers in order. Raises the first exception."""
        answers: list[A] = []
        for answer in self._run_until_failure(calls, at_once=at_once):
            if isinstance(answer, EchoMQError):
                raise answer
            answers.append(answer)
        return answers

    def _run_until_failure(self, calls: Sequence[Call[A]], *, at_once: int = _BATCHES_AT_ONCE) -> list[A | EchoMQError]:
        """Run calls, so many in a round trip, and return each one's answer or exception, in order.

        After a round trip with a failure there is none: the exception stands for the calls that were not sent as well.
        """
        answers: list[A | EchoMQError] = []
        for at in range(0, len(calls), at_once):
            try:
                answers += self._executor.run_all(calls[at : at + at_once])
            except EchoMQError as error:  # nothing of these was sent
                answers.append(error)
            if (failure := select_batch_error(answers[at:])) is not None:
                return answers + [failure] * (len(calls) - len(answers))
        return answers


class Part(SyncQueueBase):
    """A part of the methods of `AsyncJobs`, which are all its parts together."""

    def __init__(
        self, queue: str, executor: SyncCallExecutor, node_lease: Callable[[], NodeIdLease], *, max_payload_bytes: int
    ) -> None:
        super().__init__(queue, executor)
        self._node_lease = node_lease
        self._max_payload_bytes = max_payload_bytes

    def _told(self, jobs: Sequence[JobId | str], call_for: Callable[[list[JobId]], Call[tuple[A, ...]]]) -> list[A]:
        """Ask about jobs, a batch at a time. An answer may be about the first few; the rest is asked again."""
        left = [JobId.parse(job) for job in jobs]
        answers: list[A] = []
        while left:
            told = self._executor.run(call_for(left[:MAX_BATCH_SIZE]))
            answers += told
            left = left[len(told) :]
        return answers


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
            due = self._node_lease().prepare()
            if due is not None:
                self._lease(due)
            try:
                return self._node_lease().mint()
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
            due = self._node_lease().prepare()
            if due is not None:
                self._lease(due)
            try:
                return self._node_lease().mint_many(count)
            except NodeLeaseExpiredError:
                continue
        raise NodeLeaseExpiredError

    def _mint_after_collision(self, job_id: JobId) -> JobId:
        """Give up the node number that made an id twice, and mint with another."""
        self._node_lease().report_collision(job_id)
        return self.mint()

    def _lease(self, due: "LeaseRequest | Future[None]") -> None:
        """Lease a node number, or wait for whoever does."""
        if not isinstance(due, LeaseRequest):
            self._executor.wait(due)
            return
        try:
            self._node_lease().accept(due, self._executor.run(due.call))
        except (
            OutcomeUnknownError
        ) as error:  # a number that nobody knows of lapses, so nothing is in doubt for the caller
            unsent = DisconnectedError(
                f"no id could be minted, since {error.reason} while a node number was asked for; the job that needed"
                " the id was not sent: try again"
            )
            self._node_lease().fail(due, unsent)
            raise unsent from error
        except BaseException as error:
            self._node_lease().fail(due, error)
            raise
