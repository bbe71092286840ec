"""The signals that control a worker, and helpers to install, block and restore their handlers.

A signal that reaches a new process before its handlers are installed would kill it. A parent therefore starts its child
inside `block_signals`, and the child calls `unblock_signals` once it is ready.
"""

import contextlib
import math
import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.platforms import IS_WINDOWS

if TYPE_CHECKING:
    import asyncio


def find_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that this system has."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


STOP_SIGNALS: Final = find_signals("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGBREAK")
# These make a worker log its stacks.
STACK_SIGNALS: Final = find_signals("SIGUSR1", "SIGTTIN")
CONTROL_SIGNALS: Final = (*STOP_SIGNALS, *STACK_SIGNALS, *find_signals("SIGUSR2", "SIGTSTP"))

_FORWARDING_DELAY_S: Final = 0.5  # `uv run` waits 0.2 seconds before it forwards a SIGINT.


class InterruptCounter:
    """Counts how often Ctrl-C was pressed.

    A launcher such as `uv run` forwards its own copy of the SIGINT, so signals in quick succession count as one press.
    """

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
def block_signals(signums: Iterable[int] = CONTROL_SIGNALS) -> Iterator[None]:
    """Hold back signals. A program started in the block gets them once it calls `unblock_signals`."""
    if IS_WINDOWS:
        yield
        return
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signums)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def unblock_signals() -> None:
    """Receive the control signals, including any that arrived while this process was starting."""
    if not IS_WINDOWS:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, CONTROL_SIGNALS)


def handle_signals(signums: Iterable[int], handler: Callable[[int], object]) -> None:
    """Install a handler that, unlike one of the event loop's, also runs while a task blocks the loop."""
    for signum in respect_nohup(signums):
        signal.signal(signum, lambda received, _frame: handler(received))


@contextlib.contextmanager
def handle_signals_on_loop(
    loop: "asyncio.AbstractEventLoop", handlers: Mapping[int, Callable[[], None]]
) -> Iterator[None]:
    """Run handlers on an event loop for the duration of the block, and then restore the previous ones."""
    previous_handlers = {signum: signal.getsignal(signum) for signum in handlers}
    for signum, handler in handlers.items():
        if IS_WINDOWS:
            signal.signal(signum, lambda received, _frame: loop.call_soon_threadsafe(handlers[received]))
        else:
            loop.add_signal_handler(signum, handler)
    try:
        yield
    finally:
        # Removing a handler installs the default action, which a signal must not trigger in the meantime.
        with block_signals(handlers):
            for signum, previous in previous_handlers.items():
                if not IS_WINDOWS:
                    loop.remove_signal_handler(signum)
                signal.signal(signum, previous or signal.SIG_DFL)


_sigterm_callbacks: list[Callable[[], None]] = []
_received_sigterms: list[None] = []


@contextlib.contextmanager
def stop_on_sigterm(stop: Callable[[], None], *, then_terminate: bool) -> Iterator[None]:
    """If SIGTERM would kill the process, have it call `stop` instead. Does nothing outside the main thread.

    Blocks may overlap. With `then_terminate`, the signal takes its effect when the last block ends.
    """
    is_free = signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, _handle_sigterm)
    if not is_free or threading.current_thread() is not threading.main_thread():
        yield
        return
    _sigterm_callbacks.append(stop)
    signal.signal(signal.SIGTERM, _handle_sigterm)
    try:
        yield
    finally:
        _sigterm_callbacks.remove(stop)
        if not _sigterm_callbacks and signal.getsignal(signal.SIGTERM) is _handle_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if _received_sigterms and then_terminate:
                signal.raise_signal(signal.SIGTERM)
            _received_sigterms.clear()


def _handle_sigterm(*_: object) -> None:
    _received_sigterms.append(None)
    for stop in _sigterm_callbacks.copy():
        stop()


def select_unhandled(signums: Iterable[int]) -> list[int]:
    """Return the signals that still have their default action."""
    return [signum for signum in signums if signal.getsignal(signum) == signal.SIG_DFL]


def ignore_signal(_signum: int) -> None:
    """Do nothing. Unlike `SIG_IGN`, this handler is not inherited by the programs that a task starts."""


def respect_nohup(signums: Iterable[int]) -> list[int]:
    """Leave out SIGHUP if this process was started with it ignored."""
    ignored = [signum for signum in find_signals("SIGHUP") if signal.getsignal(signum) == signal.SIG_IGN]
    return [signum for signum in signums if signum not in ignored]
