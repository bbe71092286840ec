"""Allocation of a worker's concurrency slots to its queues.

A queue is *backlogged* if its last fetch left jobs behind. Free slots are divided among the backlogged queues by
weighted fair queueing: starting a job advances a queue's *virtual time* by `1 / weight`, and each slot goes to the
queue that is furthest behind. With weights 6, 3 and 1, ten job starts are split 6:3:1, however long the jobs run. A
queue earns no credit while it is empty. With strict priority, the first backlogged queue gets every slot.

A queue that is not backlogged may fetch one job even if it has no share. If that job arrives when no slot is free, it
waits in the run queue. Once all are taken, the queue counts as backlogged instead, so that it claims nothing until it
is given one.

While jobs are short, the backlogged queues also divide the `PrefetchLimit` among them, in the same way as free slots.

A sharded queue counts as one queue. Its shards take turns at using its share; see `ShardRotation`.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from heapq import heapify, heapreplace
from typing import ClassVar, Final

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.keys import check_queue
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.worker.fetch.prefetch import PrefetchLimit

MAX_QUEUES: Final = 64
MAX_QUEUE_WEIGHT: Final = 1_000
MAX_WORKER_SHARDS: Final = 512
"""The limit on the shards of all queues together. In a cluster, an idle worker has a connection for each."""

_TURN_MS: Final = 20


def check_weights(weights: Mapping[str, int]) -> dict[str, int]:
    """Validate a mapping from queue name to weight and return a copy in the same order.

    Raises:
        InvalidNameError: A queue name is invalid.
        InvalidOptionError: A weight or the number of queues is out of range.
    """
    checked = {
        check_queue(queue): check_number(f"the weight of {queue}", weight, minimum=1, maximum=MAX_QUEUE_WEIGHT)
        for queue, weight in weights.items()
    }
    if not 0 < len(checked) <= MAX_QUEUES:
        raise InvalidOptionError("queues", list(weights)[:5], f"a list of 1 to {MAX_QUEUES} queues")
    return checked


@dataclass(slots=True)
class _QueueState:
    weight: int
    virtual_time: float = 0.0
    is_backlogged: bool = False
    reserved: int = 0  # slots set aside for the fetch in flight
    waiting: int = 0  # claimed jobs that have no slot yet

    def next_start_time(self) -> float:
        """Return the virtual time of the first waiting job."""
        return self.virtual_time - (self.waiting - 1) / self.weight


class SlotPool:
    """Tracks the slots shared by several queues and decides how many jobs each may fetch. Does no I/O.

    The consumers' views of the pool call `on_change` whenever slots may have become available.
    """

    def __init__(
        self,
        weights: Mapping[str, int],
        *,
        concurrency: int,
        strict: bool = False,
        prefetch: PrefetchLimit | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._queues = {name: _QueueState(weight) for name, weight in check_weights(weights).items()}
        self._strict = strict
        self.on_change = on_change
        self.prefetch = prefetch or PrefetchLimit()
        self._cached_shares: dict[str, int] | None = None
        self._reserved = 0
        self._waiting = 0
        self.concurrency = concurrency
        self.running = 0

    @property
    def free(self) -> int:
        """The number of slots that are neither in use nor reserved."""
        return self.concurrency - self.running - self._reserved

    def is_backlogged(self, name: str) -> bool:
        """Return whether the queue's last fetch left jobs behind."""
        return self._queues[name].is_backlogged

    def is_prefetching(self, name: str) -> bool:
        """Return whether the queue's fetch limit includes jobs that would have to wait for a slot."""
        return self._queues[name].is_backlogged and self.prefetch.available(self._waiting) > 0

    def fetch_limit(self, name: str) -> int:
        """Return how many jobs the queue may fetch now, not counting a fetch in flight."""
        queue = self._queues[name]
        if queue.waiting and not self.is_prefetching(name):
            return 0
        if queue.is_backlogged:
            return self.shares()[name]
        return max(1, self._share_if_backlogged(name))

    def shares(self) -> dict[str, int]:
        """Return each backlogged queue's share of the free slots."""
        if self._cached_shares is None:
            times = {name: queue.virtual_time for name, queue in self._queues.items() if queue.is_backlogged}
            self._cached_shares = self._divide(max(0, self.free) + self.prefetch.available(self._waiting), times)
        return self._cached_shares

    def reserve(self, name: str, size: int) -> None:
        """Reserve up to `size` free slots for a non-blocking fetch."""
        self._set_reserved(self._queues[name], min(size, max(0, self.free)))

    def fetch_finished(self, name: str, *, is_backlogged: bool) -> None:
        """Release the queue's unused reservation and record whether it has more jobs."""
        queue = self._queues[name]
        self._set_reserved(queue, 0)
        self.prefetch.update()
        if is_backlogged and not queue.is_backlogged:
            queue.virtual_time = self._rejoin_time(queue)
        queue.is_backlogged = is_backlogged

    def acquire(self, name: str) -> bool:
        """Take a reserved or free slot for a job. If there is none, count the job as waiting and return False."""
        queue = self._queues[name]
        queue.virtual_time += 1 / queue.weight
        self._cached_shares = None
        if queue.reserved:
            self._set_reserved(queue, queue.reserved - 1)
        elif self.free <= 0:
            queue.waiting += 1
            self._waiting += 1
            return False
        self.running += 1
        return True

    def resize(self, concurrency: int) -> None:
        """Change the number of slots. `free` is negative while more than that are in use."""
        self.concurrency = concurrency
        self._cached_shares = None

    def release(self) -> None:
        """Return a slot to the pool."""
        self.running -= 1
        self._cached_shares = None

    def next_waiting(self) -> str | None:
        """Assign a free slot to a waiting job and return its queue, or None if there is no such slot or job."""
        if not self._waiting or self.free <= 0:
            return None
        times = {name: queue.next_start_time() for name, queue in self._queues.items() if queue.waiting}
        name = next(iter(times)) if self._strict else min(times, key=times.__getitem__)
        self.discard_waiting(name)
        self.running += 1
        return name

    def discard_waiting(self, name: str) -> None:
        """Record that one of the queue's jobs is no longer waiting for a slot."""
        self._queues[name].waiting -= 1
        self._waiting -= 1
        self._cached_shares = None

    def _set_reserved(self, queue: _QueueState, slots: int) -> None:
        self._reserved += slots - queue.reserved
        queue.reserved = slots
        self._cached_shares = None

    def _rejoin_time(self, queue: _QueueState) -> float:
        """Return the virtual time at which an idle queue resumes, with neither credit nor debt for its past."""
        others = [other.virtual_time for other in self._queues.values() if other.is_backlogged] or [queue.virtual_time]
        return min(max(queue.virtual_time, min(others)), max(others) + 1 / queue.weight)

    def _share_if_backlogged(self, idle_name: str) -> int:
        times = {
            name: queue.virtual_time if queue.is_backlogged else self._rejoin_time(queue)
            for name, queue in self._queues.items()
            if queue.is_backlogged or name == idle_name
        }
        return self._divide(max(0, self.free), times)[idle_name]

    def _divide(self, free: int, times: dict[str, float]) -> dict[str, int]:
        """Divide `free` slots among the queues in `times`, which maps names to virtual times."""
        if not free or not times:
            return dict.fromkeys(times, 0)
        if self._strict or len(times) == 1:
            return dict.fromkeys(times, 0) | {next(iter(times)): free}
        return _weighted_shares({name: self._queues[name].weight for name in times}, times, free)


