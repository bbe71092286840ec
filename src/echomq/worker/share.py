"""What one queue has of a worker's slots: all of them, or its part of those that many queues share."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar

from echomq.batches import MAX_BATCH_SIZE
from echomq.worker.slots import SlotPool

__all__ = ["ExclusiveSlots", "SharedSlots", "SlotAllocation"]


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
