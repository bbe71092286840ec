"""The deadline after which no attempt of a job may start, from its `expires_in`."""

from typing import NamedTuple

from echomq._utils.clock import Clock
from echomq.engine.worker.attempt.outcome import BuryAction, EndAttempt
from echomq.errors import EXPIRED


class StartDeadline(NamedTuple):
    """When a claimed job expires, unless its handler has been called. Any thread may use it.

    Attributes:
        clock: The application's clock, which `echomq.testing` replaces.
        at_ms: The deadline in that clock's monotonic time.
        last_error: Why an earlier attempt has failed, if one has. The expiry is then reported as a failure.
    """

    clock: Clock
    at_ms: int
    last_error: str | None = None

    def remaining_s(self) -> float:
        """Return the time until the deadline, which is negative afterwards."""
        return (self.at_ms - self.clock.monotonic_ms()) / 1000

    def has_passed(self) -> bool:
        """Return whether it is too late to start."""
        return self.remaining_s() <= 0

    def check(self) -> None:
        """Raise `EndAttempt` if it is too late to start."""
        if self.has_passed():
            raise EndAttempt(self.action(f"missed its start deadline by {abs(self.remaining_s()):.3f}s"))

    def action(self, reason: str) -> BuryAction:
        """Return the action that ends the job as expired. Its error replaces the stored one, so it quotes that."""
        suffix = "" if self.last_error is None else f"; last error: {self.last_error}"
        return BuryAction(f"{EXPIRED}: {reason}{suffix}")
