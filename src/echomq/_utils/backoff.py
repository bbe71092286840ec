"""How long to wait before connecting again, as a pure function (protocol 3.4).

Rounds of one loop that brought nothing although there is something to do: it must neither spin nor give up.
"""

from typing import Final

from echomq._utils.clock import RandomSource

__all__ = ["ExponentialBackoff", "backoff_delay_ms"]


_DOUBLINGS_MAX = 32


def backoff_delay_ms(attempt: int, rng: RandomSource, *, initial_ms: int = 100, max_ms: int = 2_000) -> float:
    """Return the wait before an attempt, counted from 0: doubling from `initial_ms` to `max_ms`, plus jitter.

    The jitter is up to half again, so that the clients of a server that restarts do not all come back at once.
    """
    base = min(max_ms, initial_ms << min(attempt, _DOUBLINGS_MAX))
    return base * (1 + rng.fraction() / 2)


_FIRST_MS: Final = 20


class ExponentialBackoff:
    """Counts such rounds in a row, and says how long to wait before the next one.

    The first `at_once` are followed at once, since others may just have done what there was. Then the wait doubles,
    from some 20 ms up to `most_ms`, half of it more by lot.
    """

    def __init__(self, rng: RandomSource, *, immediate_retries: int, max_ms: int) -> None:
        self._dice = rng
        self._at_once = immediate_retries
        self._most_ms = max_ms
        self._rounds = 0

    def next_delay_ms(self) -> float:
        """Note one more round in vain, and return how long to wait; 0: not at all."""
        self._rounds += 1
        late = self._rounds - self._at_once
        return 0 if late <= 0 else backoff_delay_ms(late - 1, self._dice, initial_ms=_FIRST_MS, max_ms=self._most_ms)

    def reset(self) -> None:
        """Note that something was brought."""
        self._rounds = 0