def _weighted_shares(weights: dict[str, int], times: dict[str, float], free: int) -> dict[str, int]:
    """Give each slot to the queue with the lowest resulting virtual time. Ties go to the queue listed first."""
    shares = _water_fill(weights, times, free) if free > len(weights) else dict.fromkeys(weights, 0)
    heap = [(times[name] + (shares[name] + 1) / weights[name], index, name) for index, name in enumerate(weights)]
    heapify(heap)
    for _ in range(free - sum(shares.values())):  # at most as many iterations as there are queues
        virtual_time, index, name = heap[0]
        shares[name] += 1
        heapreplace(heap, (virtual_time + 1 / weights[name], index, name))
    return shares


def _water_fill(weights: dict[str, int], times: dict[str, float], free: int) -> dict[str, int]:
    """Assign most slots in bulk by raising the lowest virtual times to a common level and rounding down."""
    order = sorted(times, key=times.__getitem__)
    total_weight = volume = level = 0.0
    for index, name in enumerate(order):
        total_weight += weights[name]
        volume += weights[name] * times[name]
        level = (free + volume) / total_weight
        if index + 1 == len(order) or level <= times[order[index + 1]]:
            break
    return {name: max(0, int((level - times[name]) * weight)) for name, weight in weights.items()}


class SlotAllocation(ABC):
    """One consumer's view of the worker's slots."""

    prefetch: PrefetchLimit

    is_shared: ClassVar[bool]
    """Whether other consumers use the same slots. If so, `release` wakes the fetchers that can use the slot."""

    takes_turns: ClassVar[bool] = False
    """Whether `free` is 0 except between `request_turn` and the end of that turn."""

    max_unreserved_size: ClassVar[int]
    """The maximum size of a fetch that reserves no slots."""

    @abstractmethod
    def free(self) -> int:
        """Return how many jobs the queue may fetch now."""

    @abstractmethod
    def is_prefetching(self) -> bool:
        """Return whether `free` includes jobs that would have to wait for a slot."""

    def free_for_queue(self) -> int:
        """Like `free`, but regardless of whose turn it is."""
        return self.free()

    def is_full(self) -> bool:
        """Return whether a claimed job would have no slot, because the queue has no share and all slots are taken."""
        return False

    def is_used_by_others(self) -> bool:
        """Return whether more slots will become free for this consumer even if it is running no jobs."""
        return False

    def request_turn(self) -> None:  # noqa: B027 - only shards take turns
        """Request a turn to fetch. Does not wait for it. Idempotent."""

    def is_waiting_for_turn(self) -> bool:
        """Return whether slots are free, but another queue or shard gets to fetch first."""
        return False

    @abstractmethod
    def reserve(self, size: int) -> None:
        """Reserve slots for a non-blocking fetch."""

    @abstractmethod
    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Release the unused reservation after a fetch has returned or failed."""

    def yield_share(self) -> None:
        """Let other queues use this queue's share until it fetches again."""
        self.fetch_finished(is_backlogged=False)

    def resize(self, concurrency: int) -> None:  # noqa: B027 - shared slots follow their pool
        """Change the worker's number of slots."""

    def is_overdrawn(self) -> bool:
        """Return whether a slot must not be passed on, because there are now fewer than are in use."""
        return False

    @abstractmethod
    def acquire(self) -> bool:
        """Take a slot for a job. Return False if the job has to wait for one."""

    @abstractmethod
    def release(self) -> None:
        """Free a slot."""

    @abstractmethod
    def discard_waiting(self) -> None:
        """Record that a job is no longer waiting for a slot."""


