"""Judges from a worker's signs of life whether it is well. No I/O.

A worker is judged by whether it asks for work while it has room for it: one whose slots are all taken asks for nothing,
and is well. Since a slot may have become free only just now, what counts is for how long there has been room.
Not well is one whose slots are all kept by handlers that it has given up: only a restart frees them.
"""

from collections.abc import Sequence
from typing import Final

from echomq.worker.vitals import ConsumerHealth

__all__ = ["LOOK_EVERY_S", "Watchdog"]

LOOK_EVERY_S: Final = 1.0


class Watchdog:
    """Remembers when each queue was last seen to be well. `look` is to be called each second."""

    def __init__(self, *, stall_ms: int) -> None:
        self._stall_ms = stall_ms
        self._fine_ms: dict[str, int] = {}
        self._clogged_ms: int | None = None

    def look(self, vitals: Sequence[ConsumerHealth], now_ms: int) -> str:
        """Return why the worker is dead, in a sentence; empty while it is well."""
        why = self.why_clogged(vitals, now_ms)
        for each in vitals:
            fine_ms = max(self._fine_ms.get(each.queue, now_ms), each.last_fetch_ms) if each.has_capacity else now_ms
            self._fine_ms[each.queue] = fine_ms
            if each.crash:
                why = f"queue {each.queue}: a part of the worker crashed: {each.crash}"
            elif now_ms - fine_ms > self._stall_ms and not why:
                for_s = (now_ms - fine_ms) / 1000
                why = f"queue {each.queue}: no jobs were asked for in {for_s:.0f} s, though there is room"
        return why

    def why_clogged(self, vitals: Sequence[ConsumerHealth], now_ms: int) -> str:
        """Return a sentence when all slots have been stuck for too long; empty else."""
        if not vitals or sum(each.stuck for each in vitals) < vitals[0].slots:
            self._clogged_ms = None
        elif self._clogged_ms is None:
            self._clogged_ms = now_ms
        elif now_ms - self._clogged_ms > self._stall_ms:
            return "each slot is kept by a handler that was given up and does not end"
        return ""
