"""Injects an exception at every point where a signal handler could raise one."""

import inspect
import sys
from collections.abc import Callable, Iterator
from types import FrameType


class InjectedInterrupt(BaseException):
    """The injected exception. Like `KeyboardInterrupt`, it is not an `Exception`."""


def interrupt_at_every_point(call: Callable[[], object]) -> Iterator[int]:
    """Run `call` repeatedly, interrupting it one point later each time. Yields the index of each point."""
    point = 0
    while _interrupt_at(point, call):
        yield point
        point += 1
    assert point, "the call was never interrupted"


def _interrupt_at(point: int, call: Callable[[], object]) -> bool:
    """Interrupt echomq code at the nth function entry or C return, and return whether that point was reached."""
    remaining, is_reached = point, False

    def profiler(frame: FrameType, event: str, function: object) -> None:
        nonlocal remaining, is_reached
        if event not in {"call", "c_return"} or not frame.f_globals.get("__name__", "").startswith("echomq."):
            return
        if frame.f_code.co_flags & inspect.CO_GENERATOR:  # Generator finalizers swallow exceptions.
            return
        # On Python 3.14, a signal right after `with lock:` acquires the lock leaves it held, in any program.
        # echomq does not work around this.
        if getattr(function, "__name__", None) == "__enter__":
            return
        if not remaining:
            is_reached = True
            raise InjectedInterrupt
        remaining -= 1

    sys.setprofile(profiler)
    try:
        call()
    except InjectedInterrupt:
        pass
    finally:
        sys.setprofile(None)
    return is_reached
