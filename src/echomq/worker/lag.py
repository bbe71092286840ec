"""Measures from another thread how long the event loop does not turn, and says which job holds it up, and where."""

import asyncio
import sys
import traceback
from collections.abc import Callable
from typing import Final

from echomq.clock import Clock
from echomq.worker.failure import user_frames
from echomq.worker.hold import ActiveJob
from echomq.worker.log import LOG

__all__ = ["LoopLagMonitor"]

_JOBS_NAMED_MAX: Final = 10
_FRAMES_MAX: Final = 12
_STACK_MAX: Final = 4_000


class LoopLagMonitor:
    """Sends the loop a ping and looks whether it came back. `look` is called by the watching thread, again and again.

    A warning is logged when the loop did not answer for `warn_ms`, again each time the lag has doubled, and once more
    when the loop is back. Made in the loop's thread.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, thread_id: int, *, queue: str, warn_ms: int, clock: Clock
    ) -> None:
        self._loop = loop
        self._thread_id = thread_id
        self._queue = queue
        self._warn_ms = warn_ms
        self._clock = clock
        self._sent_ms: int | None = None
        self._back_ms: int | None = None
        self._next_warning_ms = warn_ms
        self._stack_told = ""
        self.largest_ms = 0

    def check(self, running: Callable[[], list[ActiveJob]]) -> None:
        """Send a ping, or judge the one on its way. `running` gives the jobs to name. Raises on a closed loop."""
        now_ms = self._clock.monotonic_ms()
        if self._sent_ms is not None:
            lag_ms = (now_ms if self._back_ms is None else self._back_ms) - self._sent_ms
            self.largest_ms = max(self.largest_ms, lag_ms)
            if self._back_ms is None:
                if lag_ms >= self._next_warning_ms:
                    self._next_warning_ms = 2 * lag_ms
                    self._warn(lag_ms, running())
                return
            if self._next_warning_ms > self._warn_ms:
                LOG.warning("queue %s: the event loop turns again, after %d ms", self._queue, lag_ms)
                self._next_warning_ms = self._warn_ms
                self._stack_told = ""
        self._sent_ms, self._back_ms = now_ms, None
        self._loop.call_soon_threadsafe(self._answer)

    def _answer(self) -> None:
        self._back_ms = self._clock.monotonic_ms()

    def _warn(self, lag_ms: int, running: list[ActiveJob]) -> None:
        current = asyncio.current_task(self._loop)
        culprits = [
            hold for hold in running if hold.asyncio_task is not None and hold.asyncio_task is current
        ] or running
        names = ", ".join(map(repr, culprits[:_JOBS_NAMED_MAX]))
        more = "" if len(culprits) <= _JOBS_NAMED_MAX else f" and {len(culprits) - _JOBS_NAMED_MAX} more"
        stack = self._stack()
        where = "where it stood before" if stack == self._stack_told else f"at\n{stack}"
        self._stack_told = stack
        LOG.warning(
            "queue %s: the event loop has not turned for %d ms while it ran %s%s; leases are renewed all the same, but"
            " nothing else runs: use a plain function for blocking work. It stands %s",
            self._queue,
            lag_ms,
            names or "no job",
            more,
            where,
        )

    def _stack(self) -> str:
        """Return where the loop stands, the innermost frame last: the program's own frames, where it has some."""
        frame = sys._current_frames().get(self._thread_id)  # noqa: SLF001 - documented, and there is no other way
        if frame is None:
            return "an unknown place"
        stack = traceback.StackSummary.extract(traceback.walk_stack(frame), lookup_lines=False)
        own = user_frames(stack[::-1])[-_FRAMES_MAX:]
        return "".join(traceback.format_list(own))[-_STACK_MAX:].rstrip()
