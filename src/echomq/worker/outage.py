"""Tells once for a whole worker that the server is away: each of its loops, of each queue, would say the same.

The first who notices says so, and who notices after a pause says so again; the pauses grow. When the server answers
again that is one line too. What concerns certain jobs, an ending or a lease, its own loop tells.
"""

import logging
from typing import Final

from echomq.clock import Clock
from echomq.errors import ConnectTimeoutError, DisconnectedError, EchoMQError
from echomq.worker.log import LOG

__all__ = ["OutageLogger"]

_PAUSE_FIRST_MS: Final = 10_000
_PAUSE_LAST_MS: Final = 600_000


class OutageLogger:
    """Whether the server is away, as far as the loops of one worker know. Used in one event loop."""

    __slots__ = ("_clock", "_next_ms", "_pause_ms", "_since_ms")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_ms: int | None = None
        self._next_ms = 0
        self._pause_ms = 0

    def report(self, what: str, error: EchoMQError) -> bool:
        """Tell that `what` failed, at most once in a while, if it failed since the server is away. Else say no."""
        if not isinstance(error, ConnectTimeoutError | DisconnectedError):
            return False
        now_ms = self._clock.monotonic_ms()
        if self._since_ms is None:
            self._since_ms, self._next_ms, self._pause_ms = now_ms, now_ms, _PAUSE_FIRST_MS
        is_loud = now_ms >= self._next_ms
        if is_loud:
            self._next_ms = now_ms + self._pause_ms
            self._pause_ms = min(2 * self._pause_ms, _PAUSE_LAST_MS)
        since_s = (now_ms - self._since_ms) // 1000
        LOG.log(
            logging.WARNING if is_loud else logging.DEBUG,
            "the server is away%s, and whatever needs it is tried again; %s failed: %s",
            f" for {since_s} s" if since_s else "",
            what,
            error,
        )
        return True

    def recovered(self) -> None:
        """Note that the server has answered."""
        if self._since_ms is not None:
            away_ms, self._since_ms = self._clock.monotonic_ms() - self._since_ms, None
            LOG.info("the server answers again, after %d ms", away_ms)
