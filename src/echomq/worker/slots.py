"""Who may take the next free slots when one worker serves many queues: pure, so that every case is a row of a table.

All queues share one number of slots. A queue that is known to have more work than it was given is **hungry**. Free
slots are dealt out among the hungry ones one by one, each to the queue that has had the fewest starts for its weight:
with weights 6, 3 and 1, of ten starts they get six, three and one, however long their jobs run. What one does not use
goes to the others. In strict order the first hungry queue gets all.

A queue that comes back after a rest begins where the hungriest stands: it has no claim on what it did not want then.

A queue that is not hungry may ask for one job even when no slot is free, so that somebody waits on the server for what
arrives there. A job that comes so, without a slot, waits in the worker for the next one and is the first to get it:
there is one for each queue at most.

What one queue has of a worker's slots: all of them, or its part of those that many queues share.

How many jobs a worker may still begin, for one that is to end after a number of them.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from heapq import heapify, heapreplace
from typing import ClassVar, Final

from echomq.errors import InvalidOptionError
from echomq.protocol.keys import check_queue
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.validation import check_number

__all__ = [
    "MAX_QUEUES",
    "MAX_QUEUE_WEIGHT",
    "ExclusiveSlots",
    "JobLimit",
    "SharedSlots",
    "SlotAllocation",
    "SlotPool",
    "check_weights",
]


MAX_QUEUES: Final = 64
MAX_QUEUE_WEIGHT: Final = 1_000


def check_weights(weights: Mapping[str, int]) -> dict[str, int]:
    """Return the weights of queues by name, in their order.

    Raises `InvalidNameError` for a queue's name, and `InvalidOptionError` for none, more than 64, or a weight outside 1..1000.
    """
    checked = {
        check_queue(queue): check_number(f"the weight of {queue}", weight, minimum=1, maximum=MAX_QUEUE_WEIGHT)
        for queue, weight in weights.items()
    }
    if not 0 < len(checked) <= MAX_QUEUES:
        raise InvalidOptionError("queues", list(weights)[:5], f"1 to {MAX_QUEUES} queues")
    return checked


class _Queue:
    """What is known of one queue. `starts` is its number of starts for its weight, in common units of all queues.

    `asked` are slots that are promised to its ask, `spare` its jobs that wait for a slot.
    """

    __slots__ = ("asked", "is_backlogged", "spare", "starts", "weight")

    def __init__(self, weight: int) -> None:
        self.weight = weight
        self.starts = 0.0
        self.is_backlogged = False
        self.asked = 0
        self.spare = 0


class SlotPool:
    """The slots of a worker, and what each queue may ask for."""

    def __init__(self, weights: Mapping[str, int], *, concurrency: int, strict: bool = False) -> None:
        self._queues = {queue: _Queue(weight) for queue, weight in check_weights(weights).items()}
        self._strict = strict
        self._shares: dict[str, int] | None = None  # of the hungry ones, as long as nothing happens
        self._asked = 0
        self._spares = 0
        self.concurrency = concurrency
        self.running = 0
        """How many are taken."""

    @property
    def free(self) -> int:
        """How many are neither taken nor promised to an ask that is on its way."""
        return self.concurrency - self.running - self._asked

    def is_backlogged(self, name: str) -> bool:
        """Say whether a queue is known to have more work than it was given."""
        return self._queues[name].is_backlogged

    def fetch_limit(self, name: str) -> int:
        """Return for how many jobs a queue may ask now, beside what it has asked for."""
        queue = self._queues[name]
        if queue.spare:
            return 0
        if queue.is_backlogged:
            return self.shares()[name]
        return max(1, self._share_of_one_more(name, queue))

    def shares(self) -> dict[str, int]:
        """Return how many of the free slots each hungry queue may have."""
        if self._shares is None:
            hungry = {name: queue for name, queue in self._queues.items() if queue.is_backlogged}
            self._shares = self._dealt(hungry, {name: queue.starts for name, queue in hungry.items()})
        return self._shares

    # --- what happens -----------------------------------------------------------------------------------------------

    def reserve(self, name: str, size: int) -> None:
        """Note an ask that will be answered at once: what is free of its slots is promised. One that waits is not."""
        promised = min(size, max(0, self.free))
        self._promise(self._queues[name], promised)

    def fetch_finished(self, name: str, *, is_backlogged: bool) -> None:
        """Note an answer, or that there is none, and whether the queue has more than it gave."""
        queue = self._queues[name]
        self._promise(queue, 0)
        if is_backlogged and not queue.is_backlogged:
            others = [other.starts for other in self._queues.values() if other.is_backlogged]
            queue.starts = max(queue.starts, min(others)) if others else queue.starts
        queue.is_backlogged = is_backlogged

    def acquire(self, name: str) -> bool:
        """Take a slot for a job of the queue: one that was promised to its ask, or one that is free.

        False: there is none, since the ask was one that waited. The job waits for the next slot: see `next_waiting`.
        """
        queue = self._queues[name]
        queue.starts += 1 / queue.weight
        self._shares = None
        if queue.asked:
            self._promise(queue, queue.asked - 1)
        elif self.free <= 0:
            queue.spare += 1
            self._spares += 1
            return False
        self.running += 1
        return True

    def release(self) -> None:
        """Give a slot back."""
        self.running -= 1
        self._shares = None

    def next_waiting(self) -> str | None:
        """Return the queue whose waiting job takes the slot that is free, and take it; None: there is no such job."""
        if not self._spares or self.free <= 0:
            return None
        waiting = [(name, queue) for name, queue in self._queues.items() if queue.spare]
        name, queue = waiting[0] if self._strict else min(waiting, key=lambda each: each[1].starts)
        queue.spare -= 1
        self._spares -= 1
        self.running += 1
        self._shares = None
        return name

    def discard_waiting(self, name: str) -> None:
        """Say that a waiting job of a queue will not run here."""
        self._queues[name].spare -= 1
        self._spares -= 1

    def _promise(self, queue: _Queue, slots: int) -> None:
        self._asked += slots - queue.asked
        queue.asked = slots
        self._shares = None

    # --- dealing ----------------------------------------------------------------------------------------------------

    def _share_of_one_more(self, name: str, queue: _Queue) -> int:
        """Return how many of the free slots a queue may have that is not hungry: as one that has just become so."""
        chosen = {each: other for each, other in self._queues.items() if other.is_backlogged or other is queue}
        begins = {each: other.starts for each, other in chosen.items()}
        if len(chosen) > 1:
            begins[name] = max(queue.starts, min(starts for each, starts in begins.items() if each != name))
        return self._dealt(chosen, begins)[name]

    def _dealt(self, queues: dict[str, _Queue], begins: dict[str, float]) -> dict[str, int]:
        """Deal the free slots out among these, which begin with so many starts for their weight."""
        free = max(0, self.free)
        if not free or not queues:
            return dict.fromkeys(queues, 0)
        if self._strict:
            return dict.fromkeys(queues, 0) | {next(iter(queues)): free}
        return _deal({name: queue.weight for name, queue in queues.items()}, begins, free)


def _deal(weights: dict[str, int], begins: dict[str, float], free: int) -> dict[str, int]:
    """Deal slots out, each to the queue whose starts for its weight are fewest then; at a tie to the first one."""
    shares = _whole_shares(weights, begins, free) if free > len(weights) else dict.fromkeys(weights, 0)
    places = enumerate(weights.items())
    next_starts = [(begins[name] + (shares[name] + 1) / weight, place, name) for place, (name, weight) in places]
    heapify(next_starts)
    for _ in range(free - sum(shares.values())):  # no more than there are queues
        starts, place, name = next_starts[0]
        shares[name] += 1
        heapreplace(next_starts, (starts + 1 / weights[name], place, name))
    return shares


def _whole_shares(weights: dict[str, int], begins: dict[str, float], free: int) -> dict[str, int]:
    """Return what each gets before the last few: all are filled up to one common level, as water would."""
    order = sorted(begins, key=begins.__getitem__)
    total = volume = level = 0.0
    for place, name in enumerate(order):
        total += weights[name]
        volume += weights[name] * begins[name]
        level = (free + volume) / total
        if place + 1 == len(order) or level <= begins[order[place + 1]]:
            break
    return {name: max(0, int((level - begins[name]) * weight)) for name, weight in weights.items()}


class SlotAllocation(ABC):
    """Slots, as the shift of one queue sees them."""

    notifies_on_release: ClassVar[bool]
    """Whether the shifts of all queues that may ask for more are told when a slot is given back, this one's too."""

    @property
    @abstractmethod
    def max_long_poll_size(self) -> int:
        """For how many jobs an ask may be that the server keeps until there is work."""

    @abstractmethod
    def free(self) -> int:
        """Return for how many jobs the queue may ask now."""

    @abstractmethod
    def reserve(self, size: int) -> None:
        """Note an ask that will be answered at once."""

    @abstractmethod
    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Note that the ask was answered, or failed, and whether the queue has more than it gave."""

    @abstractmethod
    def yield_share(self) -> None:
        """Note that the queue will not ask for a while, whatever it has: until it does, others may have its slots."""

    @abstractmethod
    def acquire(self) -> bool:
        """Take a slot for a job. False: there is none; the job waits, and its shift is told when there is."""

    @abstractmethod
    def release(self) -> None:
        """Give a slot back."""

    @abstractmethod
    def discard_waiting(self) -> None:
        """Say that a job that waits for a slot will not run here."""


class ExclusiveSlots(SlotAllocation):
    """All slots: nobody else wants any, so that nothing has to be promised."""

    __slots__ = ("_concurrency", "_running")

    notifies_on_release = False

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._running = 0

    @property
    def max_long_poll_size(self) -> int:
        """As many as one ask can be for."""
        return MAX_BATCH_SIZE

    def free(self) -> int:
        """Return how many are not taken."""
        return self._concurrency - self._running

    def reserve(self, size: int) -> None:
        """Note nothing."""

    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Note nothing."""

    def yield_share(self) -> None:
        """Note nothing."""

    def acquire(self) -> bool:
        """Take a slot. There always is one, since no more is asked for."""
        self._running += 1
        return True

    def release(self) -> None:
        """Give a slot back."""
        self._running -= 1

    def discard_waiting(self) -> None:
        """Forget nothing: no job waits."""


