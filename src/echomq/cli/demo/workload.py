"""Which files the demo reads: the machine's own Python library, or everything below a directory of the user's.

Paths are bytes from here on, because a file's name on this system is bytes: names that are no text work like any other.
Links are not followed, so nothing is read twice and nothing outside the directory is read at all.

Which lane a file's job waits in: one lane for each folder directly below the directory, as one for each tenant.

Files that lie in the directory itself have no lane; their jobs wait in the flat set, which is one lane more. The
largest folder comes first into the queue, so that a queue without lanes would make all the others wait for it.

Files become jobs: slice by slice, each into its folder's lane, and it is remembered which job is for which file.
"""

import hashlib
import os
import re
import stat
import sysconfig
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.cli.demo.errors import NoFilesError
from echomq.cli.demo.worker import encode_job
from echomq.client._sync.jobs import SyncJobs
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.protocol.records import NewJob

__all__ = [
    "DEFAULT_MAX_FILES",
    "ENQUEUE_BATCH_SIZE",
    "FileEnqueuer",
    "FileSet",
    "default_directory",
    "display_path",
    "find_files",
    "folder_of",
    "lane_of",
    "largest_first",
]


DEFAULT_MAX_FILES: Final = 20_000
"""How many files the demo takes at most, unless told otherwise."""

_NOT_OF_PYTHON: Final = frozenset((b"site-packages", b"dist-packages", b"__pycache__"))


@dataclass(frozen=True, slots=True, kw_only=True)
class FileSet:
    """The regular files of a directory, in the order of their names.

    `unreadable` are files and directories that this user may not read. `is_cut` says that there were more than allowed.
    """

    directory: Path
    files: tuple[bytes, ...]
    size_bytes: int
    unreadable: tuple[bytes, ...]
    is_truncated: bool


def default_directory() -> Path:
    """Return the directory of this Python's own library."""
    return Path(sysconfig.get_path("stdlib"))


def find_files(directory: Path | None, *, limit: int = DEFAULT_MAX_FILES) -> FileSet:
    """Return the regular files below a directory, at most `limit`; None stands for Python's own library.

    Of the library everything but installed packages and caches is taken, of any other directory everything. Raises
    `NoFilesError` for what is no directory and when there is no file at all.
    """
    if limit < 1:
        raise InvalidOptionError("limit", limit, "a whole number from 1 on")
    root = default_directory() if directory is None else directory
    if not root.is_dir():
        raise NoFilesError(str(root), "is not a directory that exists")
    files: list[bytes] = []
    unreadable: list[bytes] = []
    size_bytes = 0
    is_cut = False
    for path in _walk(os.fsencode(root), _NOT_OF_PYTHON if directory is None else frozenset(), unreadable):
        size = _size_of(path)
        if size is None:
            continue
        if len(files) == limit:
            is_cut = True
            break
        if os.access(path, os.R_OK):
            files.append(path)
            size_bytes += size
        elif len(unreadable) < limit:
            unreadable.append(path)
    if not files:
        raise NoFilesError(str(root), "has no file that you can read")
    return FileSet(
        directory=root, files=tuple(files), size_bytes=size_bytes, unreadable=tuple(unreadable), is_truncated=is_cut
    )


def display_path(path: bytes) -> str:
    """Return a path as text that any terminal and any JSON reader can take."""
    text = os.fsdecode(path)
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def _walk(root: bytes, left_out: frozenset[bytes], unreadable: list[bytes]) -> Iterator[bytes]:
    def note(error: OSError) -> None:
        if isinstance(error.filename, bytes):
            unreadable.append(error.filename)

    for directory, names, files in os.walk(root, onerror=note):
        names[:] = sorted(name for name in names if name not in left_out)
        for name in sorted(files):
            yield os.path.join(directory, name)  # noqa: PTH118 - a path of bytes, which pathlib has not


def _size_of(path: bytes) -> int | None:
    """Return the size of a regular file, in bytes, and None for anything else."""
    try:
        found = os.lstat(path)
    except OSError:
        return None
    return found.st_size if stat.S_ISREG(found.st_mode) else None


_REFUSED: Final = re.compile(rb"[^A-Za-z0-9._@+-]")
_NAME_MAX: Final = 128
_MARK_BYTES: Final = 4


def folder_of(path: bytes, directory: Path) -> bytes | None:
    """Return the name of the folder directly below the directory that a file lies in, None for the directory itself."""
    below, is_deeper, _ = path.removeprefix(os.path.join(os.fsencode(directory), b"")).partition(b"/")  # noqa: PTH118
    return below if is_deeper else None


def lane_of(folder: bytes | None) -> str | None:
    """Return the lane for a folder, None for no folder.

    A folder's name is the lane's where it can be. What a lane's name cannot hold is replaced, and the end of the name
    then tells two such folders apart.
    """
    if folder is None:
        return None
    if len(folder) <= _NAME_MAX and not _REFUSED.search(folder):
        return folder.decode()
    mark = hashlib.sha256(folder).digest()[:_MARK_BYTES].hex()
    return f"{_REFUSED.sub(b'_', folder)[: _NAME_MAX - 1 - len(mark)].decode()}.{mark}"


def largest_first(files: tuple[bytes, ...], directory: Path) -> list[tuple[bytes, bytes | None]]:
    """Return the files with their folders: those of the folder with the most files first, else in their order."""
    folders = [folder_of(path, directory) for path in files]
    sizes = Counter(folders)
    ranks = {folder: rank for rank, (folder, _) in enumerate(sizes.most_common())}
    return sorted(zip(files, folders, strict=True), key=lambda item: ranks[item[1]])


ENQUEUE_BATCH_SIZE = 500
"""How many jobs go into the queue in one call."""


class FileEnqueuer:
    """The way of all files into the queue.

    `paths` and `folders` are those of the jobs that are in it. `fed_ms` is when the last job of a folder was, by this
    machine's clock.
    """

    def __init__(self, jobs: SyncJobs, found: FileSet, *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._jobs = jobs
        self._clock = clock
        self._files = largest_first(found.files, found.directory)
        self.paths: dict[JobId, bytes] = {}
        self.folders: dict[JobId, bytes | None] = {}
        self.enqueued_at_ms: dict[bytes | None, int] = {}

    @property
    def is_done(self) -> bool:
        """Whether every file has its job."""
        return len(self.paths) == len(self._files)

    def enqueue_batch(self) -> None:
        """Enqueue the next slice, if there is one."""
        part = self._files[len(self.paths) : len(self.paths) + ENQUEUE_BATCH_SIZE]
        if not part:
            return
        new = [NewJob(self._jobs.mint(), encode_job(path), lane=lane_of(folder)) for path, folder in part]
        for job, (path, folder) in zip(new, part, strict=True):
            self.paths[job.job_id] = path
            self.folders[job.job_id] = folder
        self._jobs.enqueue_many(new)
        self.enqueued_at_ms |= dict.fromkeys({folder for _, folder in part}, self._clock.unix_ms())
