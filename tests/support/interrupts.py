"""What a signal handler raises, at every place of a call where the interpreter would run one."""

import inspect
import sys
from collections.abc import Callable, Iterator
from types import FrameType


class InjectedInterrupt(BaseException):
    """What is raised: like `KeyboardInterrupt` no `Exception`, which would have to come from a handler in truth."""


def interrupt_at_every_point(call: Callable[[], object]) -> Iterator[int]:
    """Make a call again and again, broken off one place later each time, to the last one. Yields each place."""
    place = 0
    while _reaches(place, call):
        yield place
        place += 1
    assert place, "it was never broken off"


def _reaches(place: int, call: Callable[[], object]) -> bool:
    """Raise in our own code as a function begins, or one of C has returned: the interpreter runs handlers there."""
    left, is_reached = place, False

    def look(frame: FrameType, event: str, _: object) -> None:
        nonlocal left, is_reached
        if event not in {"call", "c_return"} or not frame.f_globals.get("__name__", "").startswith("echomq."):
            return
        if frame.f_code.co_flags & inspect.CO_GENERATOR:  # what ends a forgotten one ignores what it raises
            return
        if not left:
            is_reached = True
            raise InjectedInterrupt
        left -= 1

    sys.setprofile(look)
    try:
        call()
    except InjectedInterrupt:
        pass
    finally:
        sys.setprofile(None)
    return is_reached
