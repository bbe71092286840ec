"""Notices calls of plain code in an event loop, which they block until the server has answered."""

import logging
from asyncio import _get_running_loop  # it asks at a tenth of a microsecond, and raises nothing
from typing import Final

__all__ = ["BlockingCallGuard"]

_log: Final = logging.getLogger("echomq")


class BlockingCallGuard:
    """Warns once for an application, since a program that does it once does it again and again."""

    __slots__ = ("_has_warned",)

    def __init__(self) -> None:
        self._has_warned = False

    def check(self, called: str, instead: str) -> None:
        """Warn if an event loop runs in this thread, unless that was done before."""
        if _get_running_loop() is None or self._has_warned:
            return
        self._has_warned = True
        _log.warning(
            "`%s` was called in a running event loop, and blocks it until it returns: use `await … .%s(…)` there (said"
            " once)",
            called,
            instead,
        )