class ExclusiveSlots(SlotAllocation):
    """The slots of a single-queue worker: a counter without the overhead of a `SlotPool`."""

    is_shared = False
    max_unreserved_size = MAX_BATCH_SIZE

    def __init__(self, concurrency: int, prefetch: PrefetchLimit | None = None) -> None:
        self._free = self._concurrency = concurrency
        self.prefetch = prefetch or PrefetchLimit()
        self._waiting = 0
        self._is_backlogged = False

    def free(self) -> int:
        """Return the number of unused slots, plus the jobs that may be prefetched."""
        return self._free + self.prefetch.available(self._waiting) if self._is_backlogged else self._free

    def is_prefetching(self) -> bool:
        """Return whether more jobs may be fetched than there are unused slots."""
        return self.free() > self._free

    def reserve(self, size: int) -> None:
        """Do nothing, since no other queue competes for the slots."""

    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Record whether the queue has more jobs."""
        self._is_backlogged = is_backlogged
        self.prefetch.update()

    def resize(self, concurrency: int) -> None:
        """Change the number of slots."""
        self._free += concurrency - self._concurrency
        self._concurrency = concurrency

    def is_overdrawn(self) -> bool:
        """Return whether more slots are in use than there are."""
        return self._free < 0

    def acquire(self) -> bool:
        """Take a slot, or count the job as waiting."""
        if self._free <= 0:
            self._waiting += 1
            return False
        self._free -= 1
        return True

    def release(self) -> None:
        """Free a slot."""
        self._free += 1

    def discard_waiting(self) -> None:
        """Stop counting a job as waiting."""
        self._waiting -= 1


class SharedSlots(SlotAllocation):
    """One queue's share of a `SlotPool`."""

    is_shared = True
    max_unreserved_size = 1  # Every job that such a fetch returns might have to wait for a slot.

    def __init__(self, pool: SlotPool, queue: str) -> None:
        self._pool = pool
        self.prefetch = pool.prefetch
        self._queue = queue

    def free(self) -> int:
        """Return the queue's current fetch limit."""
        return self._pool.fetch_limit(self._queue)

    def is_prefetching(self) -> bool:
        """Return whether the queue's share includes prefetched jobs."""
        return self._pool.is_prefetching(self._queue)

    def is_waiting_for_turn(self) -> bool:
        """Return whether the free slots are reserved for another queue's fetch, which may not need them."""
        return self._pool.free <= 0 < self._pool.concurrency - self._pool.running

    def is_full(self) -> bool:
        """Return whether the pool is full and the queue is not backlogged."""
        return self._pool.free <= 0 and not self._pool.is_backlogged(self._queue)

    def reserve(self, size: int) -> None:
        """Reserve slots in the pool."""
        self._pool.reserve(self._queue, size)

    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Return the unused reservation to the pool."""
        self._pool.fetch_finished(self._queue, is_backlogged=is_backlogged)
        self._pool.on_change()

    def acquire(self) -> bool:
        """Take a slot from the pool, or count the job as waiting."""
        return self._pool.acquire(self._queue)

    def release(self) -> None:
        """Return a slot to the pool."""
        self._pool.release()
        self._pool.on_change()

    def discard_waiting(self) -> None:
        """Stop counting a job as waiting."""
        self._pool.discard_waiting(self._queue)


class ShardRotation:
    """The shards of one queue that want to fetch, in round-robin order. The first may use the queue's whole share.

    Dividing the share instead would shrink every batch of claims and acknowledgements by the number of shards. For the
    same reason, a shard with a backlog keeps its turn for 20 ms, or for one fetch if that takes longer. A shard that
    has caught up leaves the rotation until it is woken.

    Attributes:
        current: The shard whose turn it is.
        waiting: The shard of each claimed job that has no slot yet, oldest first.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._shards: dict[int, None] = {}
        self._turn_ends_ms = 0
        self.current: int | None = None
        self.waiting: deque[int] = deque()

    def join(self, shard: int) -> None:
        """Add a shard at the end, unless it is already waiting."""
        self._shards[shard] = None
        if self.current is None:
            self._start_turn()

    def fetch_finished(self, shard: int, *, is_backlogged: bool) -> None:
        """Remove a shard that has caught up, and move one with a backlog to the end if its turn is over."""
        is_current = shard == self.current
        if not is_backlogged or (is_current and self._clock.monotonic_ms() >= self._turn_ends_ms):
            self._shards.pop(shard, None)
            if is_current:
                self._start_turn()
        if is_backlogged:
            self.join(shard)

    def _start_turn(self) -> None:
        self.current = next(iter(self._shards), None)
        self._turn_ends_ms = self._clock.monotonic_ms() + _TURN_MS


