"""Recognizes a job that failed because the signal that stops the worker also ended a program that it had started.

Heroku and systemd send their stop signal to every process of a service. If a task is running ffmpeg, for example,
ffmpeg dies and the task raises an exception. That is not the job's fault, so the executor asks `PROGRAMS` about each
failure, and returns such a job to the queue without using an attempt.

Tasks report a dead program in any number of ways, so the exception is no evidence. The evidence is that this process
was signaled too, and that one of its children ended at that time. The program may die before the signal arrives here,
so the failure is held back for a moment.

Signals and children belong to the process as a whole, which is why there is a single instance.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from math import inf
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import in_background
from echomq._utils.platforms import IS_WINDOWS
from echomq._utils.signals import STOP_SIGNALS
from echomq.engine.tasks.retry import Retry
from echomq.engine.worker.attempt.outcome import dictates_action

if sys.platform != "win32":
    import resource

_SAMPLE_INTERVAL_S: Final = 0.25
_POLL_INTERVAL_S: Final = 0.02
_SHORT_WAIT_S: Final = 0.25
"""How long a failure waits for the signal. It delays every failure that follows the end of a program."""
_LONG_WAIT_S: Final = 2.0
"""How long a failure waits for the signal if there is already a sign of a shutdown."""
# For a program that a signal has ended, `subprocess` reports the negated signal number, and a shell adds 128 to it.
_SIGNALLED_CODES: Final = [code for signum in STOP_SIGNALS for code in (-signum, 128 + signum)]


class ProgramMonitor:
    """Tracks when programs end and when the stop signal arrives. The `record_*` methods are safe in any context."""

    def __init__(self) -> None:
        self._users = 0
        self._usage = reaped_usage()
        self._ended_at = -inf
        self._signalled_at = inf
        self._is_stopping = False

    @contextlib.asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        """Enable the monitor for the duration of the block, whose signal handlers must report to it."""
        self._users += 1
        try:
            async with in_background(self._keep_sampling()):
                yield
        finally:
            self._users -= 1
            self._signalled_at, self._is_stopping = inf, False

    def record_signal(self) -> None:
        """Record that this process has received a stop signal."""
        self._signalled_at = min(self._signalled_at, SYSTEM_CLOCK.monotonic())

    def record_stop(self) -> None:
        """Record that the worker is really shutting down. A signal alone is no proof, because a job can send one."""
        self._is_stopping = True

    def record_end(self) -> None:
        """Record that a program has just ended."""
        self._ended_at = SYSTEM_CLOCK.monotonic()

    def may_explain(self, error: BaseException, *, since: float) -> bool:
        """Return whether a program has ended since a monotonic time. False for a deliberate error such as `Fail`."""
        if not self._users or (dictates_action(error) and not issubclass(type(error), Retry)):
            return False
        self._sample()
        if has_zombie():
            self.record_end()
        return self._ended_at >= since

    async def was_ended_by_shutdown(self, error: BaseException) -> bool:
        """Return whether the last program that ended did so because of a shutdown. May wait for the signal."""
        ended_at, failed_at = self._ended_at, SYSTEM_CLOCK.monotonic()
        was_signalled = _get_returncode(error) in _SIGNALLED_CODES
        while not (self._is_stopping and self._signalled_at < inf):
            is_likely = was_signalled or self._is_stopping or self._signalled_at < inf
            if SYSTEM_CLOCK.monotonic() - failed_at > (_LONG_WAIT_S if is_likely else _SHORT_WAIT_S):
                return False
            await asyncio.sleep(_POLL_INTERVAL_S)
        # A program that ended well before the signal has failed for another reason.
        return ended_at >= self._signalled_at - _LONG_WAIT_S

    async def _keep_sampling(self) -> None:
        while True:
            self._sample()
            await asyncio.sleep(_SAMPLE_INTERVAL_S)

    def _sample(self) -> None:
        previous, self._usage = self._usage, reaped_usage()
        if self._usage != previous:
            self.record_end()


def reaped_usage() -> object:
    """Return a value that changes whenever this process has waited for a child, without handling SIGCHLD."""
    return None if IS_WINDOWS else resource.getrusage(resource.RUSAGE_CHILDREN)


def has_zombie() -> bool:
    """Return whether a child has ended that nothing has waited for, as when a task only finds its pipe closed."""
    with contextlib.suppress(ChildProcessError):
        return hasattr(os, "waitid") and os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    return False


def _get_returncode(error: BaseException) -> int | None:
    with contextlib.suppress(Exception):  # A task can raise anything.
        return int(getattr(error.__cause__ or error, "returncode", ""))
    return None


PROGRAMS: Final = ProgramMonitor()
