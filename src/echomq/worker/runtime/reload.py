"""Which files a program is made of, and whether one of them has changed.

The modules that are imported say best what a program is made of; whoever watches folders watches much besides, and must
be told what to leave out. So their files are looked at again and again. That costs a few milliseconds for a thousand of
them, needs no package, and works where a system tells of no changes: in folders of other machines.
"""

import contextlib
import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from echomq.errors import InvalidAppError, LifespanError

__all__ = ["CodeFiles", "files_of_failure", "imported_files"]

_FILES_MAX: Final = 10_000

_State = tuple[int, int] | None


def imported_files() -> list[str]:
    """Return the files of the modules that are imported, but those of Python and of installed packages."""
    installed = tuple(f"{path}{os.sep}" for path in {*sysconfig.get_paths().values()} - {sys.prefix, sys.base_prefix})
    files = {getattr(module, "__file__", None) for module in list(sys.modules.values())}
    return sorted(file for file in files if file and Path(file).is_absolute() and not file.startswith(installed))[
        :_FILES_MAX
    ]


def files_of_failure(error: InvalidAppError | LifespanError) -> list[str]:
    """Return the files that an application could not be found in, or run with, so that a change of them is seen."""
    if isinstance(error, LifespanError):
        return [*imported_files(), *_in_traceback(error.__cause__)]
    module = error.target.partition(":")[0].replace(".", os.sep)
    wanted = [str(Path.cwd() / f"{module}.py"), str(Path.cwd() / module / "__init__.py")]
    return [*imported_files(), *wanted, *_in_traceback(error.__cause__)]


def _in_traceback(error: BaseException | None) -> Iterator[str]:
    if isinstance(error, SyntaxError) and error.filename:
        yield error.filename
    trace = error.__traceback__ if error is not None else None
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if Path(file).is_absolute():
            yield file
        trace = trace.tb_next


class CodeFiles:
    """Files as they were when they were last looked at."""

    def __init__(self) -> None:
        self._states: dict[str, _State] = {}

    def __len__(self) -> int:
        return len(self._states)

    def add(self, paths: Iterable[str]) -> None:
        """Look at these too from now on."""
        for path in paths:
            if path not in self._states and len(self._states) < _FILES_MAX:
                self._states[path] = _state(path)

    def changed(self) -> list[str]:
        """Return those that are not as they were, and take them as they are now. One that is gone has changed."""
        found = []
        for path, before in self._states.items():
            if (now := _state(path)) != before:
                self._states[path] = now
                found.append(path)
        return found


def _state(path: str) -> _State:
    with contextlib.suppress(OSError):
        seen = Path(path).stat()
        return seen.st_mtime_ns, seen.st_size
    return None