class SharedSlots(SlotAllocation):
    """A part of the slots that many queues share. `on_change` is called when there may be more for others."""

    __slots__ = ("_on_change", "_queue", "_slots")

    notifies_on_release = True

    def __init__(self, slots: SlotPool, queue: str, on_change: Callable[[], None]) -> None:
        self._slots = slots
        self._queue = queue
        self._on_change = on_change

    @property
    def max_long_poll_size(self) -> int:
        """One: slots are promised to nobody for as long as the server keeps an ask, so it may have to wait for one."""
        return 1

    def free(self) -> int:
        """Return for how many jobs the queue may ask now."""
        return self._slots.fetch_limit(self._queue)

    def reserve(self, size: int) -> None:
        """Note an ask that will be answered at once."""
        self._slots.reserve(self._queue, size)

    def fetch_finished(self, *, is_backlogged: bool) -> None:
        """Note that the ask was answered, or failed."""
        self._slots.fetch_finished(self._queue, is_backlogged=is_backlogged)
        self._on_change()

    def yield_share(self) -> None:
        """Note that the queue will not ask for a while."""
        self._slots.fetch_finished(self._queue, is_backlogged=False)
        self._on_change()

    def acquire(self) -> bool:
        """Take a slot for a job, or have it wait."""
        return self._slots.acquire(self._queue)

    def release(self) -> None:
        """Give a slot back."""
        self._slots.release()
        self._on_change()

    def discard_waiting(self) -> None:
        """Say that a job that waits for a slot will not run here."""
        self._slots.discard_waiting(self._queue)


class JobLimit:
    """A number of jobs, shared by all queues. `on_spent` is called once, when the last of them is taken."""

    def __init__(self, jobs: int, on_reached: Callable[[], None]) -> None:
        self._on_spent = on_reached
        self.remaining = jobs
        """How many may still begin."""

    def take(self, wanted: int) -> int:
        """Return how many of so many may begin. The others have to be handed back: the worker is about to stop."""
        taken = min(wanted, self.remaining)
        self.remaining -= taken
        if taken and not self.remaining:
            self._on_spent()
        return taken
