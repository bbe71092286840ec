"""What the parts of `AsyncJobs` stand on: the protocol face for asyncio.

`blocking_jobs/part.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from echomq.batches import MAX_BATCH_SIZE
from echomq.face import AsyncCallExecutor, AsyncQueueBase
from echomq.ids import JobId
from echomq.nodes import NodeIdLease
from echomq.transitions.call import Call

__all__ = ["Part"]

A = TypeVar("A")


class Part(AsyncQueueBase):
    """A part of the methods of `AsyncJobs`, which are all its parts together."""

    def __init__(self, queue: str, executor: AsyncCallExecutor, nodes: NodeIdLease, *, max_payload_bytes: int) -> None:
        super().__init__(queue, executor)
        self._nodes = nodes
        self._max_payload_bytes = max_payload_bytes

    async def _told(
        self, jobs: Sequence[JobId | str], call_for: Callable[[list[JobId]], Call[tuple[A, ...]]]
    ) -> list[A]:
        """Ask about jobs, a batch at a time. An answer may be about the first few; the rest is asked again."""
        left = [JobId.parse(job) for job in jobs]
        answers: list[A] = []
        while left:
            told = await self._executor.run(call_for(left[:MAX_BATCH_SIZE]))
            answers += told
            left = left[len(told) :]
        return answers
