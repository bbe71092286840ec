"""Finds and flushes the files of a process that exits without destroying the application's objects.

An application may open a file at import time, write to it in its tasks and never close it. Python normally flushes such
a file at exit, when it destroys the file object. That does not happen in two cases, which would lose data:

- The forks of a *fork server* that has imported the application end with `os._exit`. They use `OpenFiles`.
- In any other worker process, daemon threads keep the application's objects alive. It uses `flush_all_files`.
"""

import contextlib
import gc
import io
import os
import sys
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

# `_io._IOBase`, the real base class of the built-in files. Checking for it is faster than for the abstract `IOBase`.
_FILE_BASE: Final[Any] = io.IOBase.__mro__[1]
_BUFFERED_FILES: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.BufferedRWPair)
_UNBUFFERED_FILES: Final = (io.RawIOBase, io.BytesIO, io.StringIO)
_COMPRESSION_MODULES: Final = ("gzip", "bz2", "lzma", "compression.zstd._zstdfile")
_FILE_OWNER_MODULES: Final = ("shelve", "tempfile", "zipfile")
"""Their objects are not `io` files, but complete or delete a file in `__del__`."""


class OpenFiles:
    """Writes out the buffers of a fork's files, which `os._exit` would lose.

    Python has no list of its open files, so they have to be found among all objects. The application's objects are
    searched once, before the fork server starts. `gc.freeze` then hides them from `gc.get_objects`, so that a fork only
    searches the objects that it has created.
    """

    def __init__(self) -> None:
        gc.unfreeze()  # If the application has frozen its objects, the search would miss them.
        # The references are weak, so that a file is still closed when the application drops it.
        self._inherited = weakref.WeakValueDictionary({id(file): file for file in _find_files(gc.get_objects())})
        self._flush_c_streams = _load_fflush()
        # A garbage collection writes to every object that is not frozen, which would copy the memory that forks share.
        gc.freeze()
        # Created after the freeze. If `gc.get_objects` later lacks this list, other code has frozen objects too.
        self._unfrozen_marker: list[None] = []

    def flush_before_fork(self) -> None:
        """Write what the import has buffered, because every process would otherwise write it again.

        A compressed file is not flushed, because its buffer holds the header of the stream. Each process inherits that
        header, and so appends a complete stream of its own.
        """
        files = list(filter(_is_writable, self._inherited.values()))
        compressed = _compressed_fds(files)
        self._flush(file for file in files if isinstance(file, _BUFFERED_FILES) and _fileno(file) not in compressed)

    def flush_at_exit(self) -> None:
        """Flush the inherited files and this fork's own. Close files that are incomplete until closed, like gzip."""
        objects = gc.get_objects()
        if not any(each is self._unfrozen_marker for each in objects):  # The application has called `gc.freeze`.
            gc.unfreeze()
            objects = gc.get_objects()
        own = [file for file in _find_files(objects) if id(file) not in self._inherited]
        del objects
        gc.collect()  # Finalizes what the jobs have left in reference cycles.

        files = list(filter(_is_writable, [*own, *self._inherited.values()]))
        for fd in sorted(_compressed_fds(self._inherited.values())):
            with contextlib.suppress(OSError):  # It is a pipe, for example.
                os.lockf(fd, os.F_LOCK, 0)  # Two forks that exit together must not interleave their streams.
        buffered = [file for file in files if isinstance(file, _BUFFERED_FILES)]
        self._flush(buffered)  # A text file may write to a compressed file.
        for file in files:
            if not isinstance(file, _BUFFERED_FILES):
                with print_errors():
                    file.close()
        for owner in own:
            if not isinstance(owner, _FILE_BASE):
                with print_errors():
                    owner.__del__()
        self._flush(buffered)  # Closing a compressed file writes to a binary file.

    def _flush(self, files: Iterable[Any]) -> None:
        for file in filter(_is_writable, files):
            with print_errors():
                file.flush()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # It is closed, or the application has replaced it.
                stream.flush()
        self._flush_c_streams()


def flush_all_files(pid: int) -> None:
    """Flush every file, as an exit hook of the process `pid`.

    Forks inherit the hook, but it does nothing in them. A fork of the fork server flushes through its own `OpenFiles`.
    """
    if os.getpid() == pid:
        OpenFiles().flush_at_exit()
        gc.unfreeze()


def _find_files(objects: list[Any]) -> list[Any]:
    """Select the files that may have a buffer, and the owners of files. `isinstance` would evaluate lazy proxies."""
    classes = {id(cls): cls for cls in map(type, objects)}  # A metaclass can make its classes unhashable.
    selected = {
        key
        for key, cls in classes.items()
        if (issubclass(cls, _FILE_BASE) and not issubclass(cls, _UNBUFFERED_FILES))
        or (getattr(cls, "__module__", None) in _FILE_OWNER_MODULES and hasattr(cls, "__del__"))
    }
    return [each for each in objects if id(type(each)) in selected]


def _is_writable(file: Any) -> bool:
    """Files for reading are left alone, because a daemon thread may hold their lock while it waits for input."""
    try:
        return isinstance(file, _FILE_BASE) and not file.closed and file.writable()
    except Exception:  # For example, a text file has been detached from its buffer.
        return False


def _compressed_fds(files: Iterable[Any]) -> set[int]:
    fds = (_fileno(file) for file in files if type(file).__module__ in _COMPRESSION_MODULES and _is_writable(file))
    return {fd for fd in fds if fd is not None}


def _fileno(file: Any) -> int | None:
    try:
        return int(file.fileno())
    except Exception:  # It writes to memory, for example.
        return None


def _load_fflush() -> Callable[[], object]:
    """Return a function that flushes the streams of C's stdio, which extension modules may write to."""
    try:
        import ctypes  # noqa: PLC0415 - not needed at startup

        fflush = ctypes.CDLL(None).fflush
    except ImportError, OSError, AttributeError:  # Python was built without ctypes, or is linked statically.
        return lambda: None
    return lambda: fflush(None)


@contextlib.contextmanager
def print_errors() -> Iterator[None]:
    """Report a step that has failed, such as a write to a full disk, and go on with the next step."""
    try:
        yield
    except BaseException:
        with contextlib.suppress(Exception):
            traceback.print_exc()
