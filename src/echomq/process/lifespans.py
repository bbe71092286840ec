"""The lifespans of an application, whose failures are told as theirs and not as ours: they are the user's code."""

import contextlib
import traceback
from types import TracebackType
from typing import Final

from echomq.app import Lifespan
from echomq.errors import LifespanError
from echomq.process.log import LOG

__all__ = ["telling"]

_MACHINERY: Final = (__file__, contextlib.__file__)


def telling(lifespan: Lifespan) -> Lifespan:
    """Return a lifespan that does the same, but raises `LifespanError` for what it raises, and logs the traceback.

    What is raised within it, and only passes, stays as it is; so does what is no `Exception`.
    """
    return lambda: _Telling(lifespan)


class _Telling(contextlib.AbstractAsyncContextManager[object]):
    def __init__(self, lifespan: Lifespan) -> None:
        self._lifespan = lifespan
        self._name = getattr(lifespan, "__name__", type(lifespan).__name__)

    async def __aenter__(self) -> object:
        try:
            self._entered = self._lifespan()
            return await self._entered.__aenter__()
        except Exception as error:
            raise self._told(error) from error

    async def __aexit__(
        self, kind: type[BaseException] | None, passing: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            return await self._entered.__aexit__(kind, passing, trace)
        except Exception as error:
            if error is passing:
                raise
            raise self._told(error) from error

    def _told(self, error: Exception) -> LifespanError:
        trace = error.__traceback__
        while trace is not None and trace.tb_next is not None and trace.tb_frame.f_code.co_filename in _MACHINERY:
            trace = trace.tb_next
        LOG.error("the application's lifespan %s failed", self._name, exc_info=(type(error), error, trace))
        (at,) = traceback.extract_tb(trace, limit=1)
        return LifespanError(self._name, f"{at.filename}:{at.lineno}", error)
