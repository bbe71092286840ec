"""Says in the log, now and then, why a result that somebody waits for has not come: a long wait is not a silent one.

The first line comes after `FIRST_S`, further ones after pauses that double up to `LAST_S`; and of all that wait for
jobs of one queue, one alone speaks in `FIRST_S`.
"""

import asyncio
import contextvars
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from echomq.tasks import JobHandle, JobStatus

__all__ = ["Patience", "Wonder"]

_log: Final = logging.getLogger("echomq.results")

FIRST_S: Final = 10.0
LAST_S: Final = 600.0


class Patience:
    """How long is waited before the next line, and who may write it. Safe to use from several threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._spoke_at: dict[str, float] = {}

    @property
    def first_s(self) -> float:
        """The pause before the first line, in seconds."""
        return FIRST_S

    def is_short(self, timeout_ms: int | None) -> bool:
        """Whether a wait ends before the first line is due."""
        return timeout_ms is not None and timeout_ms <= FIRST_S * 1000

    def may_speak(self, queue: str) -> bool:
        """Say whether nobody has spoken of this queue for a while. Whoever is told so speaks."""
        now = time.monotonic()
        with self._lock:
            spoke_at = self._spoke_at.get(queue)
            if spoke_at is not None and now - spoke_at < FIRST_S * 0.9:
                return False
            self._spoke_at[queue] = now
            return True

    def next_s(self, pause_s: float) -> float:
        """Return the pause after this one."""
        return min(pause_s * 2, LAST_S)

    def say(self, handle: JobHandle[Any], waited_s: float, why: JobStatus | str) -> None:
        """Write the line: a warning when the job waits for what does not come by itself."""
        is_bad = not isinstance(why, JobStatus) or why.has_no_workers or bool(why.pauses)
        _log.log(
            logging.WARNING if is_bad else logging.INFO,
            "the result of %s of the task %s has been awaited for %d s: %s",
            handle.job_id,
            handle.definition.name,
            waited_s,
            why,
        )


class Wonder:
    """One wait in an event loop. `ask` says where its job stands, and never fails."""

    __slots__ = ("_ask", "_asking", "_handle", "_patience", "_pause_s", "_since", "_timer")

    def __init__(
        self, patience: Patience, handle: JobHandle[Any], ask: Callable[[JobHandle[Any]], Awaitable[JobStatus | str]]
    ) -> None:
        loop = asyncio.get_running_loop()
        self._patience = patience
        self._handle = handle
        self._ask = ask
        self._since = loop.time()
        self._pause_s = FIRST_S
        self._asking: asyncio.Task[None] | None = None
        self._timer = loop.call_later(FIRST_S, self._wonder, context=_NOBODYS)

    def stop(self) -> None:
        """End it, with the wait."""
        self._timer.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def _wonder(self) -> None:
        loop = asyncio.get_running_loop()
        self._pause_s = self._patience.next_s(self._pause_s)
        self._timer = loop.call_later(self._pause_s, self._wonder)
        if self._patience.may_speak(self._handle.definition.queue):
            self._asking = loop.create_task(self._say(), name="echomq why no result")

    async def _say(self) -> None:
        why = await self._ask(self._handle)
        self._patience.say(self._handle, asyncio.get_running_loop().time() - self._since, why)


_NOBODYS: Final = contextvars.Context()
