"""Finds and flushes the files of a process that exits without destroying the application's objects."""

import contextlib
import gc
import io
import os
import sys
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

_FILE_BASE: Final[Any] = io.IOBase.__mro__[1]  # The built-in files really inherit from it, which is fast to check.
_BUFFERED_FILES: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.BufferedRWPair)
_UNBUFFERED_FILES: Final = (io.RawIOBase, io.BytesIO, io.StringIO)
_COMPRESSION_MODULES: Final = ("gzip", "bz2", "lzma", "compression.zstd._zstdfile")
_FILE_OWNER_MODULES: Final = ("shelve", "tempfile", "zipfile")
"""Their objects are not `io` files, but complete or delete a file in `__del__`."""


class OpenFiles:
    """Writes out the buffers of a fork's files, which `os._exit` would lose.

    Python has no list of its open files, so they have to be found among all objects. The application's objects are
    searched once, before the server starts, and are then frozen. A fork only searches the objects that it has created.
    """

    def __init__(self) -> None:
        gc.unfreeze()  # If the application has frozen its objects, the search would miss them.
        # The references are weak, so that a file is still closed when the application drops it.
        self._inherited = weakref.WeakValueDictionary({id(file): file for file in _find_files(gc.get_objects())})
        self._flush_c_streams = _load_fflush()
        gc.freeze()  # A collection writes to every object, which would copy the shared memory.
        self._unfrozen_marker: list[None] = []

    def flush_before_fork(self) -> None:
        """Write what the import has buffered, because every process would otherwise write it again.

        A compressed file keeps its buffer, which holds its header. Every process then appends a complete stream.
        """
        files = list(filter(_is_writable, self._inherited.values()))
        compressed = _compressed_fds(files)
        self._flush(file for file in files if isinstance(file, _BUFFERED_FILES) and _fileno(file) not in compressed)

    def flush_at_exit(self) -> None:
        """Flush the inherited files and this fork's own. Close those that are incomplete until then, such as gzip's."""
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
    """Flush every file, as an exit hook of the process `pid`. Its forks inherit the hook, but have `OpenFiles`.

    Python only flushes a file when it destroys the file object. The daemon threads of a worker process keep the
    application's objects alive, including a file that a module has opened.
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
    except (ImportError, OSError, AttributeError):  # Python was built without ctypes, or is linked statically.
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