class ShardSlots(SharedSlots):
    """One shard's view of its queue's share. The queue is backlogged while any shard is in the rotation.

    Unlike an unsharded queue, a shard claims no job without a free slot, except to prefetch. A busy worker would
    otherwise hold back one job per shard from the idle workers.
    """

    takes_turns = True

    def __init__(self, pool: SlotPool, queue: str, rotation: ShardRotation, shard: int) -> None:
        super().__init__(pool, queue)
        self._rotation = rotation
        self._shard = shard

    def free(self) -> int:
        """Return the queue's share during this shard's turn, and otherwise 0."""
        is_ready = self._rotation.current == self._shard and self._pool.is_backlogged(self._queue)
        return self._pool.fetch_limit(self._queue) if is_ready else 0

    def free_for_queue(self) -> int:
        """Return the share that the queue has, or would have if a shard asked for it."""
        return min(self._pool.free, self._pool.fetch_limit(self._queue))

    def is_used_by_others(self) -> bool:
        """Return whether jobs are running, which at the start of a turn are usually the previous shard's."""
        return self._pool.running > 0

    def request_turn(self) -> None:
        """Join the rotation."""
        self._rotation.join(self._shard)
        if self._rotation.current == self._shard and not self._pool.is_backlogged(self._queue):
            self._pool.fetch_finished(self._queue, is_backlogged=True)

    def is_waiting_for_turn(self) -> bool:
        """Return whether another shard has the turn and not all slots are running jobs."""
        return self._rotation.current != self._shard and self._pool.running < self._pool.concurrency

    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Return the unused reservation, and pass the turn on if it is over."""
        is_other_turn = self._rotation.current not in (self._shard, None)  # The reservation is then not this shard's.
        self._rotation.fetch_finished(self._shard, is_backlogged=is_backlogged)
        if not is_other_turn:
            super().fetch_finished(is_backlogged=self._rotation.current is not None)

    def yield_share(self) -> None:
        """Let other queues use the share until `request_turn`. The shard keeps its turn."""
        super().fetch_finished(is_backlogged=False)

    def acquire(self) -> bool:
        """Take a slot from the pool, or put the job in line behind those of all shards."""
        has_slot = self._pool.acquire(self._queue)
        if not has_slot:
            self._rotation.waiting.append(self._shard)
        return has_slot

    def discard_waiting(self) -> None:
        """Stop counting a job as waiting."""
        super().discard_waiting()
        self._rotation.waiting.remove(self._shard)


class JobLimit:
    """Enforces `max_jobs` across all queues of a worker. Calls `on_reached` once, when the last job is admitted."""

    def __init__(self, max_jobs: int, on_reached: Callable[[], None]) -> None:
        self._on_reached = on_reached
        self.remaining = max_jobs

    def take(self, count: int) -> int:
        """Return how many of `count` claimed jobs may start. The caller must release the rest."""
        allowed = min(count, self.remaining)
        self.remaining -= allowed
        if allowed and not self.remaining:
            self._on_reached()
        return allowed
