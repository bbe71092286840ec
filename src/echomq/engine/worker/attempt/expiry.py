"""The deadline after which no attempt of a job may start, from its `expires_in`.

The worker checks the deadline after it has claimed the job, just before it calls the handler. A job that is too late is
dead-lettered with an error that starts with `expired:`.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from echomq._utils.clock import Clock
from echomq.engine.worker.attempt.outcome import AckAction, BuryAction, DeferAction, EndAttempt, RetryAction
from echomq.errors import EXPIRED

_CLOCK_MARGIN_MS: Final = 100
"""How far the next worker's estimate of the server's clock may be behind this worker's."""


class StartDeadline(NamedTuple):
    """When a claimed job expires, unless its handler has been called. Any thread may use it.

    Attributes:
        clock: The application's clock, which `echomq.testing` replaces.
        at_ms: The deadline in that clock's monotonic time.
        last_error: Why an earlier attempt has failed, if one has. The expiry is then reported as a failure.
        has_run: Whether an earlier attempt may have done some of the work.
    """

    clock: Clock
    at_ms: int
    last_error: str | None = None
    has_run: bool = False

    def remaining_s(self) -> float:
        """Return the time until the deadline, which is negative afterwards."""
        return (self.at_ms - self.clock.monotonic_ms()) / 1000

    def has_passed(self) -> bool:
        """Return whether it is too late to start."""
        return self.remaining_s() <= 0

    def check(self) -> None:
        """Raise `EndAttempt` if it is too late to start."""
        if self.has_passed():
            deadline = "the deadline for starting again" if self.has_run else "its start deadline"
            raise EndAttempt(self.action(f"missed {deadline} by {abs(self.remaining_s()):.3f}s"))

    def limit_delay(self, action: AckAction) -> AckAction:
        """Shorten a backoff or a snooze that would outlast the deadline, so that it ends just after the deadline.

        An expiry is only noticed when a worker claims the job. Until that claim, the job would keep its caller waiting,
        and hold up its schedule or the later jobs with the same ordering key. For example, if the deadline is 10
        seconds away, a backoff of 60 seconds becomes 10.1 seconds.
        """
        if type(action) is RetryAction or (type(action) is DeferAction and not action.pauses_lane):
            longest_ms = max(0, self.at_ms - self.clock.monotonic_ms()) + _CLOCK_MARGIN_MS
            return replace(action, delay_ms=min(action.delay_ms, longest_ms))
        return action

    def action(self, reason: str) -> BuryAction:
        """Return the action that ends the job as expired. Its error quotes `last_error`, which it will overwrite."""
        suffix = "" if self.last_error is None else f"; last error: {self.last_error}"
        return BuryAction(f"{EXPIRED}: {reason}{suffix}")
