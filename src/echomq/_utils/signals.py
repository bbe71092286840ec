"""The signals that control a worker, and how its processes start without being killed by an early one."""

import contextlib
import math
import signal
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
STACK_SIGNALS: Final = (signal.SIGUSR1, signal.SIGTTIN)
CONTROL_SIGNALS: Final = (*STOP_SIGNALS, *STACK_SIGNALS, signal.SIGUSR2, signal.SIGTSTP)

_FORWARDING_DELAY_S: Final = 0.5  # `uv run` waits 0.2 seconds before it forwards a SIGINT.


class InterruptCounter:
    """Counts how often Ctrl-C was pressed, leaving out the copies that a launcher forwards."""

    def __init__(self) -> None:
        self._count = 0
        self._pressed_at = -math.inf

    def record(self, signum: int) -> int:
        """Record a signal. Return the number of presses so far, or 0 if it is not SIGINT."""
        if signum != signal.SIGINT:
            return 0
        if (now := SYSTEM_CLOCK.monotonic()) - self._pressed_at > _FORWARDING_DELAY_S:
            self._count, self._pressed_at = self._count + 1, now
        return self._count


@contextlib.contextmanager
def block_signals() -> Iterator[None]:
    """Hold back the control signals. A program started in the block gets them once it calls `unblock_signals`."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, CONTROL_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def unblock_signals() -> None:
    """Receive the control signals, including any that arrived while this process was starting."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, CONTROL_SIGNALS)


def handle_signals(signums: Iterable[int], handler: Callable[[int], object]) -> None:
    """Install a handler that, unlike one of the event loop's, also runs while a task blocks the loop."""
    for signum in respect_nohup(signums):
        signal.signal(signum, lambda received, _frame: handler(received))


def ignore_signal(_signum: int) -> None:
    """Do nothing. Unlike `SIG_IGN`, this handler is not inherited by the programs that a task starts."""


def respect_nohup(signums: Iterable[int]) -> list[int]:
    """Leave out SIGHUP if this process was started with it ignored."""
    return [signum for signum in signums if signum != signal.SIGHUP or signal.getsignal(signum) != signal.SIG_IGN]
