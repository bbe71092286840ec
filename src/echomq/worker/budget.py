"""How many jobs a worker may still begin, for one that is to end after a number of them."""

from collections.abc import Callable

__all__ = ["JobLimit"]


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
