"""The last resort of a worker process: it ends in time, whatever in it does not.

A coroutine may swallow that it is cancelled, a lifespan hang as it is left, a function stand in the event loop, a
thread go on, an `atexit` hook wait: Python itself waits for all of them. Here a thread waits for the time instead.
"""

import contextlib
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, NoReturn

from echomq.process.ends import WorkerExitCode
from echomq.process.log import LOG

__all__ = ["ForceExitTimer"]

_LEAVE_S: Final = 10.0
"""How long threads and `atexit` hooks may take when the worker has ended in order,"""
_HURRY_S: Final = 2.0
"""and when it was told to end at once."""
_SPEAK_S: Final = 2.0
"""How long the last words may take: whoever is to read them may not read."""
_NAMED_MAX: Final = 10
_FRAMES_MAX: Final = 12


class ForceExitTimer:
    """Ends the process by force when it has not ended by itself. Nothing of it runs before `start`.

    `last_words` is called first then, in another thread, and may hang.
    """

    def __init__(self) -> None:
        self.last_words: Callable[[], None] = _nothing
        self.is_hurried = False
        self._times: SimpleQueue[float] = SimpleQueue()
        self._code: int = WorkerExitCode.FAILED
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Watch from here on."""
        self._thread = threading.Thread(target=self._watch, name="echomq-deadline", daemon=True)
        self._thread.start()

    def within(self, seconds: float) -> None:
        """Have the process end in so many seconds at the latest; the earliest time counts. From anywhere.

        Signal handlers may call it too: a queue of this kind can be put to while somebody puts to it.
        """
        self._times.put(time.monotonic() + seconds)

    def leave(self, code: int) -> None:
        """Let the process end by itself with this code from here on, for a while. By force it ends with no success."""
        self._code = code or WorkerExitCode.FAILED
        self.within(_HURRY_S if self.is_hurried else _LEAVE_S)

    def end(self, what: str) -> NoReturn:
        """End the process now, since it is known that this would keep it from ending."""
        self.within(_SPEAK_S)  # what is read by nobody cannot be written
        LOG.error("the process is ended by force, without its `atexit` hooks, since these do not end: %s", what)
        _flush()
        os._exit(self._code)

    def _watch(self) -> None:
        until_s = math.inf
        with contextlib.suppress(Empty):
            while True:
                wait_s = None if until_s == math.inf else max(0.0, until_s - time.monotonic())
                until_s = min(until_s, self._times.get(timeout=wait_s))
        speaking = threading.Thread(target=self._speak, daemon=True)
        speaking.start()
        speaking.join(_SPEAK_S)
        os._exit(self._code)

    def _speak(self) -> None:
        try:
            LOG.error("the process does not end in time and is ended by force: %s", _what_stands())
            self.last_words()
        finally:
            _flush()


def _what_stands() -> str:
    threads = [each.name for each in threading.enumerate() if not each.daemon and each is not threading.main_thread()]
    names = ", ".join(sorted(threads)[:_NAMED_MAX]) or "none"
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented, no other way
    stack = "".join(traceback.format_stack(frame, limit=_FRAMES_MAX)) if frame is not None else "an unknown place"
    return f"threads that it would wait for: {names}; the main thread stands at\n{stack.rstrip()}"


def _flush() -> None:
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
    logging.shutdown()


def _nothing() -> None:
    """Say nothing."""
