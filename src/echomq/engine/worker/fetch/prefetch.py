"""Decides how many jobs a worker *prefetches*: claims ahead of its free slots, while it has a backlog of short jobs.

Without prefetching, a worker with ten slots moves at most ten jobs per round trip, and its slots are idle during each
round trip. The limit follows the measured throughput, so that the prefetched jobs amount to 20 ms of work. For example,
a worker that finishes 5,000 jobs a second may prefetch 100. If the jobs wait much longer than that, they have become
slower, and the run queue returns them to the server for other workers.

Prefetching also pauses while the waiting jobs have as many bytes as one claim may return.
"""

from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.protocol.sizes import MAX_BATCH_BYTES

_BUFFER_S: Final = 0.02
"""How much work to prefetch per slot. Jobs that take longer than this on average are not prefetched."""
_SAMPLE_S: Final = 0.05
"""The shortest interval over which the throughput is measured."""
_SUSPENSION_S: Final = 10


class PrefetchLimit:
    """Derives from a worker's throughput how many claimed jobs may wait for a slot. Shared by all of its queues.

    Args:
        maximum: The upper bound. 0 disables prefetching.
        concurrency: The worker's number of slots.
        clock: Source of monotonic time.

    Attributes:
        finished: The jobs that have freed a slot since the last sample. The caller increments it.
        waiting_bytes: The size of the payloads that are waiting for a slot. The caller keeps it up to date.
    """

    def __init__(self, maximum: int = 0, *, concurrency: int = 1, clock: Clock = SYSTEM_CLOCK) -> None:
        self._maximum = maximum
        self.concurrency = concurrency
        self._clock = clock
        self._sampled_at_s = self._resumes_at_s = self._clock.monotonic_ms() / 1000
        self._limit = 0
        self.finished = 0
        self.waiting_bytes = 0

    @property
    def is_enabled(self) -> bool:
        """Whether the worker's settings allow prefetching."""
        return self._maximum > 0

    def available(self, waiting: int) -> int:
        """Return how many more jobs may be prefetched, given how many are `waiting` for a slot.

        To keep fetches large, the result is 0 until the waiting jobs have fallen to half of the limit.
        """
        return self._limit - waiting if 2 * waiting <= self._limit and self.waiting_bytes < MAX_BATCH_BYTES else 0

    def update(self) -> None:
        """Adjust the limit to the recent throughput."""
        now_s = self._clock.monotonic_ms() / 1000
        if (elapsed_s := now_s - self._sampled_at_s) < _SAMPLE_S:
            return
        per_second = self.finished / elapsed_s
        # Jobs are short if each slot finishes at least one job per `_BUFFER_S`.
        jobs = int(per_second * _BUFFER_S) if per_second * _BUFFER_S >= self.concurrency else 0
        self._limit = min(jobs, self._maximum) if now_s >= self._resumes_at_s else 0
        self._sampled_at_s, self.finished = now_s, 0

    def suspend(self) -> None:
        """Stop prefetching for a while, so that a mix of short and long jobs does not cause constant releases."""
        self._limit = 0
        self._resumes_at_s = self._clock.monotonic_ms() / 1000 + _SUSPENSION_S
