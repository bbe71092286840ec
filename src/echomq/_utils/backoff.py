"""Exponential backoff for internal retry loops. Job retries use `echomq.Backoff` instead."""

from typing import Final

from echomq._utils.clock import RandomSource

_MAX_DOUBLINGS: Final = 32


def backoff_delay_ms(attempt: int, rng: RandomSource, *, initial_ms: int = 100, max_ms: int = 2_000) -> float:
    """Return the delay before a retry, where `attempt` counts from 0.

    The delay doubles from `initial_ms` to `max_ms`. Up to 50% jitter is added so that clients do not all reconnect at
    the same time after a server restart.
    """
    base = min(max_ms, initial_ms << min(attempt, _MAX_DOUBLINGS))
    return base * (1 + rng.fraction() / 2)


class ExponentialBackoff:
    """Counts consecutive failures and computes the delay before the next retry. Internal.

    Args:
        rng: Source of jitter.
        initial_ms: The first non-zero delay, before jitter.
        max_ms: The longest delay, before jitter.
        immediate_retries: Number of failures that are retried without a delay.
    """

    def __init__(self, rng: RandomSource, *, initial_ms: int, max_ms: int, immediate_retries: int = 0) -> None:
        self._rng = rng
        self._initial_ms = initial_ms
        self._max_ms = max_ms
        self._immediate_retries = immediate_retries
        self.failures = 0

    def next_delay_ms(self) -> float:
        """Record a failure and return how long to wait."""
        attempt = self.failures - self._immediate_retries
        self.failures += 1
        if attempt < 0:
            return 0
        return backoff_delay_ms(attempt, self._rng, initial_ms=self._initial_ms, max_ms=self._max_ms)

    def reset(self) -> None:
        """Record a success."""
        self.failures = 0
