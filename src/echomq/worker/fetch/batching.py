"""Delays fetches briefly so that each round trip claims more jobs.

`Capacity` lets free slots accumulate when the queue has a backlog. `Linger` lets jobs accumulate when they arrive in a
fast stream and the worker has slots to spare.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from echomq._utils.aio import wait_event
from echomq.protocol.sizes import MAX_BATCH_SIZE

MAX_LINGER_MS: Final = 2
"""Upper bound on lingering, regardless of `batch_window`. Other workers are not woken for the delayed jobs."""

# With fewer slots than this, fetching half of them at a time would make the batches too small.
_MIN_SLOTS_TO_SPLIT: Final = 64

# Lingering is worth its latency only if more jobs than this arrive per window.
_MIN_JOBS_PER_WINDOW: Final = 3
# Replies of this size show that jobs already accumulate during the round trip, so lingering would gain nothing.
_NATURAL_BATCH_SIZE: Final = 4
# Lingering stops when the arrival rate drops below this fraction of the rate measured before it started.
_MIN_RATE_RATIO: Final = 0.75
_MAX_SKIPS: Final = 256


class Capacity:
    """Waits until enough slots are free to make a fetch worthwhile.

    Attributes:
        free: Returns how many more jobs the consumer can accept.
        min_batch: The number of free slots at which to fetch without delay.
        max_batch: The maximum size of a fetch. A large worker requests half of its slots at a time, so that the server
            processes the second fetch while the worker runs the jobs of the first.
        is_collecting: Whether the fetcher is waiting for slots. Otherwise `slot_freed` has no effect.
    """

    def __init__(
        self, free: Callable[[], int], *, concurrency: int, batch_window_ms: int, max_batch: int | None = None
    ) -> None:
        self.free = free
        self._fixed_max_batch = max_batch
        self.resize(concurrency)
        self._batch_window_s = batch_window_ms / 1000
        self._changed = asyncio.Event()
        self._batch_ready = asyncio.Event()
        self.is_collecting = False

    def resize(self, concurrency: int) -> None:
        """Derive the batch sizes from the worker's number of slots."""
        self.min_batch = max(1, concurrency // 4)
        self.max_batch = self._fixed_max_batch or min(
            MAX_BATCH_SIZE, concurrency if concurrency < _MIN_SLOTS_TO_SPLIT else concurrency // 2
        )

    def slot_freed(self, *, is_last: bool) -> None:
        """Record a freed slot. `is_last` means that no job is running, so no more slots will follow."""
        if not self.is_collecting:
            return
        self._changed.set()
        if is_last or self.free() >= self.min_batch:
            self._batch_ready.set()

    def notify(self) -> None:
        """Make `wait_for_change` return."""
        self._changed.set()

    def interrupt(self) -> None:
        """Make both `wait_for_change` and `wait_for_batch` return."""
        self._changed.set()
        self._batch_ready.set()

    def start_batch(self) -> None:
        """Start collecting free slots. Must be called before waiting."""
        self._batch_ready.clear()
        self.is_collecting = True

    async def wait_for_change(self, timeout_s: float | None = None) -> None:
        """Wait until a slot is freed, `notify` is called or the timeout expires."""
        self._changed.clear()
        await (self._changed.wait() if timeout_s is None else wait_event(self._changed, timeout_s))

    async def wait_for_batch(self) -> None:
        """Wait until `min_batch` slots are free, no job is running, or the batch window has elapsed."""
        if self._batch_window_s:
            await wait_event(self._batch_ready, self._batch_window_s)
        self.is_collecting = False


class Linger:
    """Detects a fast stream of jobs, for which sleeping between fetches is cheaper than being woken for each job.

    Lingering starts when wake-ups arrive in quick succession and stops when the arrival rate drops. A drop means that
    the stream has ended, or that each job enqueues the next one and the delay is slowing them down. To protect such
    chains, every consecutive unsuccessful trial doubles the number of opportunities skipped before the next one.

    Attributes:
        is_active: Whether the fetcher should call `wait` instead of blocking on the server.
    """

    def __init__(self, batch_window_ms: int) -> None:
        self._window_s = min(batch_window_ms, MAX_LINGER_MS) / 1000
        self._loop = asyncio.get_running_loop()
        self._interrupted = asyncio.Event()
        self._last_sample_s: float | None = None  # the last wake-up, or the last fetch while active
        self._jobs_since_wakeup = 0
        # Moving averages per wake-up. Averaging their ratio instead would underestimate the rate of bursty arrivals.
        self._mean_interval_s = self._window_s
        self._mean_jobs = 1.0
        self._rate_ratio: float | None = None  # moving average of actual to expected arrivals while active
        self._skip_penalty = 0
        self._skips_remaining = 0
        self.is_active = False

    def record_wakeup(self, jobs: int = 0) -> None:
        """Record a wake-up, or a long poll that returned `jobs` jobs, and decide whether to start lingering."""
        now_s = self._loop.time()
        previous_s, self._last_sample_s = self._last_sample_s, now_s
        previous_jobs, self._jobs_since_wakeup = self._jobs_since_wakeup, jobs
        self._rate_ratio = None
        self.is_active = False
        if previous_s is None or not previous_jobs:
            return
        interval_s = min(now_s - previous_s, self._window_s)
        self._mean_interval_s += (interval_s - self._mean_interval_s) / 4
        self._mean_jobs += (previous_jobs - self._mean_jobs) / 4
        is_stream = interval_s < self._window_s and self._seconds_per_job * _MIN_JOBS_PER_WINDOW < self._window_s
        if is_stream and max(previous_jobs, jobs) < _NATURAL_BATCH_SIZE:
            self.is_active = self._skips_remaining == 0
            self._skips_remaining = max(0, self._skips_remaining - 1)

    def record_fetch(self, jobs: int) -> None:
        """Record a non-blocking fetch that returned `jobs` jobs, and decide whether to keep lingering."""
        self._jobs_since_wakeup += jobs
        if not self.is_active or self._last_sample_s is None:
            return
        now_s = self._loop.time()
        ratio = jobs * self._seconds_per_job / max(now_s - self._last_sample_s, self._seconds_per_job)
        self._rate_ratio = ratio if self._rate_ratio is None else (self._rate_ratio + ratio) / 2
        if jobs and self._rate_ratio >= _MIN_RATE_RATIO:
            self._last_sample_s = now_s
            self._skip_penalty = 0
        else:
            self.is_active = False
            self._last_sample_s = None
            self._skips_remaining = self._skip_penalty = min(self._skip_penalty * 2 or 1, _MAX_SKIPS)

    def reset(self) -> None:
        """Discard the rate estimate after a wait has timed out."""
        self.is_active = False
        self._last_sample_s = None
        self._mean_interval_s = self._window_s
        self._mean_jobs = 1.0

    async def wait(self, max_ms: float) -> None:
        """Sleep for one window, but no longer than `max_ms`."""
        self._interrupted.clear()
        await wait_event(self._interrupted, min(self._window_s, max_ms / 1000))

    def interrupt(self) -> None:
        """End the current `wait` early."""
        self._interrupted.set()

    @property
    def _seconds_per_job(self) -> float:
        return self._mean_interval_s / self._mean_jobs
