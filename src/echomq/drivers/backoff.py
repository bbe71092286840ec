"""How long to wait before connecting again, as a pure function (protocol 3.4)."""

from echomq.clock import RandomSource

__all__ = ["backoff_delay_ms"]

_DOUBLINGS_MAX = 32


def backoff_delay_ms(attempt: int, rng: RandomSource, *, initial_ms: int = 100, max_ms: int = 2_000) -> float:
    """Return the wait before an attempt, counted from 0: doubling from `initial_ms` to `max_ms`, plus jitter.

    The jitter is up to half again, so that the clients of a server that restarts do not all come back at once.
    """
    base = min(max_ms, initial_ms << min(attempt, _DOUBLINGS_MAX))
    return base * (1 + rng.fraction() / 2)
