"""Keeps all processes of a worker on one release, even if a deployment changes the files in place.

The worker process notes the state of each file that it has imported. Task processes add the files that only they have
imported, for example inside a task. A new task process compares those states with the disk before and after its import,
and runs no job if a file has changed. A fork of the application already has the worker process's code, so it only
compares the files that task processes have added.

These kinds of file do not count:

- The standard library, which the system may update at any time, and the modules that precede the application.
- A file that the application generates. A file that is about as new as the worker process may be one, and only counts
  once a task process has imported the same file without rewriting it.
- A file that `--reload` watches, because its change restarts the worker anyway.
"""

import os
import sys
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.worker.telemetry.log import LOG

_STANDARD_LIBRARY: Final = f"{Path(os.__file__).parent}{os.sep}"
_INSTALLED: Final = f"-packages{os.sep}"  # As in `site-packages`.
_MAX_READ_BYTES: Final = 4 * 2**20
_TIMESTAMP_PRECISION_MS: Final = 2_000


class FileState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the content of a file. Installed packages have no `checksum`, as that would delay the start."""

    inode: int
    size: int
    modified_ns: int
    checksum: int | None = None


class CodeFiles:
    """The files of a worker process's release. Create this before the import, and call `record_import` after it.

    Args:
        watched: The directory that `--reload` watches.

    Attributes:
        states: What a new task process has to find, by path.
        is_outdated: Whether the latest task process has found a changed file.
    """

    def __init__(self, watched: Path | None = None) -> None:
        self.states: dict[str, FileState] = {}
        self.is_outdated = False
        self._watched = watched
        self._new_since_ns = (SYSTEM_CLOCK.unix_ms() - _TIMESTAMP_PRECISION_MS) * 10**6
        self._unconfirmed: dict[str, FileState] = {}
        self._own_paths: Collection[str] = ()
        self._last_own_module = next(reversed(sys.modules))

    def record_import(self) -> None:
        """Note the files of this process."""
        self._unconfirmed = _read_imported_files(after=self._last_own_module)
        self._own_paths = frozenset(self._unconfirmed)
        self.add({path: state for path, state in self._unconfirmed.items() if state.modified_ns < self._new_since_ns})

    def states_for_fork(self) -> dict[str, FileState]:
        """Return the `states` of the files that a fork of the application has yet to import."""
        return {path: self.states[path] for path in self.states.keys() - self._own_paths}

    def add(self, states: Mapping[str, FileState]) -> None:
        """Note files that a task process has imported."""
        for path, state in states.items():
            if self._is_watched(path):
                continue
            if self._unconfirmed.pop(path, None) == state or state.modified_ns < self._new_since_ns:
                self.states.setdefault(path, state)

    def record_check(self, changed_file: str | None, *, is_being_replaced: bool) -> None:
        """Note what a new task process has found, and log the first change."""
        if changed_file is not None and not (self.is_outdated or is_being_replaced):
            LOG.warning(
                "%s has changed since this worker started, so it starts no more task processes and may run fewer jobs"
                " at once. Send SIGUSR2 to the worker, or restart it, to run the new code.",
                changed_file,
            )
        self.is_outdated = changed_file is not None

    def _is_watched(self, path: str) -> bool:
        if self._watched is None or _INSTALLED in path:
            return False
        return path.endswith(".py") and Path(path).is_relative_to(self._watched)


class CodeCheck:
    """A task process's side.

    Attributes:
        is_enabled: Whether the worker process keeps track of its files.
        module_count: The size of `sys.modules` at the last `read_new_files`.
    """

    def __init__(self) -> None:
        self.is_enabled, self.module_count = False, 0
        self._expected: Mapping[str, FileState] = {}
        self._known: set[str] = set()
        self._last_own_module = next(reversed(sys.modules))

    def expect(self, states: Mapping[str, FileState]) -> None:
        """Take the `CodeFiles.states` of the worker process."""
        self.is_enabled, self._expected, self._known = True, states, set(states)

    def find_changed_file(self) -> str | None:
        """Return the path of a file that is not as expected."""
        return next((path for path, state in self._expected.items() if not _is_unchanged(path, state)), None)

    def read_new_files(self) -> dict[str, FileState]:
        """Return the imported files that the worker process has not been told of."""
        self.module_count = len(sys.modules)
        self._known.update(states := _read_imported_files(self._known, after=self._last_own_module))
        return states


def _read_imported_files(known: Collection[str] = (), *, after: str) -> dict[str, FileState]:
    """Return the state of each file that is not `known`, and that was imported later than the module named `after`.

    The earlier modules are echomq and what it needs. Even listing them would copy memory that forks share.
    """
    try:
        names = list(iter(reversed(sys.modules).__next__, after))
    except RuntimeError:  # Another thread is importing.
        names = list(sys.modules)
    states = {}
    for module in map(sys.modules.get, names):
        try:
            namespace = object.__getattribute__(module, "__dict__")  # `getattr` would load a lazy module.
            path = getattr(namespace.get("__loader__"), "archive", None) or namespace["__file__"]
            is_installed = _INSTALLED in path
            if path not in known and path not in states and (is_installed or not path.startswith(_STANDARD_LIBRARY)):
                states[path] = _read_state(path, with_checksum=not is_installed)
        except Exception:  # noqa: S112 - the module has no file, and may be any object
            continue
    # A relative path would be another file after a change of directory.
    return {path: state for path, state in states.items() if type(path) is str and path.startswith(os.sep)}


def _read_state(path: str, *, with_checksum: bool) -> FileState:
    stat, checksum = os.stat(path), None  # noqa: PTH116 - a `Path` would triple the time
    if with_checksum and stat.st_size <= _MAX_READ_BYTES:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - likewise
            checksum = zlib.crc32(file.read())
    return FileState(stat.st_ino, stat.st_size, stat.st_mtime_ns, checksum)


def _is_unchanged(path: str, expected: FileState) -> bool:
    try:
        state = _read_state(path, with_checksum=False)
        if (state.inode, state.size, state.modified_ns) == (expected.inode, expected.size, expected.modified_ns):
            return True
        is_comparable = expected.checksum is not None and state.size == expected.size
        return is_comparable and _read_state(path, with_checksum=True).checksum == expected.checksum
    except OSError:
        return False
