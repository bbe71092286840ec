"""What the parts of `SyncJobs` stand on: the protocol face for plain blocking code.

Made from `jobs/part.py` by `tools/blocking.py`; change that one.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from echomq.batches import MAX_BATCH_SIZE
from echomq.blocking_face import SyncCallExecutor, SyncQueueBase
from echomq.ids import JobId
from echomq.nodes import NodeIdLease
from echomq.transitions.call import Call

__all__ = ["Part"]

A = TypeVar("A")


class Part(SyncQueueBase):
    """A part of the methods of `SyncJobs`, which are all its parts together."""

    def __init__(self, queue: str, executor: SyncCallExecutor, nodes: NodeIdLease, *, max_payload_bytes: int) -> None:
        super().__init__(queue, executor)
        self._nodes = nodes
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
